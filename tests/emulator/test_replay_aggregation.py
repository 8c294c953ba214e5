"""Replays the recording of APIServices and of the requests that reach an extension server."""

from collections.abc import Iterator

import pytest

from tests.emulator.aggregated_session import ROOT, SERVICES, AggregatedSession, aggregated
from tests.emulator.replay import Hook, Session, cases
from tests.emulator.secured_session import RBAC, act_as_agent
from tests.emulator.servers import unrelated_write

RECORDING = "25-apiservice-aggregation"


def _aggregated(opened: Session) -> AggregatedSession:
    assert isinstance(opened, AggregatedSession)
    return opened


def _checked(opened: Session) -> None:
    _aggregated(opened).wait_idle()


def _agent(opened: Session) -> None:
    """Act as the ServiceAccount `agent`, with a Pod-bound token and permission to list gizmos."""
    session = _aggregated(opened)
    act_as_agent(session)
    path = f"/apis/{RBAC}/v1/clusterroles/rig-agent"
    rules = [{"apiGroups": ["agg.example.io"], "resources": ["gizmos"], "verbs": ["list"]}]
    opened.make("PATCH", path, {"rules": rules}, "application/merge-patch+json")


def _use_wrong_ca(opened: Session) -> None:
    """Replace the APIService with one whose caBundle is from another CA."""
    session = _aggregated(opened)
    opened.make("DELETE", f"{SERVICES}/v1.agg.example.io")
    opened.make("POST", SERVICES, session.service(trusted=False))
    session.wait_idle()


HOOKS = {
    "APIService conditions": Hook(before=_checked),
    "APIService conditions once the service exists": Hook(before=_checked),
    "proxied list with a pod-bound token (X-Remote-Extra headers)": Hook(before=_agent),
    "APIService with a wrong caBundle: conditions": Hook(before=_use_wrong_ca),
    "APIService Table": Hook(before=unrelated_write),
}


@pytest.fixture(scope="module")
def played() -> Iterator[Session]:
    with aggregated() as opened:
        yield opened.play(RECORDING, HOOKS)


@pytest.mark.parametrize("name", cases(RECORDING))
def test_exchange_as_recorded(played: Session, name: str) -> None:
    """The response and the request to the extension server both match the recording."""
    played.check(name)


def test_the_aggregated_server_gets_no_credentials() -> None:
    """The client's credentials and identity headers are not forwarded."""
    with aggregated() as opened:
        opened.make("POST", SERVICES, opened.service())
        external = {"type": "ExternalName", "externalName": "localhost"}
        opened.make(
            "POST",
            "/api/v1/namespaces/default/services",
            {"metadata": {"name": "agg"}, "spec": external},
        )
        opened.wait_idle()
        opened.use_token(opened.security.user_token("admin"))
        headers = {
            **opened.callers["bearer token"],
            "X-Remote-User": "forged",
            "X-Remote-Group": "system:masters",
            "X-Remote-Extra-Scopes": "all",
            "Impersonate-User": "alice",
            "Impersonate-Group": "system:masters",
        }
        response = opened.send("GET", f"{ROOT}/namespaces/t1/gizmos", headers=headers)
        assert response.status == 200
        (request,) = opened.backend.requests
        names = {name.lower() for name, _ in request.headers.items()}
        assert not names & {"authorization", "impersonate-user", "impersonate-group"}
        assert request.headers.get_all("X-Remote-User") == ["alice"]
        assert request.headers.get("X-Remote-Extra-Scopes") is None
        certificate = request.client_certificate
        assert certificate is not None
        assert certificate["subject"] == ((("commonName", "front-proxy-client"),),)
