"""Replays the recordings of errors, tokens, reviews, node identities and admission policies."""

import base64
import json
from collections.abc import Callable
from functools import cache
from typing import Any

import pytest

from emulator.contracts import Json
from tests.emulator.replay import Hook, Session, all_cases
from tests.emulator.secured_session import (
    SecuredSession,
    act_as_agent,
    allow_agent,
    as_token,
    core,
    pod,
    secured,
)
from tests.emulator.servers import WIDGETS, widget


def _claims(token: str, part: int) -> Any:
    text = token.split(".")[part]
    return json.loads(base64.urlsafe_b64decode(text + "=" * (-len(text) % 4)))


def _token_content(placeholder: str, *keys: str) -> Callable[[Session], Json]:
    """Return a replay hook that decodes the token `placeholder`, with its timestamps masked.

    `keys` selects among "header", "claims" and "lifetimeSeconds".
    """

    def observe(opened: Session) -> Json:
        assert isinstance(opened, SecuredSession)
        token = opened.tokens[placeholder]
        claims = _claims(token, 1)
        lifetime = claims["exp"] - claims["iat"]
        claims |= dict.fromkeys(("exp", "iat", "nbf"), "<unix-time>")
        header = _claims(token, 0) | {"kid": "<kid>"}
        everything = {"header": header, "claims": claims, "lifetimeSeconds": lifetime}
        return {key: everything[key] for key in keys}

    return observe


def _token_objects(opened: Session) -> None:
    """Create the ServiceAccount, its role, the Nodes and the Pod for the token recording."""
    assert isinstance(opened, SecuredSession)
    core(opened, "serviceaccounts", {"metadata": {"name": "agent"}})
    for name in ("node-a", "node-b"):
        uid = core(opened, "nodes", {"metadata": {"name": name}}, namespace="")
        if name == "node-a":
            opened.bindings.uid("<uid-9>", uid)
    uid = core(opened, "pods", pod("agent-a", "agent", "node-a"))
    opened.bindings.uid("<uid-6>", uid)
    allow_agent(opened)


def _broken(opened: Session) -> None:
    """Add the token `<jwt-5>` to the session: a copy of `<jwt-1>` with an invalid signature."""
    assert isinstance(opened, SecuredSession)
    signed, _, signature = opened.tokens["<jwt-1>"].rpartition(".")
    opened.tokens["<jwt-5>"] = f"{signed}.{signature[::-1]}"


def _without_pod(opened: Session) -> None:
    opened.make("DELETE", "/api/v1/namespaces/t1/pods/agent-a?gracePeriodSeconds=0")


_POD_BOUND = Hook(before=as_token("<jwt-3>"))
TOKEN_HOOKS = {
    "TokenRequest unbound, default audience": Hook(before=_token_objects),
    "claims of that token": Hook(observe=_token_content("<jwt-1>", "header", "claims")),
    "claims of the pod-bound token (the node of the Pod is added by the API server)": Hook(
        observe=_token_content("<jwt-2>", "claims", "lifetimeSeconds")
    ),
    "lifetime": Hook(observe=_token_content("<jwt-3>", "lifetimeSeconds")),
    "TokenReview of a token with a broken signature": Hook(before=_broken),
    "using a rig-audience token against the API server (401)": Hook(before=as_token("<jwt-2>")),
    "SelfSubjectReview pod-bound token": _POD_BOUND,
    "SelfSubjectReview unbound token": Hook(before=as_token("<jwt-1>")),
    "SelfSubjectAccessReview allowed": _POD_BOUND,
    "TokenReview after the Pod was deleted": Hook(before=_without_pod),
}


def _bad_token(opened: Session) -> None:
    assert isinstance(opened, SecuredSession)
    opened.use_token("garbage")


def _node_objects(opened: Session) -> None:
    """Create the Nodes, Pods, Secrets and ServiceAccount for the Node authorizer recording."""
    core(opened, "serviceaccounts", {"metadata": {"name": "agent"}})
    unready = {"taints": [{"key": "node.kubernetes.io/not-ready", "effect": "NoSchedule"}]}
    for name in ("node-a", "node-b"):
        core(opened, "nodes", {"metadata": {"name": name}, "spec": unready}, namespace="")
        untracked: Json = {"metadata": {"managedFields": [{}]}}
        opened.make("PATCH", f"/api/v1/nodes/{name}", untracked, "application/merge-patch+json")
    for name in ("nodesec", "othersec"):
        core(opened, "secrets", {"metadata": {"name": name}, "data": {"k": "dg=="}})
    reference = {"driver": "d", "nodePublishSecretRef": {"name": "nodesec"}}
    volume = {"name": "v", "csi": reference}
    uid = core(opened, "pods", pod("np", "agent", "node-a", volumes=[volume]))
    opened.bindings.uid("<uid-25>", uid)
    opened.bindings.uid("<uid-29>", core(opened, "pods", pod("npb", "agent", "node-b")))


def _agent(opened: Session) -> None:
    """Create a Widget, and the service account that updates it from a Pod on node-a."""
    assert isinstance(opened, SecuredSession)
    act_as_agent(opened)
    opened.make("POST", WIDGETS.format("t1"), widget("a"))


HOOKS = {
    "11-errors-authz": {"bad bearer token (401)": Hook(before=_bad_token)},
    "20-tokens-and-reviews": TOKEN_HOOKS,
    "21-node-authorizer-and-noderestriction": {
        "node lists pods with its nodeName field selector": Hook(before=_node_objects)
    },
    "24-validating-admission-policy": {"allowed: same node": Hook(before=_agent)},
}


@cache
def played(recording: str) -> Session:
    with secured() as opened:
        return opened.play(recording, HOOKS[recording])


@pytest.mark.parametrize(("recording", "name"), all_cases(HOOKS))
def test_exchange_as_recorded(recording: str, name: str) -> None:
    played(recording).check(name)
