"""views#resources, views#table-columns: the public API, called through the cluster's API server."""

from __future__ import annotations

import re
from contextlib import ExitStack
from typing import Any, Final

import pytest

from spec_tests import contract
from spec_tests.conditions import served
from spec_tests.judging import WITH_ADDITION
from spec_tests.pods import Artifact
from spec_tests.scenario import World, Worlds
from spec_tests.strict_dict import only
from spec_tests.warming import PrefetchWorld

PUBLIC: Final = f"{contract.GROUP}/v1"
ROOT: Final = f"/apis/{PUBLIC}"
ARTIFACTS: Final = f"{ROOT}/namespaces/team-a/modelartifacts"
MERGE: Final = "application/merge-patch+json"
EVERY_VERB: Final = {"create", "get", "list", "watch", "update", "patch", "delete"}
NONE: Final = {0, "0", "", "<none>", None}
"""The ways in which a table's cell may show a count of zero."""


@pytest.fixture
def world(worlds: Worlds) -> World:
    """Give a worker that serves the public API, and a node whose reports the test writes."""
    return served(worlds(worker=True, plugins=False), ROOT)


def artifact_spec(world: World) -> dict[str, Any]:
    """Return the spec of an artifact of the usual repository."""
    name = world.default_repository().name
    return {"source": {"huggingFace": {"repository": name, "revision": "main"}}}


def public(world: World, artifact: Artifact) -> dict[str, Any]:
    """Return an artifact as the public API shows it."""
    return world.admin.read(f"{ARTIFACTS}/{artifact.name}")


@pytest.mark.rule("VW-RES-01")
def test_discovery_lists_the_resources_and_their_verbs(world: World) -> None:
    """The five kinds have the rule's verbs, and an artifact's status has none that writes."""
    listed = world.admin.read(ROOT)["resources"]
    verbs = {resource["name"]: set(resource["verbs"]) for resource in listed}
    assert verbs.get("modelartifacts") == EVERY_VERB
    assert verbs.get("nodemodelstores") == {"get", "list", "watch", "delete"}
    for resource in ("modelstores", "modelstorebindings", "modelprefetches"):
        assert verbs.get(resource, set()) >= EVERY_VERB, resource
    assert not verbs.get("modelartifacts/status", set()) & {"update", "patch"}


@pytest.mark.rule("VW-RES-01")
@WITH_ADDITION
def test_objects_are_created_updated_listed_and_deleted(world: World, *, addition: bool) -> None:
    """What is made in one version is the same object in the other, and goes from both."""
    world.namespace("team-a")
    grant = {"storeRefs": [{"name": "pool"}], "quota": {"bytes": "1Gi"}}
    prefetch = {
        "artifactRef": {"name": "model"},
        "bindingRef": {"name": "grant"},
        "placement": {"nodeSelector": {}},
    }
    items = [
        PublicObject(world, "ModelStore", "pool", {"nodeSelector": {}}, namespace=""),
        PublicObject(world, "ModelStoreBinding", "grant", grant),
        PublicObject(world, "ModelArtifact", "model", artifact_spec(world)),
        PublicObject(world, "ModelPrefetch", "warm", prefetch),
    ]
    with ExitStack() as stack:  # also after a failure: a cluster would keep them
        for item in items:
            item.make()
            stack.callback(item.remove)
            listed = item.change()
            # Kubernetes' own server library leaves the version out of a list's items.
            assert listed.get("apiVersion") in ({PUBLIC} if addition else {PUBLIC, None})


class PublicObject:
    """An object that is managed only through the public API."""

    def __init__(
        self, world: World, kind: str, name: str, spec: dict[str, Any], namespace: str = "team-a"
    ) -> None:
        self.world, self.admin = world, world.admin
        self.kind, self.name, self.spec, self.namespace = kind, name, spec, namespace
        plural = "modelprefetches" if kind == "ModelPrefetch" else f"{kind.lower()}s"
        self.everywhere = f"{ROOT}/{plural}"
        space = f"/namespaces/{namespace}" if namespace else ""
        self.collection = f"{ROOT}{space}/{plural}"
        self.path = f"{self.collection}/{name}"

    def make(self) -> None:
        """Create it, and find it under the stored version."""
        body = {"apiVersion": PUBLIC, "kind": self.kind, "metadata": {"name": self.name}}
        made = self.admin.create(self.collection, {**body, "spec": self.spec})
        assert made["apiVersion"] == PUBLIC
        stored = self.world.api.get(contract.API, self.kind, self.name, namespace=self.namespace)
        self.uid = made["metadata"]["uid"]
        assert stored["metadata"]["uid"] == self.uid

    def change(self) -> dict[str, Any]:
        """Patch its labels, replace it with others, and return its item of the list."""
        patch = {"apiVersion": PUBLIC, "metadata": {"labels": {"team": "a"}}}
        code, patched = self.admin.request("PATCH", self.path, patch, content_type=MERGE)
        assert (code, patched["apiVersion"]) == (200, PUBLIC), patched
        self.world.until(self._replaced, "the object is replaced")
        listed = self.admin.read(self.everywhere)
        assert (listed["kind"], listed["apiVersion"]) == (f"{self.kind}List", PUBLIC)
        found = only(
            (item for item in listed["items"] if item["metadata"]["uid"] == self.uid),
            "listed object",
        )
        assert found["metadata"]["labels"] == {"team": "b"}
        return dict(found)

    def _replaced(self) -> bool:
        # The worker writes the status meanwhile: on a conflict, read again and retry.
        current = self.admin.read(self.path)
        current["metadata"]["labels"]["team"] = "b"
        return bool(self.admin.request("PUT", self.path, current)[0] == 200)

    def remove(self) -> None:
        """Delete it, and find it in neither version."""
        assert self.admin.request("DELETE", self.path)[0] == 200
        self.world.until(
            lambda: self.admin.request("GET", self.path)[0] == 404, "it is gone", within_seconds=60
        )
        assert self.world.api.list(contract.API, self.kind, namespace=self.namespace) == []


