"""Which nodes a Pod prefers, and for which Pods a term would break a second `kubectl apply`."""

import json

import pytest

from gpustack_delivery.api_types.node_store import NodeModelStore, OutageRecord
from gpustack_delivery.decisions.pods.preference import (
    LAST_APPLIED,
    PREFERRED,
    breaks_second_apply,
    term,
    usable_copies,
)

OWN_TERMS = {"affinity": {"nodeAffinity": {PREFERRED: [term(["elsewhere"])]}}}
EMPTY_LIST = {"affinity": {"nodeAffinity": {}}}
FIELDS = {"f:spec": {"f:affinity": {"f:nodeAffinity": {f"f:{PREFERRED}": {}}}}}
OWNER = {"apiVersion": "example.com/v1", "kind": "App", "name": "a", "uid": "1", "controller": True}
BARE = {"name": "a-0"}
OWNED = BARE | {"ownerReferences": [OWNER]}
GENERATED = {"generateName": "a-"}
CREATED = {"managedFields": [{"operation": "Update", "fieldsV1": FIELDS}]}
SERVER_SIDE = {"managedFields": [{"operation": "Apply", "fieldsV1": FIELDS}]}
CLIENT_SIDE = {"annotations": {LAST_APPLIED: json.dumps({"spec": OWN_TERMS})}}


@pytest.mark.parametrize("spec", [OWN_TERMS, EMPTY_LIST])
@pytest.mark.parametrize("applied", [CLIENT_SIDE, SERVER_SIDE])
@pytest.mark.parametrize("identity", [BARE, OWNED, BARE | GENERATED])
def test_a_term_breaks_the_second_apply_of_a_pod_with_its_own_list_of_terms(
    identity, applied, spec
):
    assert breaks_second_apply({"metadata": identity | applied, "spec": spec})


@pytest.mark.parametrize(
    ("identity", "breaks"),
    [(BARE, True), (OWNED, False), (OWNED | GENERATED, False), (GENERATED, False)],
)
def test_a_created_pod_may_be_applied_later_only_if_it_is_bare_and_named(identity, breaks):
    """An added affinity term can break a later `kubectl apply` of a Pod with terms of its own.

    Pods with a controller or a generated name are not expected to be applied, so they are safe.
    """
    assert breaks_second_apply({"metadata": identity | CREATED, "spec": OWN_TERMS}) is breaks


@pytest.mark.parametrize(
    ("outage", "damaged", "preferred"),
    [
        (OutageRecord(), "False", True),
        (OutageRecord(), "True", True),
        (OutageRecord(), "Unknown", False),
        (OutageRecord(4e9), "False", False),
        (OutageRecord(1.0, "the node is not ready"), "False", False),
    ],
    ids=["healthy", "an old mount is damaged", "unreadable", "in its grace", "out of service"],
)
def test_only_a_node_that_can_mount_is_preferred(outage, damaged, preferred):
    conditions = [{"type": "Ready", "status": "True"}, {"type": "ModelsDamaged", "status": damaged}]
    annotations = {key: value for key, value in outage.to_annotations().items() if value}
    body = {
        "metadata": {"name": "node-a", "annotations": annotations},
        "status": {"conditions": conditions, "models": [{"digest": "d", "state": "Ready"}]},
    }
    assert ("d" in usable_copies(NodeModelStore.from_wire(body))) is preferred
