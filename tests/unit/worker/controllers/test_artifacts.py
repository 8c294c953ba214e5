"""The artifact controller: Events, hub Settings, node counts and finalizers."""

from collections.abc import Iterator
from typing import Any
from unittest.mock import Mock

import pytest

from gpustack_delivery.api_types.artifact import FINALIZER
from gpustack_delivery.api_types.consumers import MODEL_DEPLOYMENTS
from gpustack_delivery.api_types.manifest import Manifest
from gpustack_delivery.api_types.resources import (
    CONFIG_MAPS,
    EVENTS,
    MODEL_ARTIFACTS,
    NODE_MODEL_STORES,
    SECRETS,
    Json,
)
from gpustack_delivery.decisions import settings
from gpustack_delivery.errors import ConflictError, ForbiddenError
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.fakes import secret_data
from tests.unit.worker.controllers.artifact_harness import (
    DAY,
    DENIED,
    DEPLOYMENT,
    HEALTHY,
    HUB_SOURCE,
    ArtifactHarness,
)
from tests.unit.worker.fake_hub import FakeHub
from tests.unit.worker.harness import NAMESPACE, add_node, set_setting


@pytest.fixture
def run() -> Iterator[ArtifactHarness]:
    """Return a running controller on an empty cluster."""
    with ArtifactHarness() as running:
        yield running


def test_resolution_and_denial_record_events_and_metrics(run: ArtifactHarness) -> None:
    """Each change is one Event, and each hub query is counted."""
    run.create()
    written = [write["status"]["conditions"][0]["reason"] for write in run.kube.writes]
    assert written == ["Resolving", "Resolved"]
    run.hub.probe_error = DENIED
    run.advance(DAY)
    run.advance(61)
    events = {event["reason"]: event["type"] for event in run.kube.all(EVENTS)}
    assert events == {"Resolved": "Normal", "AccessDenied": "Warning"}
    counted = run.metrics.render().decode()
    assert 'gpustack_worker_hub_questions_total{result="Answered"} 1.0' in counted
    assert 'gpustack_worker_hub_questions_total{result="AccessDenied"} 2.0' in counted


@pytest.mark.parametrize(
    ("index", "message"),
    [
        (b'{"weight_map": {"a": "m-1-of-2.bin"}}', ""),
        (b'{"weight_map": {"a": "m-1-of-2.bin", "b": "b.bin"}}', 'the source lacks "b.bin"'),
        (DENIED, ""),
    ],
)
def test_an_artifact_resolves_whatever_its_index_says_about_missing_shards(
    run: ArtifactHarness, monkeypatch: pytest.MonkeyPatch, index: object, message: str
) -> None:
    run.hub.entries = FakeHub({"m.bin.index.json": 60, "m-1-of-2.bin": 9}).entries
    monkeypatch.setattr(run.hub, "read_file", Mock(side_effect=[index]))
    run.create()
    resolved = run.body["status"]["conditions"][0]
    assert resolved["status"] == "True"
    assert resolved.get("message", "").partition(",")[0] == message


def test_an_empty_repository_is_an_empty_manifest(run: ArtifactHarness) -> None:
    """The message blames the repository, and not the patterns."""
    run.hub.entries = []
    run.create(allowPatterns=["*.json"])
    assert run.condition_summary == "False/EmptyManifest True/EmptyManifest"
    assert "the repository holds no file" in run.body["status"]["conditions"][0]["message"]


def test_an_unmatched_pattern_is_reported(run: ArtifactHarness) -> None:
    """The warning that a pattern matches no file survives revalidation, revocation and recovery."""
    run.create(allowPatterns=["*.json", "./model.bin"])
    expected = '"./model.bin" in allowPatterns matches no file'

    def message() -> str:
        return str(run.body["status"]["conditions"][0]["message"])

    assert expected in message()
    assert expected in run.kube.all(EVENTS)[0]["message"]
    run.advance(DAY)
    assert expected in message()
    run.hub.probe_error = DENIED
    run.advance(DAY)
    run.advance(61)
    assert run.condition_summary == "False/AccessDenied True/AccessDenied"
    run.hub.probe_error = None
    run.advance(601)
    assert run.condition_summary == HEALTHY
    assert expected in message()