@pytest.mark.rule("VW-RES-01")
def test_a_watch_resumes_from_a_lists_resource_version(world: World) -> None:
    """It tells what happened since the list's version, in the public version."""
    admin = world.admin
    artifact = world.unresolved("one", world.default_repository())
    version = admin.read(ARTIFACTS)["metadata"]["resourceVersion"]
    world.unresolved("two", world.default_repository())
    path = f"{ARTIFACTS}?watch=1&resourceVersion={version}&fieldSelector=metadata.name%3Dtwo"
    event = admin.watch_events(path, 1)[0]
    seen = (event["type"], event["object"]["metadata"]["name"], event["object"]["apiVersion"])
    assert seen == ("ADDED", "two", PUBLIC)
    first = admin.watch_events(f"{ARTIFACTS}?watch=1&timeoutSeconds=5", 1)[0]
    assert first["object"]["metadata"]["name"] == artifact.name


@pytest.mark.rule("VW-RES-01")
@pytest.mark.feature("additions")
def test_a_protobuf_metadata_request_gets_json(world: World) -> None:
    """A metadata request that prefers protobuf, as Kubernetes' controllers send, gets JSON."""
    artifact = world.artifact()
    admin, path = world.admin, f"{ARTIFACTS}/{artifact.name}"
    one, many = (
        _go_accept_header("PartialObjectMetadata"),
        _go_accept_header("PartialObjectMetadataList"),
    )
    listed = admin.read(ARTIFACTS, many)
    assert listed["kind"] == "PartialObjectMetadataList"
    event = admin.watch_events(f"{ARTIFACTS}?watch=1", 1, one)[0]
    read = admin.read(path, one)
    patch = {"metadata": {"labels": {"by": "go"}}}
    code, patched = admin.request("PATCH", path, patch, content_type=MERGE, accept=one)
    assert code == 200, patched
    for found in (listed["items"][0], event["object"], read, patched):
        assert found["kind"] == "PartialObjectMetadata"
        assert found["metadata"]["name"] == artifact.name
        assert "spec" not in found
    whole = "application/vnd.kubernetes.protobuf,application/json"
    code, deleted = admin.request("DELETE", path, accept=whole)
    assert code == 200, deleted


def _go_accept_header(kind: str) -> str:
    """Return the Accept header of Go's metadata client."""
    shown = f"as={kind};g=meta.k8s.io;v=v1"
    return f"application/vnd.kubernetes.protobuf;{shown},application/json;{shown},application/json"


@pytest.mark.rule("VW-RES-01")
def test_an_update_keeps_the_status_and_cannot_write_it(world: World) -> None:
    """A status in the body is ignored, and no status subresource takes one."""
    artifact = world.artifact()
    admin = world.admin
    before = public(world, artifact)
    forged = {"resolved": {"manifestDigest": "sha256:" + "ab" * 32}}
    changed = {**before, "status": forged}
    changed["metadata"]["labels"] = {"touched": "yes"}
    code, answer = admin.request("PUT", f"{ARTIFACTS}/{artifact.name}", changed)
    assert code == 200, answer
    assert answer["metadata"]["labels"] == {"touched": "yes"}
    assert world.resolved(artifact)["manifestDigest"] == artifact.digest
    patch = {"status": forged}
    path = f"{ARTIFACTS}/{artifact.name}"
    assert admin.request("PATCH", path, patch, content_type=MERGE)[0] == 200
    assert world.resolved(artifact)["manifestDigest"] == artifact.digest
    for method in ("PUT", "PATCH"):
        code, _ = admin.request(method, f"{path}/status", changed, content_type=MERGE)
        assert code in {404, 405}, method


