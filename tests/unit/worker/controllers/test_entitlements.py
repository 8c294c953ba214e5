"""The Withheld condition follows the artifacts and, during an upgrade, the nodes' reports."""

from gpustack_delivery.api_types.resources import (
    MODEL_ARTIFACTS,
    MODEL_GRANTS,
    NODE_MODEL_STORES,
    Json,
)
from gpustack_delivery.errors import GoneError
from gpustack_delivery.worker.controllers.imports.entitlements import Entitlements
from tests.unit.decisions.builders import DIGEST, OTHER
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.worker.controllers.prefetch_harness import add_report, model_entry, reason
from tests.unit.worker.harness import ControllerHarness

SOURCE = {"repository": "org/model"}


def add_artifact(kube: EmulatedKube, namespace: str, source: Json, **resolved: str) -> None:
    time = "2026-09-25T06:00:00Z"
    condition = {"type": "Resolved", "status": "True", "reason": "Resolved", "message": ""}
    status = {
        "conditions": [condition | {"lastTransitionTime": time}],
        "resolved": {"manifestDigest": DIGEST, "resolvedTime": time, **resolved},
    }
    spec = {"source": {"huggingFace": source}, "expectedDigest": DIGEST}
    metadata = {"name": "model", "namespace": namespace}
    kube.put(MODEL_ARTIFACTS, {"metadata": metadata, "spec": spec, "status": status})


def upgraded() -> ControllerHarness:
    """Return a new worker, in a cluster where 0.6.0 let an artifact of team-a fall back."""
    run = ControllerHarness(EmulatedKube())
    run.controllers.append(Entitlements(run.context))
    add_artifact(run.kube, "team-a", SOURCE, digestSource="Expected")
    return run


def withheld(run: ControllerHarness) -> str:
    run.settle()
    return reason(run.kube, MODEL_ARTIFACTS, "model", "Withheld")


def upgrade_plugin(kube: EmulatedKube, node: str, *formerly_open: str) -> None:
    store = kube.stored(NODE_MODEL_STORES, node)
    store["status"]["formerlyOpen"] = list(formerly_open)
    kube.put(NODE_MODEL_STORES, store)


def test_a_download_is_withheld_although_one_of_its_nodes_is_never_upgraded() -> None:
    with upgraded() as run:
        add_report(run.kube, "dead", model_entry(source="Peer"))
        assert withheld(run) == "Upgrading"
        add_report(run.kube, "a", model_entry(source="Hub"))
        assert withheld(run) == "NotEntitled"
        assert run.kube.all(MODEL_GRANTS) == []


def test_an_import_waits_for_its_own_node() -> None:
    with upgraded() as run:
        add_report(run.kube, "importer", model_entry())
        add_report(run.kube, "a", model_entry(source="Hub"))
        upgrade_plugin(run.kube, "a")
        assert withheld(run) == "Upgrading"
        upgrade_plugin(run.kube, "importer", DIGEST)
        assert withheld(run) == "Granted"


def test_an_artifact_that_waits_for_a_copy_is_not_judged_at_every_report() -> None:
    with upgraded() as run:
        assert withheld(run) == "Upgrading"
        before = run.reconciles["entitlements"]
        add_report(run.kube, "a", model_entry(digest=OTHER))
        run.settle()
        assert run.reconciles["entitlements"] == before


def test_a_public_artifact_that_turns_private_between_two_lists_entitles_no_longer() -> None:
    run = upgraded()
    kube = run.kube
    add_report(kube, "a", model_entry(source="Hub"))
    upgrade_plugin(kube, "a")
    add_artifact(kube, "team-b", SOURCE, revision="c" * 40)
    with run:
        assert withheld(run) == "Public"
        for watch in kube.watches:
            watch.silent = True
        add_artifact(kube, "team-b", SOURCE | {"secretRef": {"name": "hub"}}, revision="c" * 40)
        run.settle()
        kube.break_watches(GoneError("expired", code=410))
        run.advance(5)
        assert withheld(run) == "NotEntitled"
