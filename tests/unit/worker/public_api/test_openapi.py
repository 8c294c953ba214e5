"""The content and refresh of the public OpenAPI documents."""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from gpustack_delivery.api_types.resources import Json
from gpustack_delivery.errors import UnreachableError
from gpustack_delivery.httpd import Headers, Request
from gpustack_delivery.worker.public_api.documents import documents
from gpustack_delivery.worker.public_api.openapi import STORED_PATH, OpenApi
from gpustack_delivery.worker.public_api.statuses import StatusError
from gpustack_delivery.worker.public_api.swagger import swagger
from tests.unit.fakes import ManualClock
from tests.unit.worker.public_api.fake_forwarder import FakeForwarder, Reply

META = "io.k8s.apimachinery.pkg.apis.meta.v1."
STORED = "/apis/worker.gpustack.ai/v1alpha1"
PUBLIC = "/apis/worker.gpustack.ai/v1"
SETTINGS = "/apis/gpustack.ai/v1/namespaces/{namespace}/settings"
GROUP_KEY = "apis/worker.gpustack.ai/v1"
SETTINGS_KEY = "apis/gpustack.ai/v1"
MEDIA = (
    "application/json",
    "application/merge-patch+json",
    "application/json-patch+json",
    "application/apply-patch+yaml",
    "application/apply-patch+cbor",
    "application/strategic-merge-patch+json",
)


def reference(name: str) -> Json:
    """Return an OpenAPI v3 reference to a schema."""
    return {"$ref": f"#/components/schemas/{name}"}


def operation(action: str, kind: str) -> Json:
    """Return an operation as an API server describes it."""
    schema = {"schema": reference(f"ai.gpustack.worker.v1alpha1.{kind}")}
    found: Json = {
        "description": f"{action} {kind}",
        "parameters": [{"name": "dryRun", "in": "query", "schema": {"type": "string"}}],
        "responses": {
            "200": {
                "description": "OK",
                "content": dict.fromkeys(("application/json", "application/cbor"), schema),
            }
        },
        "x-kubernetes-action": action,
        "x-kubernetes-group-version-kind": {
            "group": "worker.gpustack.ai",
            "version": "v1alpha1",
            "kind": kind,
        },
    }
    if action in {"post", "put", "patch"}:
        found["requestBody"] = {"content": dict.fromkeys(MEDIA, schema), "required": True}
    return found


def paths(plural: str, kind: str, *, namespaced: bool = True) -> Json:
    """Return the OpenAPI paths that an API server publishes for one of our v1alpha1 CRDs."""
    within = f"{STORED}/namespaces/{{namespace}}" if namespaced else STORED
    place = [{"name": "namespace", "in": "path", "required": True, "schema": {"type": "string"}}]
    collection = {"get": "list", "post": "post", "delete": "deletecollection"}
    one = {"get": "get", "put": "put", "patch": "patch", "delete": "delete"}

    def item(actions: dict[str, str]) -> Json:
        return {m: operation(a, kind) for m, a in actions.items()} | {"parameters": place}

    found = {
        f"{within}/{plural}": item(collection),
        f"{within}/{plural}/{{name}}": item(one),
        f"{within}/{plural}/{{name}}/status": item(one),
    }
    if namespaced:
        found[f"{STORED}/{plural}"] = item({"get": "list"})
    return found


def stored_document(note: str = "") -> Json:
    """Return a minimal OpenAPI v3 document of the CRDs' storage version, v1alpha1."""
    schemas: Json = {f"{META}{name}": {"type": "object"} for name in ("ObjectMeta", "ListMeta")}
    for kind in ("ModelArtifact", "NodeModelStore", "Instance"):
        name = f"ai.gpustack.worker.v1alpha1.{kind}"
        schemas[name] = {
            "type": "object",
            "description": note,
            "properties": {
                "metadata": {"allOf": [reference(f"{META}ObjectMeta")]},
                "free": {
                    "type": "object",
                    "properties": {"a": {"type": "string"}},
                    "x-kubernetes-preserve-unknown-fields": True,
                },
                "maybe": {"type": "string", "nullable": True, "default": "x"},
            },
            "x-kubernetes-group-version-kind": [
                {"group": "worker.gpustack.ai", "version": "v1alpha1", "kind": kind}
            ],
        }
    return {
        "openapi": "3.0.0",
        "paths": {
            **paths("modelartifacts", "ModelArtifact"),
            **paths("nodemodelstores", "NodeModelStore", namespaced=False),
            **paths("instances", "Instance"),
        },
        "components": {"schemas": schemas},
    }


def references(value: Any, prefix: str) -> Iterator[str]:
    """Yield every name that a document refers to."""
    if isinstance(value, dict):
        for key, child in value.items():
            if key == "$ref":
                assert child.startswith(prefix)
                yield child.removeprefix(prefix)
            yield from references(child, prefix)
    elif isinstance(value, list):
        for child in value:
            yield from references(child, prefix)


def methods(document: Json) -> dict[str, set[str]]:
    """Return the methods of each path of a document."""
    return {path: set(item) - {"parameters"} for path, item in document["paths"].items()}


def test_paths_have_the_served_verbs_and_nothing_else() -> None:
    public = documents(stored_document())
    artifacts = f"{PUBLIC}/namespaces/{{namespace}}/modelartifacts"
    assert methods(public[GROUP_KEY]) == {
        f"{PUBLIC}/modelartifacts": {"get"},
        artifacts: {"get", "post"},
        f"{artifacts}/{{name}}": {"get", "put", "patch", "delete"},
        f"{artifacts}/{{name}}/progress": {"get"},
        f"{PUBLIC}/nodemodelstores": {"get"},
        f"{PUBLIC}/nodemodelstores/{{name}}": {"get", "delete"},
    }
    assert methods(public[SETTINGS_KEY]) == {
        "/apis/gpustack.ai/v1/settings": {"get"},
        SETTINGS: {"get"},
        f"{SETTINGS}/{{name}}": {"get", "put", "patch"},
    }