def test_a_rejected_token_is_an_event(run: ArtifactHarness) -> None:
    """A public repository resolves whatever the token; the bad token is an Event of its own."""
    run.hub.accepted = False
    metadata = {"name": "hf", "namespace": "team"}
    run.kube.put(SECRETS, {"metadata": metadata, "data": secret_data({"token": "hf_expired"})})
    run.settle()
    run.create({"huggingFace": HUB_SOURCE["huggingFace"] | {"secretRef": {"name": "hf"}}})
    assert run.condition_summary == HEALTHY
    (event,) = (event for event in run.kube.all(EVENTS) if event["reason"] == "InvalidToken")
    assert event["type"] == "Warning"
    assert "hf_expired" not in event["message"]


def test_a_new_leader_trusts_the_stored_status_and_asks_no_hub() -> None:
    kube = EmulatedKube()
    hub = FakeHub()
    with ArtifactHarness(kube, hub) as run:
        run.create()
        before = run.body
        calls = len(hub.calls)
    with ArtifactHarness(kube, hub) as run:
        assert run.body == before
        assert len(hub.calls) == calls


def test_unknown_status_members_survive(run: ArtifactHarness) -> None:
    metadata = {"name": "model", "namespace": "team"}
    body = {"metadata": metadata, "spec": {"source": HUB_SOURCE}, "status": {"newer": {"x": 1}}}
    run.kube.put(MODEL_ARTIFACTS, body)
    run.settle()
    assert run.condition_summary == HEALTHY
    assert run.kube.writes[0]["status"]["newer"] == {"x": 1}


def test_an_image_needs_no_request_and_an_unknown_source_is_reported(run: ArtifactHarness) -> None:
    run.create({"image": {"reference": "x@sha256:" + "0" * 64}})
    assert run.condition_summary == HEALTHY
    run.kube.remove(MODEL_ARTIFACTS, "model", "team")
    run.create({"ftp": {}})
    assert run.condition_summary == "False/UnsupportedSource True/UnsupportedSource"
    assert run.hub.calls == []


def test_a_bad_ca_bundle_is_reported(run: ArtifactHarness) -> None:
    """A missing ConfigMap or key is reported, and the artifact resolves once it is fixed."""
    set_setting(run.kube, settings.CA_BUNDLE, "corp-ca")
    run.settle()
    run.create()
    assert run.condition_summary == "Unknown/Resolving True/SourceUnavailable"
    messages = [condition["message"] for condition in run.body["status"]["conditions"]]
    assert all("corp-ca does not exist" in message for message in messages)
    bundle = {"metadata": {"name": "corp-ca", "namespace": NAMESPACE}, "data": {}}
    run.kube.put(CONFIG_MAPS, bundle)
    run.advance(61)
    assert "has no ca.crt" in run.body["status"]["conditions"][1]["message"]
    run.kube.put(CONFIG_MAPS, bundle | {"data": {"ca.crt": "PEM"}})
    run.advance(61)
    assert run.condition_summary == HEALTHY
    assert run.hub.opened[-1][2] == "PEM"
    run.kube.put(CONFIG_MAPS, bundle | {"binaryData": {"ca.crt": "MIIB"}})
    run.create(allowPatterns=["*"])
    assert run.hub.opened[-1][2] == "MIIB"


def test_corrected_hub_settings_apply_at_once(run: ArtifactHarness) -> None:
    """A failed artifact is retried without waiting for its next due time."""
    set_setting(run.kube, settings.CA_BUNDLE, "corp-ca")
    run.settle()
    run.create()
    assert run.condition_summary == "Unknown/Resolving True/SourceUnavailable"
    set_setting(run.kube, settings.CA_BUNDLE, "")
    run.settle()
    assert run.condition_summary == HEALTHY


def test_an_unexpected_hub_client_error_is_reported(run: ArtifactHarness) -> None:
    """The status shows the error without its text, which may hold a secret."""
    run.hub.error = TypeError("secret")  # type: ignore[assignment]
    run.create()
    assert run.condition_summary == "Unknown/Resolving True/SourceUnavailable"
    message = run.body["status"]["conditions"][1]["message"]
    assert message.endswith("see the worker's log: TypeError")


def test_an_invalid_setting_without_an_earlier_valid_value_is_named() -> None:
    kube = EmulatedKube()
    set_setting(kube, settings.CA_BUNDLE, "Not A Name")
    with ArtifactHarness(kube) as run:
        run.create()
        assert run.condition_summary == "Unknown/Resolving True/SourceUnavailable"
        message = run.body["status"]["conditions"][1]["message"]
        assert "model-artifact-ca-bundle must be an object's name" in message
        assert run.hub.calls == []
        set_setting(kube, settings.CA_BUNDLE, "")
        run.until(lambda: run.hub.calls)


