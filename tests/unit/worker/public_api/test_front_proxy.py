"""Request-header authentication with the front proxy's certificate."""

import json
from typing import Any

import pytest

from gpustack_delivery.errors import ConfigurationError
from gpustack_delivery.httpd import Headers, Request
from gpustack_delivery.worker.public_api.front_proxy import AuthenticatedUser, FrontProxy
from gpustack_delivery.worker.public_api.statuses import StatusError

HEADERS = (
    ("X-Remote-User", "ada"),
    ("X-Remote-Group", "team"),
    ("x-remote-group", "system:authenticated"),
    ("X-Remote-Extra-Authentication.kubernetes.io%2fnode-Name", "node-a"),
    ("X-Remote-Extra-Scopes", "a"),
    ("X-Remote-Extra-Scopes", "b"),
)


def config_map(**changes: Any) -> dict[str, Any]:
    """Return the extension-apiserver-authentication ConfigMap, with some keys changed."""
    data = {
        "requestheader-client-ca-file": "PEM",
        "requestheader-allowed-names": '["front-proxy-client"]',
        "requestheader-username-headers": '["X-Remote-User"]',
        "requestheader-group-headers": '["X-Remote-Group"]',
        "requestheader-extra-headers-prefix": '["X-Remote-Extra-"]',
    }
    return {"data": {**data, **changes}}


def request(name: str | None, headers: tuple[tuple[str, str], ...] = HEADERS) -> Request:
    """Return a request whose client certificate has this common name; None means no certificate."""
    subject = ((("organizationName", "o"),), (("commonName", name),))
    certificate = None if name is None else {"subject": subject}
    return Request("GET", "/", "/", "", Headers(headers), client_certificate=certificate)


def test_reads_the_user() -> None:
    """User, groups and extras come from the headers, an extra's key unescaped and in lower case."""
    caller = FrontProxy.from_wire(config_map()).caller(request("front-proxy-client"))
    assert caller == AuthenticatedUser(
        "ada",
        ("team", "system:authenticated"),
        "",
        {"authentication.kubernetes.io/node-name": ("node-a",), "scopes": ("a", "b")},
    )


@pytest.mark.parametrize("name", [None, "somebody", ""])
def test_headers_alone_do_not_authenticate(name: str | None) -> None:
    with pytest.raises(StatusError) as refused:
        FrontProxy.from_wire(config_map()).caller(request(name))
    assert refused.value.code == 401


def test_without_allowed_names_any_certificate_of_the_ca_is_accepted() -> None:
    proxy = FrontProxy.from_wire(config_map(**{"requestheader-allowed-names": "[]"}))
    assert proxy.caller(request("anything")).username == "ada"
    with pytest.raises(StatusError):
        proxy.caller(request("anything", headers=()))


@pytest.mark.parametrize(
    "changes",
    [
        {"requestheader-client-ca-file": ""},
        {"requestheader-username-headers": "[]"},
        {"requestheader-allowed-names": "front-proxy-client"},
        {"requestheader-allowed-names": json.dumps([1])},
    ],
)
def test_a_missing_front_proxy_is_a_configuration_fault(changes: dict[str, str]) -> None:
    """An unusable ConfigMap never disables authentication."""
    with pytest.raises(ConfigurationError):
        FrontProxy.from_wire(config_map(**changes))
