"""Parsing of paths, verbs, RBAC attributes and Accept headers."""

import pytest

from gpustack_delivery.httpd import Headers, Request
from gpustack_delivery.worker.public_api.request_info import ResponseFormat, negotiate_format, parse
from gpustack_delivery.worker.public_api.statuses import StatusError

ROOT = "/apis/worker.gpustack.ai/v1"
ARTIFACTS = f"{ROOT}/namespaces/team-a/modelartifacts"


def request(method: str, path: str, query: str = "") -> Request:
    """Return an HTTP request without headers or body."""
    return Request(method, path, path, query, Headers())


@pytest.mark.parametrize(
    ("method", "path", "query", "verb"),
    [
        ("GET", ARTIFACTS, "", "list"),
        ("GET", f"{ROOT}/modelartifacts", "", "list"),
        ("GET", ARTIFACTS, "watch=true", "watch"),
        ("GET", ARTIFACTS, "watch=", "watch"),
        ("GET", ARTIFACTS, "watch=no", "watch"),
        ("GET", ARTIFACTS, "watch=False", "list"),
        ("GET", ARTIFACTS, "watch=0&watch=1", "list"),
        ("GET", f"{ARTIFACTS}/m", "watch=1", "get"),
        ("POST", ARTIFACTS, "", "create"),
        ("PUT", f"{ARTIFACTS}/m", "", "update"),
        ("PATCH", f"{ARTIFACTS}/m", "", "patch"),
        ("DELETE", f"{ARTIFACTS}/m", "", "delete"),
        ("GET", f"{ARTIFACTS}/m/progress", "", "get"),
        ("GET", f"{ROOT}/nodemodelstores/node-a", "", "get"),
    ],
)
def test_the_verb_is_derived_as_the_api_server_derives_it(
    method: str, path: str, query: str, verb: str
) -> None:
    target = parse(request(method, path, query))
    assert target.verb == verb
    assert target.action.verb == verb
    assert ("watch=true" in target.query_without()) == (verb == "watch")


@pytest.mark.parametrize(
    ("method", "path", "code"),
    [
        ("GET", f"{ARTIFACTS}/..", 404),
        ("GET", f"{ARTIFACTS}/%2e%2e", 404),
        ("GET", f"{ARTIFACTS}/a%2Fb", 404),
        ("GET", f"{ROOT}/namespaces/..%2Fteam/modelartifacts", 404),
        ("GET", f"{ARTIFACTS}/m/status", 404),
        ("GET", f"{ROOT}/nodemodelstores/a/progress", 404),
        ("GET", f"{ROOT}/namespaces/team-a/nodemodelstores", 404),
        ("GET", f"{ROOT}/modelartifacts/m", 404),
        ("POST", f"{ROOT}/modelartifacts", 404),
        ("GET", f"{ROOT}/secrets", 404),
        ("GET", "/apis/worker.gpustack.ai/v1alpha1/modelartifacts", 404),
        ("GET", "/apis/gpustack.ai/v1/modelartifacts", 404),
        ("GET", "/apis", 404),
        ("DELETE", ARTIFACTS, 405),
        ("HEAD", ARTIFACTS, 405),
        ("PUT", f"{ARTIFACTS}/m/progress", 405),
        ("PUT", f"{ROOT}/nodemodelstores/a", 405),
        ("POST", f"{ROOT}/nodemodelstores", 405),
    ],
)
def test_rejects_unknown_paths_and_verbs(method: str, path: str, code: int) -> None:
    """Path traversal is a 404, and an unsupported verb a 405."""
    with pytest.raises(StatusError) as refused:
        parse(request(method, path))
    assert refused.value.code == code


def test_a_name_selector_is_authorized_by_name() -> None:
    """As in the API server, a list of one name is allowed by a rule that names it."""
    target = parse(request("GET", ARTIFACTS, "fieldSelector=metadata.name%3Dm&limit=5"))
    assert target.action.name == "m"
    assert target.action.namespace == "team-a"
    assert target.query_without("limit") == "fieldSelector=metadata.name%3Dm"
    other = parse(request("GET", ARTIFACTS, "fieldSelector=metadata.name%21%3Dm"))
    assert other.action.name == ""


@pytest.mark.parametrize(
    ("accept", "expected"),
    [
        ("", ResponseFormat.OBJECT),
        ("*/*", ResponseFormat.OBJECT),
        ("application/vnd.kubernetes.protobuf, application/json", ResponseFormat.OBJECT),
        ("application/json;as=Table;v=v1;g=meta.k8s.io,application/json", ResponseFormat.TABLE),
        (
            "application/json;as=Table;v=v1beta1;g=meta.k8s.io,application/json",
            ResponseFormat.OBJECT,
        ),
        (
            "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1",
            ResponseFormat.METADATA,
        ),
    ],
)
def test_chooses_the_first_supported_format(accept: str, expected: ResponseFormat) -> None:
    assert negotiate_format(accept) is expected


def test_rejects_unsupported_formats() -> None:
    with pytest.raises(StatusError) as refused:
        negotiate_format("application/vnd.kubernetes.protobuf")
    assert refused.value.code == 406
