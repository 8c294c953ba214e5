"""The worker maintains the webhook configurations' `caBundle` and no other field."""

import base64

import pytest

from gpustack_delivery.api_types.resources import (
    MUTATING_WEBHOOKS,
    VALIDATING_WEBHOOKS,
    Json,
    Resource,
)
from gpustack_delivery.errors import ConflictError
from gpustack_delivery.worker.controllers.ca_bundles import (
    CaBundleWriter,
    inject_ca_into_webhooks,
)
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.worker.harness import ControllerHarness


def pem(text: str) -> str:
    """Return a fake PEM certificate."""
    return f"-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n"


FIRST = pem("first")
SECOND = pem("second")


def bundles(kube: EmulatedKube, resource: Resource) -> list[str]:
    """Return the decoded CA bundles of a configuration."""
    found = kube.stored(resource, "gpustack")
    configs = [webhook["clientConfig"] for webhook in found["webhooks"]]
    assert all(config["service"]["path"] == "/validate" for config in configs)
    return [base64.b64decode(config.get("caBundle", "")).decode() for config in configs]


def configuration() -> Json:
    """Return a webhook configuration without a `caBundle`."""
    config = {"service": {"name": "worker", "namespace": "ns", "path": "/validate"}}
    rest = {"clientConfig": config, "sideEffects": "None", "admissionReviewVersions": ["v1"]}
    webhooks = [{"name": f"{name}.example.io", **rest} for name in ("a", "b")]
    return {"metadata": {"name": "gpustack"}, "webhooks": webhooks}


def test_bundles_follow_the_certificate() -> None:
    """All webhooks get the current CA, even after an upgrade resets their `caBundle`."""
    kube = EmulatedKube()
    ca = [FIRST]
    kube.put(VALIDATING_WEBHOOKS, configuration())
    run = ControllerHarness(kube)
    run.controllers.append(CaBundleWriter(run.context, "gpustack", lambda: ca[0]))
    with run:
        assert bundles(kube, VALIDATING_WEBHOOKS) == [FIRST, FIRST]
        kube.put(MUTATING_WEBHOOKS, configuration())
        ca[0] = SECOND
        run.advance(61)
        assert bundles(kube, MUTATING_WEBHOOKS) == [SECOND, SECOND]
        assert bundles(kube, VALIDATING_WEBHOOKS) == [SECOND + FIRST, SECOND + FIRST]
        patches = kube.count("patch")
        run.advance(61)
        assert kube.count("patch") == patches
        kube.put(VALIDATING_WEBHOOKS, configuration())
        run.advance(61)
        assert bundles(kube, VALIDATING_WEBHOOKS) == [SECOND, SECOND]


@pytest.mark.parametrize("garbage", [b"\xff\xfe no text", b"no certificate"])
def test_garbage_in_a_bundle_is_dropped(garbage: bytes) -> None:
    kube = EmulatedKube()
    found = configuration()
    for webhook in found["webhooks"]:
        bundle = base64.b64encode(garbage + SECOND.encode()).decode()
        webhook["clientConfig"] = webhook["clientConfig"] | {"caBundle": bundle}
    kube.put(VALIDATING_WEBHOOKS, found)
    inject_ca_into_webhooks(kube, "gpustack", FIRST)
    assert bundles(kube, VALIDATING_WEBHOOKS) == [FIRST + SECOND] * 2


def test_replicas_with_two_certificates_do_not_undo_each_other() -> None:
    """Both CAs end up in the bundle, and the writes stop."""
    kube = EmulatedKube()
    for resource in (VALIDATING_WEBHOOKS, MUTATING_WEBHOOKS):
        kube.put(resource, configuration())
    for ca_pem in (FIRST, SECOND, FIRST, SECOND):
        inject_ca_into_webhooks(kube, "gpustack", ca_pem)
    assert (
        bundles(kube, VALIDATING_WEBHOOKS)
        == bundles(kube, MUTATING_WEBHOOKS)
        == [SECOND + FIRST] * 2
    )
    assert kube.count("patch") == 4


def test_old_cas_are_dropped() -> None:
    """A bundle holds the current CA and at most three others."""
    kube = EmulatedKube()
    kube.put(VALIDATING_WEBHOOKS, configuration())
    made = [pem(name) for name in "abcdef"]
    for ca_pem in made:
        inject_ca_into_webhooks(kube, "gpustack", ca_pem)
    assert bundles(kube, VALIDATING_WEBHOOKS) == ["".join(reversed(made[-4:]))] * 2


def test_conflicts_are_retried() -> None:
    """The `caBundle` patch is retried after a conflict, but five in a row raise `Conflict`."""
    kube = EmulatedKube()
    late = ConflictError("moved on", code=409)
    kube.put(VALIDATING_WEBHOOKS, configuration())
    kube.next_errors = [None, None, late]
    inject_ca_into_webhooks(kube, "gpustack", FIRST)
    assert bundles(kube, VALIDATING_WEBHOOKS) == [FIRST, FIRST]
    kube.next_errors = [late] * 5
    with pytest.raises(ConflictError):
        inject_ca_into_webhooks(kube, "gpustack", SECOND)