def test_no_document_mentions_the_stored_version() -> None:
    for key, document in documents(stored_document()).items():
        text = json.dumps(document)
        assert "v1alpha1" not in text
        assert "Instance" not in text
        names = set(references(document, "#/components/schemas/"))
        assert names == set(document["components"]["schemas"])
        assert ("ModelArtifact" in text) == (key == GROUP_KEY)


def test_only_supported_media_types_are_listed() -> None:
    public = documents(stored_document())
    patch = public[GROUP_KEY]["paths"][f"{PUBLIC}/namespaces/{{namespace}}/modelartifacts/{{name}}"]
    assert set(patch["patch"]["requestBody"]["content"]) == set(MEDIA[:4])
    assert set(patch["get"]["responses"]["200"]["content"]) == {"application/json"}
    setting = public[SETTINGS_KEY]["paths"][f"{SETTINGS}/{{name}}"]["patch"]
    assert set(setting["requestBody"]["content"]) == {MEDIA[0], MEDIA[1], MEDIA[3]}


def test_openapi_v2_is_never_stricter_than_v3() -> None:
    """All references resolve; schemaless and nullable fields lose their constraints."""
    document = swagger(documents(stored_document()).values())
    assert set(references(document, "#/definitions/")) == set(document["definitions"])
    artifact = document["definitions"]["ai.gpustack.worker.v1.ModelArtifact"]
    assert artifact["properties"] == {
        "metadata": {"$ref": f"#/definitions/{META}ObjectMeta"},
        "free": {"x-kubernetes-preserve-unknown-fields": True},
        "maybe": {},
    }
    patch = document["paths"][f"{SETTINGS}/{{name}}"]["patch"]
    named, body = patch["parameters"]
    assert named == {"name": "dryRun", "in": "query", "type": "string"}
    assert body["in"] == "body"
    assert patch["consumes"] == sorted([MEDIA[0], MEDIA[1], MEDIA[3]])


def stored_reply(version: str) -> Reply:
    """Return a reply with the CRDs' OpenAPI document, with `version` as description and ETag."""
    return Reply(200, stored_document(version), version)


def loaded(forwarder: FakeForwarder) -> OpenApi:
    """Return an `OpenApi` after its first fetch."""
    api = OpenApi(forwarder, ManualClock())
    api.read()
    return api


def get(api: OpenApi, path: str, tag: str = "") -> tuple[int, str, Any]:
    """Return status, ETag and body of a response."""
    headers = Headers([("If-None-Match", tag)] if tag else [])
    response = api.handle(Request("GET", path, path, "", headers, b""))
    body = response.body
    assert isinstance(body, bytes)
    document = json.loads(body) if body else None
    return response.status, dict(response.headers)["Etag"], document


def test_the_index_leads_to_documents_by_their_hash() -> None:
    """A public OpenAPI document's ETag is its hash, which changes when the CRDs' document does."""
    forwarder = FakeForwarder(stored_reply("one"))
    api = loaded(forwarder)
    index = get(api, "/openapi/v3")[2]["paths"]
    assert set(index) == {GROUP_KEY, SETTINGS_KEY}
    url = index[GROUP_KEY]["serverRelativeURL"]
    assert url.startswith(f"/openapi/v3/{GROUP_KEY}?hash=")
    path, _, digest = url.partition("?hash=")
    status, tag, document = get(api, path)
    assert status == 200
    assert tag == f'"{digest}"'
    assert "ai.gpustack.worker.v1.ModelArtifact" in document["components"]["schemas"]
    assert get(api, path, tag) == (304, tag, None)
    assert [request.target for request in forwarder.requests] == [STORED_PATH]
    forwarder.reply = Reply(304)
    assert api.read()
    assert forwarder.requests[-1].headers["If-None-Match"] == "one"
    forwarder.reply = stored_reply("two")
    assert api.read()
    status, changed, document = get(api, path, tag)
    assert status == 200
    assert changed != tag
    assert (
        document["components"]["schemas"]["ai.gpustack.worker.v1.ModelArtifact"]["description"]
        == "two"
    )
    assert get(api, "/openapi/v2")[2]["swagger"] == "2.0"


@pytest.mark.parametrize("failure", [UnreachableError("down"), Reply(403, {}), Reply(200, [])])
def test_documents_are_unavailable_only_until_the_first_fetch(
    failure: Reply | UnreachableError,
) -> None:
    forwarder = FakeForwarder(failure, max_timeout_seconds=5)
    api = loaded(forwarder)
    with pytest.raises(StatusError) as refused:
        get(api, "/openapi/v3")
    assert refused.value.code == 503
    assert "the CRDs' OpenAPI document" in str(refused.value)
    forwarder.reply = stored_reply("one")
    assert api.read()
    assert get(api, "/openapi/v3")[0] == 200
    forwarder.reply = failure
    assert not api.read()
    assert get(api, "/openapi/v3")[0] == 200


def test_a_failed_fetch_is_repeated_no_sooner_than_the_server_asks() -> None:
    busy = Reply(429)
    busy.headers["Retry-After"] = "9"
    assert loaded(FakeForwarder(busy))._pause(1) == 9


def test_unknown_paths_are_not_found() -> None:
    for path in ("/openapi/", "/openapi/v3/apis/apps/v1", "/openapi/v4", "/openapi/v2/x"):
        with pytest.raises(StatusError) as refused:
            get(loaded(FakeForwarder(stored_reply("one"))), path)
        assert refused.value.code == 404
