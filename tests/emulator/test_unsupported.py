"""Unsupported requests get an explicit error and change nothing."""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from emulator.client import Client
from emulator.contracts import Json, Patch
from emulator.errors import ApiError
from tests.emulator.replay import exchanges
from tests.emulator.secured_session import SecuredSession, certificate, secured

PODS = "/api/v1/namespaces/t1/pods"
POD = f"{PODS}/p"
METHODS = ("GET", "POST", "PUT", "PATCH", "DELETE")
_NEWER_RESOURCES = frozenset(  # older servers also return 404 for these
    ("mutatingadmissionpolicies", "mutatingadmissionpolicybindings", "volumeattributesclasses")
)


def _recorded() -> list[tuple[str, str]]:
    """Return each resource and subresource of the recorded server, as API path and name."""
    found = []
    for exchange in exchanges("01-discovery"):
        body = exchange.get("response", {}).get("body")
        if isinstance(body, dict) and body.get("kind") == "APIResourceList":
            version = body["groupVersion"]
            if "rig.example.io" not in version:
                root = f"/apis/{version}" if "/" in version else f"/api/{version}"
                found += [(root, resource["name"]) for resource in body["resources"]]
    return sorted(set(found))


@pytest.fixture(scope="module")
def opened() -> Iterator[SecuredSession]:
    """Yield a session with an emulated API server that has the Pod `p`."""
    with secured() as session:
        body = {
            "metadata": {"name": "p"},
            "spec": {"containers": [{"name": "c", "image": "i"}]},
        }
        session.make("POST", PODS, body)
        yield session


def _request(opened: SecuredSession, method: str, path: str, body: Any = None) -> tuple[int, Json]:
    headers = certificate("kubernetes-admin", "system:masters")
    response = opened.send(method, path, body, headers)
    assert isinstance(response.body, bytes)
    found: Any = json.loads(response.body) if response.body.startswith(b"{") else {}
    return response.status, found


def _served(opened: SecuredSession, root: str, plural: str) -> bool:
    status, found = _request(opened, "GET", root)
    return status == 200 and plural in {one["name"] for one in found["resources"]}


@pytest.mark.parametrize(("root", "name"), _recorded())
def test_recorded_resources_are_served_or_501(opened: SecuredSession, root: str, name: str) -> None:
    """Each resource and subresource of the recorded server is in discovery, or answers 501."""
    plural, _, subresource = name.partition("/")
    if plural in _NEWER_RESOURCES or _served(opened, root, name):
        return
    place = root if plural in {"nodes", "componentstatuses"} else f"{root}/namespaces/t1"
    path = f"{place}/{plural}/any" + (f"/{subresource}" if subresource else "")
    for method in METHODS:
        status, found = _request(opened, method, path)
        assert status == 501, (method, path, found)
        assert found["reason"] == "NotImplemented", (method, path, found)
        missing = name if _served(opened, root, plural) else plural
        assert f"does not implement {missing}" in found["message"]


@pytest.mark.parametrize(
    "subresource", ["exec", "attach", "portforward", "log", "binding", "token"]
)
@pytest.mark.parametrize("method", METHODS)
def test_a_subresource_request_does_not_reach_its_object(
    opened: SecuredSession, method: str, subresource: str
) -> None:
    """An unsupported subresource or verb leaves the Pod unchanged."""
    before = _request(opened, "GET", POD)[1]
    status, found = _request(opened, method, f"{POD}/{subresource}")
    assert status in {400, 404, 405, 501}, found
    assert _request(opened, "GET", POD)[1] == before


@pytest.mark.parametrize(
    ("posted", "body"),
    [
        ("binding", {"target": {"kind": "Node", "name": "node-a"}}),
        ("eviction", {"metadata": {"name": "p", "namespace": "t1"}}),
        ("eviction", {"metadata": {"name": "p"}, "deleteOptions": {"dryRun": ["All"]}}),
    ],
)
def test_a_dry_run_binds_and_evicts_nothing(
    opened: SecuredSession, posted: str, body: Json
) -> None:
    before = _request(opened, "GET", POD)[1]
    query = "" if "deleteOptions" in body else "?dryRun=All"
    assert _request(opened, "POST", f"{POD}/{posted}{query}", body)[0] == 201
    assert _request(opened, "GET", POD)[1] == before


def test_an_eviction_checks_its_preconditions(opened: SecuredSession) -> None:
    before = _request(opened, "GET", POD)[1]
    options = {"preconditions": {"uid": "00000000-0000-0000-0000-000000000000"}}
    body = {"metadata": {"name": "p"}, "deleteOptions": options}
    status, found = _request(opened, "POST", f"{POD}/eviction", body)
    assert status == 409
    assert found["reason"] == "Conflict"
    assert _request(opened, "GET", POD)[1] == before


@pytest.mark.parametrize(
    ("options", "status"),
    [
        ({"propagationPolicy": "Orphan", "orphanDependents": True}, 422),
        ({"propagationPolicy": "Sideways"}, 422),
        ({"gracePeriodSeconds": "soon"}, 400),
        ({"dryRun": ["Some"]}, 422),
    ],
)
def test_invalid_delete_options_delete_nothing(
    opened: SecuredSession, options: Json, status: int
) -> None:
    assert _request(opened, "DELETE", POD, options)[0] == status
    assert _request(opened, "GET", POD)[0] == 200


@pytest.mark.parametrize("path", ["/metrics", "/logs", "/debug/pprof/heap"])
def test_a_non_resource_path_that_is_not_emulated_gets_a_501_that_names_it(
    opened: SecuredSession, path: str
) -> None:
    status, found = _request(opened, "GET", path)
    assert status == 501
    assert f"does not implement /{path.split('/')[1]}" in found["message"]


def test_an_apply_of_a_scale_gets_a_501_that_names_it(client: Client) -> None:
    metadata = {"name": "web", "namespace": "default"}
    client.create({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata})
    scale = {"apiVersion": "autoscaling/v1", "kind": "Scale", "spec": {"replicas": 2}}
    patch = Patch("application/apply-patch+yaml", scale)
    with pytest.raises(ApiError, match="apply of deployments/scale") as refused:
        client.patch(
            "apps/v1", "Deployment", "web", patch, namespace="default", subresource="scale"
        )
    assert refused.value.code == 501