@pytest.mark.rule("VW-RES-01")
def test_every_verb_requires_its_own_permission(world: World) -> None:
    """A user with only `list` is refused the other verbs."""
    world.namespace("team-a")
    reader = world.as_user("reader", {})
    assert reader.request("GET", ARTIFACTS)[0] == 403
    world.allow("reader", "modelartifacts", "list")
    assert reader.request("GET", ARTIFACTS)[0] == 200
    assert reader.request("GET", f"{ARTIFACTS}?watch=1")[0] == 403
    body = {
        "apiVersion": PUBLIC,
        "kind": "ModelArtifact",
        "metadata": {"name": "model"},
        "spec": artifact_spec(world),
    }
    assert reader.request("POST", ARTIFACTS, body)[0] == 403
    assert reader.request("DELETE", f"{ARTIFACTS}/model")[0] == 403
    assert world.api.list(contract.API, "ModelArtifact", namespace="team-a") == []


@pytest.mark.rule("NS-OWN-09")
def test_a_node_store_can_be_read_and_deleted_and_nothing_else(world: World) -> None:
    """A NodeModelStore can be read and deleted, but not created, updated or patched."""
    PrefetchWorld(world).register("node-a")
    admin = world.admin
    path = f"{ROOT}/nodemodelstores"
    body = admin.read(f"{path}/node-a")
    assert body["apiVersion"] == PUBLIC
    assert "node-a" in [item["metadata"]["name"] for item in admin.read(path)["items"]]
    changed = {**body, "spec": {**body["spec"], "pinned": ["sha256:" + "ab" * 32]}}
    assert admin.request("PUT", f"{path}/node-a", changed)[0] == 405
    code, _ = admin.request("PATCH", f"{path}/node-a", {"spec": {}}, content_type=MERGE)
    assert code == 405
    assert admin.request("POST", path, {**body, "metadata": {"name": "node-z"}})[0] == 405
    assert admin.request("DELETE", path)[0] == 405
    assert world.nodes["node-a"].store()["spec"] == body["spec"]
    uid = body["metadata"]["uid"]
    assert admin.request("DELETE", f"{path}/node-a")[0] == 200
    world.until(
        lambda: world.nodes["node-a"].store().get("metadata", {}).get("uid", uid) != uid,
        "the worker made another one",
        within_seconds=60,
    )


@pytest.mark.rule("VW-RES-02")
@WITH_ADDITION
def test_artifact_printer_columns(world: World, *, addition: bool) -> None:
    """Seven columns and a wide Age; the revision is cut to 12 characters."""
    artifact = world.artifact()
    table = world.admin.table(ARTIFACTS)
    columns = [(column["name"], column["priority"]) for column in table["columnDefinitions"]]
    assert columns == [
        ("Name", 0), ("Source", 0), ("Revision", 0), ("Size", 0), ("Ready", 0),
        ("Downloading", 0), ("Resolved", 0), ("Age", 1),
    ]  # fmt: skip
    repository = world.default_repository()
    name, source, revision, size, ready, downloading, resolved, _ = table["rows"][0]["cells"]
    assert (name, resolved) == (artifact.name, "True")
    assert {ready, downloading} <= ({0} if addition else NONE), "Ready and Downloading"
    assert repository.name in source
    assert revision == repository.commit[:12]
    total = sum(len(file.content) for file in repository.tree.files)
    figure, unit = re.findall(r"([\d.]+) ?(\w?i?)", str(size))[0]
    scale = {"Ki": 2**10, "Mi": 2**20, "k": 10**3, "K": 10**3, "M": 10**6}.get(unit, 1)
    assert float(figure) * scale == pytest.approx(total, rel=0.05), f"Size is {size}"


@pytest.mark.rule("VW-RES-02")
@WITH_ADDITION
def test_node_store_printer_columns(world: World, *, addition: bool) -> None:
    """Five columns and a wide Age, with counts of what the node lists."""
    warming = PrefetchWorld(world)
    warming.register("node-a")
    models = [
        {"digest": "sha256:" + f"{number:064x}", "state": state, "sizeBytes": 10}
        for number, state in enumerate(("Ready", "Ready", "Downloading"))
    ]
    warming.report("node-a", *models)
    table = world.admin.table(f"{ROOT}/nodemodelstores")
    columns = [(column["name"], column["priority"]) for column in table["columnDefinitions"]]
    assert columns == [
        ("Name", 0), ("Ready", 0), ("Used", 0), ("Models", 0), ("Downloading", 0), ("Age", 1),
    ]  # fmt: skip
    cells = only((row["cells"] for row in table["rows"] if row["cells"][0] == "node-a"), "row")
    assert cells[2] in {0, "0", "0%"}
    assert cells[4] in ({1} if addition else {1, "1"})
