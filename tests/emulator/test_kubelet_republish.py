"""requiresRepublish and tokenRequests, compared with a real kubelet."""

import json

import pytest

from emulator.access.tokens import unverified_claims
from emulator.contracts import Json
from tests.emulator.csi_plugin import Script, refuse_in_turn
from tests.emulator.kubelet_env import (
    event_summaries,
    kubelet_env,
    recorded,
    without_ids,
)

FILE = "34-csi-requires-republish-and-tokens"
TOKENS = "csi.storage.k8s.io/serviceAccount.tokens"
REQUESTS = [{"audience": ""}, {"audience": "rig", "expirationSeconds": 600}]


def without_tokens(request: Json) -> Json:
    """Return a CSI request without ids, and with only the audience of each ServiceAccount token."""
    reduced = json.loads(json.dumps(request))
    for part in ("volume_context", "secrets"):
        if TOKENS in reduced.get(part, {}):
            tokens = json.loads(reduced[part][TOKENS])
            assert all(set(one) == {"token", "expirationTimestamp"} for one in tokens.values())
            reduced[part][TOKENS] = sorted(tokens)
    found: Json = without_ids(reduced)
    return found


def test_a_volume_is_republished_with_service_account_tokens() -> None:
    """The calls come at the recorded times and carry the Pod's tokens for each audience."""
    recording = recorded(FILE, "calls")
    with kubelet_env() as env:
        env.add_driver(requiresRepublish=True, tokenRequests=REQUESTS)
        env.add_pod("rp", csi={"volumeAttributes": {"a": "b"}})
        env.advance(140)
        assert env.call_times("NodePublishVolume") == pytest.approx(
            recording["publishAtSeconds"], abs=0.3
        )
        made = [call.request for call in env.plugin.named("NodePublishVolume")]
        wanted = without_tokens(recording["firstCalls"][0]["request"])
        assert [without_tokens(request) for request in made] == [wanted] * len(made)
        tokens = json.loads(made[0]["volume_context"][TOKENS])
        for audience, token in tokens.items():
            claims = unverified_claims(token["token"])
            recorded_claims = recording["tokenClaims"][audience or "(empty audience)"]
            assert claims["aud"] == recorded_claims["aud"]
            assert claims["exp"] - claims["iat"] == recorded_claims["lifetimeSeconds"]
            private = claims["kubernetes.io"]
            recorded_private = recorded_claims["kubernetes.io"]
            assert set(private) == set(recorded_private)
            assert private["pod"]["name"] == recorded_private["pod"]["name"]


def test_a_driver_can_get_its_tokens_in_secrets_instead_of_the_volume_context() -> None:
    (wanted,) = recorded(FILE, "serviceAccountTokenInSecrets=true")["calls"]
    with kubelet_env() as env:
        env.add_driver(tokenRequests=REQUESTS[1:], serviceAccountTokenInSecrets=True)
        secret = {"nodePublishSecretRef": {"name": "pubsec"}, "volumeAttributes": {"a": "b"}}
        env.add_pod("rp2", csi=secret)
        (call,) = env.plugin.named("NodePublishVolume")
        assert without_tokens(call.request) == without_tokens(wanted["request"])


def test_a_failing_republish_leaves_the_pod_running() -> None:
    """A failed republish is reported and retried; the Pod and the mount stay."""
    recording = recorded(FILE, "republish failing twice with INTERNAL: the pod keeps running")
    script = Script()
    with kubelet_env(script) as env:
        env.add_driver(requiresRepublish=True)
        pod = env.add_pod("rp")
        env.advance(5)
        script.publish = refuse_in_turn("INTERNAL", "INTERNAL")
        env.plugin.forget()
        env.advance(140)
        assert env.call_times("NodePublishVolume")[:3] == pytest.approx(
            recording["attemptsAtSeconds"][:3], abs=0.3
        )
        assert env.pod("rp")["status"]["phase"] == recording["podPhase"]
        assert env.node.pod_mount(pod).read("hello") == b"hi"
        assert event_summaries(env.events("rp")) == event_summaries(recording["events"])