def test_a_failed_status_write_repeats_the_query(run: ArtifactHarness) -> None:
    """After a conflict on the status write, the hub is asked again and the artifact resolves."""
    update = run.kube.update
    refused: list[Json] = []

    def conflicting(resource: Any, body: Json, *, subresource: str = "") -> Json:
        if not refused and "resolved" in body.get("status", {}):
            refused.append(body)
            raise ConflictError("moved on", code=409)
        return update(resource, body, subresource=subresource)

    run.kube.update = conflicting  # type: ignore[method-assign]
    run.create()
    run.advance(2)
    assert refused
    assert run.condition_summary == HEALTHY
    assert run.hub.calls.count("resolve org/model@main") == 2


def put_report(run: ArtifactHarness, node: str, *entries: Json) -> None:
    """Add a node whose NodeModelStore lists these model entries, and let the controllers settle."""
    add_node(run.kube, node)
    spec: Json = {"watermarks": {}, "download": {}, "hub": {}}
    status = {"models": list(entries)}
    run.kube.put(NODE_MODEL_STORES, {"metadata": {"name": node}, "spec": spec, "status": status})
    run.settle()


@pytest.mark.parametrize(
    ("chosen", "expected"), [("Keep", "SourceRefused"), ("Revoke", "AccessDenied")]
)
def test_a_denied_node_triggers_revalidation(
    run: ArtifactHarness, chosen: str, expected: str
) -> None:
    """A node's AccessDenied makes the worker recheck the source within minutes, not after a day."""
    set_setting(run.kube, settings.REFUSED_SOURCE, chosen)
    run.create()
    run.hub.error = DENIED
    denied = {"state": "Failed", "reason": "AccessDenied"}
    put_report(run, "new", {"digest": run.resolved["manifestDigest"]} | denied)
    run.advance(61)
    run.advance(61)
    assert run.body["status"]["conditions"][1]["reason"] == expected


def test_node_failures_trigger_revalidation_at_most_once_a_minute(run: ArtifactHarness) -> None:
    run.create()
    run.advance(3600)
    run.hub.calls.clear()
    wrong = {"state": "Failed", "reason": "IntegrityMismatch"}
    for node in "abc":
        put_report(run, node, {"digest": run.resolved["manifestDigest"]} | wrong)
        assert len(run.hub.calls) == 1
    for _ in range(3):
        run.advance(61)
    assert len(run.hub.calls) == 2


def test_revalidation_reports_a_token_that_has_expired_since_resolution(
    run: ArtifactHarness,
) -> None:
    metadata = {"name": "hub", "namespace": "team"}
    run.kube.put(SECRETS, {"metadata": metadata, "data": secret_data({"token": "hf_old"})})
    run.settle()
    run.create({"huggingFace": HUB_SOURCE["huggingFace"] | {"secretRef": {"name": "hub"}}})
    run.hub.probe_error = DENIED
    run.hub.accepted = False
    run.advance(DAY)
    assert "InvalidToken" in {event["reason"] for event in run.kube.all(EVENTS)}


@pytest.mark.parametrize(
    ("secrets_in", "code", "after"),
    [
        ("gpustack-system", 403, "False/SecretNotFound"),
        ("gpustack-system", 401, "True/Resolved"),
        ("", 403, "True/Resolved"),
    ],
)
def test_a_tenant_cannot_put_off_a_revocation_by_hiding_its_secret(secrets_in, code, after):
    """Withdrawing the worker's per-namespace access to the Secret revokes the artifact.

    A 401, or the loss of the worker's cluster-wide access, does not.
    """
    with ArtifactHarness(secrets_in=secrets_in) as run:
        metadata = {"name": "hub", "namespace": "team"}
        run.kube.put(SECRETS, {"metadata": metadata, "data": secret_data({"token": "hf_old"})})
        run.settle()
        run.create({"huggingFace": HUB_SOURCE["huggingFace"] | {"secretRef": {"name": "hub"}}})
        run.kube.failing["get secrets"] = ForbiddenError("forbidden", code=code)
        seconds = 60 if secrets_in else DAY
        run.advance(seconds)
        assert run.condition_summary.startswith(f"{after} True/")
        run.kube.failing.clear()
        run.advance(60)
        assert run.condition_summary == HEALTHY


