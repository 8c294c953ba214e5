"""A mirror that lists a public repository and sends its small files, but refuses the weights."""

import pytest

from emulator.hubs import Status
from tests.unit.installed.installation import API, Installation, installed

FILES = {"config.json": b"{}", "tokenizer.json": bytes(90_000), "model.safetensors": bytes(70_000)}
INTERVAL = {"model-artifact-revalidate-interval": "5m"}


def refuse_weights(one: Installation) -> None:
    one.hub.faults.add(Status(403), at="resolve", path="*.safetensors")


def status(one: Installation) -> dict:
    return one.cluster.client.get(API, "ModelArtifact", "m", namespace="team-b").get("status", {})


def has(one: Installation, kind: str, reason: str) -> bool:
    return any(
        (c["type"], c["reason"]) == (kind, reason) for c in status(one).get("conditions", ())
    )


def create(one: Installation, **spec: str) -> None:
    source = {"huggingFace": {"repository": "acme/m"}}
    metadata = {"name": "m", "namespace": "team-b"}
    body = {"apiVersion": API, "kind": "ModelArtifact", "metadata": metadata}
    one.cluster.client.create(body | {"spec": {"source": source, **spec}})


def known_digest(one: Installation) -> str:
    one.hub.add_repository("acme/m", FILES)
    one.artifact("first", "team-a", "acme/m")
    return one.resolved("first", "team-a")


def test_an_artifact_does_not_resolve() -> None:
    with installed() as one:
        known_digest(one)
        refuse_weights(one)
        create(one)
        one.until(lambda: has(one, "Resolved", "AccessDenied"), "the refusal")
        assert "resolved" not in status(one)


@pytest.mark.parametrize("anchored", [False, True])
def test_a_revalidation_revokes(*, anchored: bool) -> None:
    with installed(settings=INTERVAL) as one:
        digest = known_digest(one)
        create(one, **({"expectedDigest": digest} if anchored else {}))
        one.resolved("m", "team-b")
        refuse_weights(one)
        one.until(lambda: has(one, "Resolved", "AccessDenied"), "the revocation", 30)


def test_an_expected_digest_is_not_confirmed() -> None:
    with installed() as one:
        digest = known_digest(one)
        outage = one.hub.faults.add(Status(503), at="any")
        create(one, expectedDigest=digest)
        one.until(lambda: "resolved" in status(one), "the fallback", 30)
        refuse_weights(one)
        one.hub.faults.remove(outage)
        one.until(lambda: has(one, "Degraded", "AccessDenied"), "the refusal", 30)
        assert status(one)["resolved"]["digestSource"] == "Expected"
