"""`gpustack-delivery warm`, with the real worker and plugins on the emulator."""

import json
import shlex
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from random import Random

import pytest
import yaml

from gpustack_delivery.api_types.selector import Selector, parse_selector
from gpustack_delivery.cli.commands import load
from gpustack_delivery.errors import DeliveryError
from tests.unit.cli.fleet.harness import NODES, killed, model
from tests.unit.cli.team import tenant
from tests.unit.installed.installation import API

pytestmark = pytest.mark.slow
HOST = "kubernetes.io/hostname"
KINDS = ["ModelStore", "ModelStoreBinding", "ModelPrefetch"]


@pytest.fixture
def client(fleet):
    """The cluster's client. team-a has the artifact tiny, and nothing of an earlier test."""
    client = fleet.env.cluster.client
    for kind in reversed(KINDS):
        for one in client.list(API, kind):
            where = {"namespace": "team-a"} if kind != "ModelStore" else {}
            client.delete(API, kind, one["metadata"]["name"], **where)
        fleet.env.until(lambda: not client.list(API, kind), "it is deleted")  # noqa: B023
    if not client.list(API, "ModelArtifact"):
        fleet.env.artifact("tiny", "team-a")
    fleet.env.resolved("tiny", "team-a")
    return client


def warm(fleet, *flags, status=0):
    return fleet.run("warm", "tiny", "-n=team-a", "--no-wait", *flags, status=status)


def followed(fleet, *flags, artifact="tiny"):
    command, parser = load("warm")
    args = parser.read([artifact, "-n=team-a", "--timeout=1h", *flags])
    with ThreadPoolExecutor(1) as pool:
        status = pool.submit(command.run, args, fleet.env.clock)
        fleet.env.until(status.done, "the command ends")
    return status.result()


def add(client, kind, name, **spec):
    metadata = {"name": name} | ({} if kind == "ModelStore" else {"namespace": "team-a"})
    client.create({"apiVersion": API, "kind": kind, "metadata": metadata, "spec": spec})


def add_budget(client, node, quota):
    add(client, "ModelStore", "zone", nodeSelector={"matchLabels": {HOST: node}})
    add(client, "ModelStoreBinding", "zone", storeRefs=[{"name": "zone"}], quota={"bytes": quota})


def follow_advice(client, refusal):
    """Apply the patch that a refusal ends with, which has to name the cluster; return its spec."""
    _, name, _, namespace, context, _, _, patch = shlex.split(refusal.partition("kubectl patch")[2])
    assert context.startswith("--context=")
    client.patch(API, "ModelStoreBinding", name, json.loads(patch), namespace=namespace)
    return json.loads(patch)["spec"]


def counts(client):
    return [len(client.list(API, kind)) for kind in KINDS]


def test_the_model_is_pinned_on_the_selected_node_when_the_command_ends(fleet, client, capsys):
    assert followed(fleet, f"-l={HOST}=node-b", "--pin") == 0
    assert "1 of 1 node ready" in capsys.readouterr().err
    digest = fleet.env.resolved("tiny", "team-a")
    assert fleet.holders(digest) == ["node-b"]
    assert client.get(API, "NodeModelStore", "node-b")["spec"]["pinned"] == [digest]
    assert "unchanged" in warm(fleet, f"-l={HOST}=node-b").err
    assert client.list(API, "ModelPrefetch")[0]["spec"]["retention"]["pinned"]


def test_the_objects_for_git_can_be_applied_and_are_then_found(fleet, client):
    objects = yaml.safe_load(warm(fleet, "--all", "--dry-run", "-o=yaml").out)["items"]
    assert ([one["kind"] for one in objects], counts(client)) == (KINDS, [0, 0, 0])
    assert objects[1]["spec"]["quota"] == {"bytes": "1Gi"}
    for one in objects:
        client.create(one)
    assert warm(fleet, "--all", "-o=json").items == objects
    assert counts(client) == [1, 1, 1]