def test_nodes_learn_a_rotated_token_before_the_source_is_asked(run, monkeypatch):
    """A source may take minutes to answer, in which nodes would send neither token."""

    def store(token):
        metadata = {"name": "hub", "namespace": "team"}
        run.kube.put(SECRETS, {"metadata": metadata, "data": secret_data({"token": token})})
        run.settle()

    def checksum():
        return run.body["status"]["credentialChecksum"]

    store("hf_old")
    run.create({"huggingFace": HUB_SOURCE["huggingFace"] | {"secretRef": {"name": "hub"}}})
    before, while_asking = checksum(), []
    monkeypatch.setattr(run.hub, "probe", lambda *_: while_asking.append(checksum()))
    store("hf_new")
    assert while_asking == [checksum()] != [before]


def test_nodes_are_counted_at_most_every_thirty_seconds(run: ArtifactHarness) -> None:
    run.create()
    digest = run.resolved["manifestDigest"]
    entry = {"digest": digest, "state": "Downloading", "sizeBytes": 100, "downloadedBytes": 12}
    put_report(run, "a", entry)
    assert run.body["status"]["nodes"] == {
        "ready": 0,
        "downloading": 1,
        "failed": 0,
        "downloadingPercent": 10,
    }
    writes = len(run.kube.writes)
    put_report(run, "a", entry | {"downloadedBytes": 50})
    put_report(run, "b", {"digest": digest, "state": "Ready"}, {"digest": "x", "state": "Failed"})
    assert len(run.kube.writes) == writes
    run.advance(31)
    assert run.body["status"]["nodes"] == {
        "ready": 1,
        "downloading": 1,
        "failed": 0,
        "downloadingPercent": 50,
    }
    assert len(run.kube.writes) == writes + 1
    put_report(run, "a")
    put_report(run, "b")
    run.advance(31)
    assert "nodes" not in run.body["status"]


def test_a_failed_node_degrades_a_fallback_until_the_hub_is_back(run: ArtifactHarness) -> None:
    """An artifact resolved from `expectedDigest` in a hub outage is Degraded once a node fails.

    The failure also makes the worker retry the hub, so the artifact recovers with it.
    """
    digest = Manifest.of(run.hub.entries).digest
    run.hub.down()
    run.create(expectedDigest=digest)
    run.advance(61)
    assert run.condition_summary == HEALTHY
    assert run.resolved["digestSource"] == "Expected"
    put_report(run, "a", {"digest": digest, "state": "Failed"})
    assert run.condition_summary == "True/Resolved True/SourceUnavailable True/NoAnswer"
    assert "gpustack-delivery upload" in run.body["status"]["conditions"][1]["message"]
    run.hub.error = None
    run.advance(61)
    assert run.condition_summary == HEALTHY
    assert run.resolved["digestSource"] == "Hub"


def test_other_finalizers_are_kept(run: ArtifactHarness) -> None:
    metadata = {"name": "model", "namespace": "team", "finalizers": ["other/one", FINALIZER]}
    run.kube.put(MODEL_ARTIFACTS, {"metadata": metadata, "spec": {"source": HUB_SOURCE}})
    run.settle()
    assert run.body["metadata"]["finalizers"] == ["other/one"]
    run.kube.put(MODEL_DEPLOYMENTS, DEPLOYMENT)
    run.settle()
    assert run.body["metadata"]["finalizers"] == ["other/one", FINALIZER]


def test_a_terminating_artifact_is_revalidated(run: ArtifactHarness) -> None:
    """New Pods can still mount a terminating artifact, so lost access must revoke it."""
    run.kube.put(MODEL_DEPLOYMENTS, DEPLOYMENT)
    run.create()
    run.kube.delete(MODEL_ARTIFACTS, "model", "team")
    run.hub.probe_error = DENIED
    lists = run.kube.count("list")
    run.advance(DAY)
    run.advance(61)
    assert run.condition_summary == "False/AccessDenied True/AccessDenied"
    assert run.kube.count("list") == lists, "consumers are not polled"
    run.kube.delete(MODEL_DEPLOYMENTS, "chat", "team")
    run.until(lambda: not run.kube.all(MODEL_ARTIFACTS))