def test_an_existing_budget_is_never_enlarged(fleet, client):
    add_budget(client, "node-a", "1Ki")
    assert "more than the 1.0 KiB" in warm(fleet, f"-l={HOST}=node-a", status=1).err
    assert "allowPinned" in warm(fleet, f"-l={HOST}=node-a", "--pin", status=1).err
    assert "never enlarges" in warm(fleet, f"-l={HOST}=node-b", "--quota=1Ti", status=2).err
    assert counts(client) == [1, 1, 0]
    assert "more than the 1.0 KiB" in warm(fleet, f"-l={HOST}=node-b", status=1).err
    quotas = {one["spec"]["quota"]["bytes"] for one in client.list(API, "ModelStoreBinding")}
    assert quotas == {"1Ki"}


def test_a_new_binding_grants_no_more_than_any_other(fleet, client):
    add_budget(client, "node-a", "100Gi")
    add(client, "ModelStore", "cpu", nodeSelector={"matchLabels": {HOST: "node-b"}})
    add(client, "ModelStoreBinding", "cpu", storeRefs=[{"name": "cpu"}], quota={"bytes": "10Ti"})
    assert "allowPinned" in warm(fleet, "--all", "--pin", status=2).err
    assert "never enlarges" in warm(fleet, "--all", "--quota=1Ti", status=2).err
    assert counts(client) == [2, 2, 0]
    for flags, quota in (([], "100Gi"), (["--quota=5Gi"], "5Gi")):
        binding, _ = warm(fleet, "--all", "--dry-run", "-o=json", *flags).items
        assert binding["spec"]["quota"] == {"bytes": quota}


@pytest.mark.parametrize("flags", [[], ["--pin"]])
def test_the_patch_that_a_refusal_prints_lifts_it(fleet, client, flags):
    add_budget(client, "node-a", "1Gi" if flags else "1Ki")
    follow_advice(client, warm(fleet, f"-l={HOST}=node-a", *flags, status=1).err)
    warm(fleet, f"-l={HOST}=node-a", *flags)


@pytest.fixture
def label(client):
    """Provide a function that adds nodes to the pool `grows`."""
    labelled = partial(client.patch, "v1", "Node")
    yield lambda node: labelled(node, {"metadata": {"labels": {"grows": "yes"}}})
    for node in NODES:
        labelled(node, {"metadata": {"labels": {"grows": None}}})


def test_a_node_beyond_the_budget_ends_the_command_with_the_patch(fleet, client, label):
    label("node-a")
    assert followed(fleet, "-l=grows", "--quota=15Ki") == 0
    label("node-b")
    fleet.env.until(lambda: "OverBudget" in str(client.list(API, "ModelPrefetch")), "it is short")
    with pytest.raises(DeliveryError, match="no room for the model on node-b") as refusal:
        followed(fleet, "-l=grows")
    assert follow_advice(client, str(refusal.value)) == {"quota": {"bytes": "1Gi"}}
    assert followed(fleet, "-l=grows") == 0


def test_a_node_outside_the_bindings_stores_is_not_passed_over(fleet, client, label):
    add(client, "ModelStore", "zone", nodeSelector={"matchLabels": {HOST: "node-a"}})
    label("node-a")
    binding, _ = warm(fleet, "-l=grows", "-o=json").items
    label("node-b")
    fleet.env.until(lambda: "OutsideStores" in str(client.list(API, "ModelPrefetch")), "it shows")
    with pytest.raises(DeliveryError, match="no ModelStore of the binding selects node-b"):
        followed(fleet, "-l=grows", f"--binding={binding['metadata']['name']}")
    for _ in range(2):
        assert followed(fleet, "-l=grows") == 0
        assert counts(client) == [2, 2, 2]
    assert 2 in [one["status"].get("readyNodes") for one in client.list(API, "ModelPrefetch")]


def test_an_uploaded_model_is_warmed_at_once_and_within_the_budget(fleet, client, tmp_path):
    """Admission does not know its size."""
    model(tmp_path, 1, 1 << 10)
    artifact = client.create(yaml.safe_load(fleet.run("upload", tmp_path, "-n=team-a").out))
    name = artifact["metadata"]["name"]
    with pytest.raises(DeliveryError, match="OverBudget") as refusal:
        followed(fleet, "--all", "--quota=3Ki", artifact=name)
    follow_advice(client, str(refusal.value))
    assert followed(fleet, "--all", artifact=name) == 0
    assert fleet.holders(artifact["spec"]["expectedDigest"]) == list(NODES)


@pytest.mark.parametrize("more", [{"minReady": 1}, {"retention": {"ttlAfterLastUse": "1h"}}, {}])
def test_only_a_prefetch_that_means_the_same_is_reused(fleet, client, more):
    add_budget(client, "node-a", "1Gi")
    refs = {"artifactRef": {"name": "tiny"}, "bindingRef": {"name": "zone"}}
    placement = {"nodeSelector": {"matchLabels": {HOST: "node-a"}}}
    add(client, "ModelPrefetch", "theirs", **refs, placement=placement, **more)
    done = fleet.run("warm", "mart/tiny", "-n=team-a", f"-l={HOST}=node-a", "--no-wait", "-o=json")
    assert [one["metadata"]["name"] == "theirs" for one in done.items] == [not more]


def test_an_existing_store_is_used_and_never_displaced(fleet, client):
    add(client, "ModelStore", "zone", nodeSelector={"matchLabels": {HOST: "node-a"}})
    binding, _ = warm(fleet, f"-l={HOST} notin (node-b)", "-o=json").items
    assert binding["spec"]["storeRefs"] == [{"name": "zone"}]
    store, _, _ = warm(fleet, "--all", "-o=json").items
    assert store["metadata"]["name"] > "zone"


def test_a_tenant_uses_its_binding_or_is_told_to_ask(fleet, client):
    ann = tenant(fleet.env, "ann", "modelartifacts", "modelstorebindings", "modelprefetches")
    assert "ask an administrator" in warm(fleet, ann, "--all", status=1).err
    add_budget(client, "node-a", "1Gi")
    assert "for an administrator" in warm(fleet, ann, f"-l={HOST}=node-a", status=1).err
    rule = {"apiGroups": ["*"], "resources": ["*"], "verbs": ["get", "list", "create"]}
    client.patch(
        "rbac.authorization.k8s.io/v1", "Role", "ann", {"rules": [rule]}, namespace="team-a"
    )
    warm(fleet, ann, f"-l={HOST}=node-a")
    assert counts(client) == [1, 1, 1]


def test_a_selector_without_nodes_creates_nothing_unless_a_quota_is_given(fleet, client):
    assert "no node matches" in warm(fleet, "-l=pool=typo", status=2).err
    assert counts(client) == [0, 0, 0]
    with pytest.raises(DeliveryError, match="no node is a target"):
        followed(fleet, "-l=pool=empty", "--quota=1Ti")
    assert counts(client) == [1, 1, 1]
    assert "no node matches" in warm(fleet, "-l=pool=typo", status=2).err
    assert counts(client) == [1, 1, 1]


def test_a_node_without_a_plugin_is_named_once_the_others_are_warm(fleet, client):
    fleet.env.cluster.add_node("bare")
    try:
        with pytest.raises(DeliveryError, match=r"2 of 3 nodes ready.*bare: .*the prefetch stays"):
            followed(fleet, "--all")
    finally:
        client.delete("v1", "Node", "bare")


@pytest.mark.parametrize("at", [*Random(1).sample(range(1, 9), 1), 9, 10, 11])  # noqa: S311 - test data
def test_a_killed_command_is_finished_without_a_second_object(fleet, client, at):
    """Eight requests read, and the next three create."""
    killed("warm", "tiny", "-n=team-a", "--all", "--pin", at=at)
    assert sum(counts(client)) == max(at - 8, 0)
    warm(fleet, "--all", "--pin")
    assert counts(client) == [1, 1, 1]
    digest = fleet.env.resolved("tiny", "team-a")
    fleet.env.until(lambda: fleet.holders(digest) == list(NODES), "the nodes have the model")


@pytest.mark.parametrize(
    ("text", "matches"),
    [
        ("a=1", True),
        ("a==1, b = 2", True),
        ("a=2,a=1", False),
        ("a!=1", False),
        ("a in (0, 1),b notin (3),!c,b", True),
        ("c=", False),
        ("!a", False),
    ],
)
def test_a_selector_means_what_it_means_to_kubectl(text, matches):
    assert Selector.from_wire(parse_selector(text)).matches({"a": "1", "b": "2"}) is matches


@pytest.mark.parametrize("text", ["", "a=1,", "a in ()", "a>1", "a b"])
def test_a_malformed_selector_is_refused(text):
    with pytest.raises(ValueError, match="label selector"):
        parse_selector(text)
