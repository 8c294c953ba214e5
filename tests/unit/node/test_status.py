"""The status: what it says, when it is written, and that an idle node writes nothing."""

from __future__ import annotations

import json

import pytest

from gpustack_delivery.errors import ConfigurationFault, Conflict
from gpustack_delivery.node.digest_records import USED_STEP_SECONDS
from gpustack_delivery.node.report_trigger import BURST
from gpustack_delivery.vocabulary.resources import NODE_MODEL_STORES
from spec_tests.waiting import eventually
from tests.unit.node.fake_hub import manifest_of
from tests.unit.node.stage import NODE, Stage


def writes(stage: Stage) -> int:
    """Return how many status writes there were."""
    return len(stage.kube.writes)


def serving(stage: Stage) -> None:
    """Start, and wait for the first report."""
    stage.start()
    eventually(lambda: stage.condition("Ready").get("reason") == "Serving")


@pytest.mark.parametrize("nonsense", ["text", {"models": [{"state": "?"}]}, {"capacity": 3}])
def test_a_status_that_cannot_be_read_is_replaced(stage: Stage, nonsense: object) -> None:
    """Whatever a broken writer left."""
    body = stage.kube.get(NODE_MODEL_STORES, NODE)
    stage.kube.put(NODE_MODEL_STORES, body | {"status": nonsense})
    serving(stage)


def test_a_missing_ca_bundle_is_an_invalid_configuration_until_it_comes(stage: Stage) -> None:
    """Missing, empty, and then there: each change is noticed by itself."""
    hub = {"huggingFaceEndpoint": "https://hub.example", "caBundleConfigMap": "ca"}
    stage.configure(hub=hub)
    stage.start()
    eventually(lambda: "does not exist" in stage.condition("Ready").get("message", ""))
    assert stage.condition("Ready")["reason"] == "InvalidConfiguration"
    stage.config_map("ca", {"other": "x"})
    eventually(lambda: "has no ca.crt" in stage.condition("Ready")["message"])
    stage.config_map("ca", {"ca.crt": "PEM"})
    eventually(lambda: stage.condition("Ready")["reason"] == "Serving")
    assert stage.bundles == ["PEM"]


def test_a_connection_that_cannot_be_made_is_an_invalid_configuration(stage: Stage) -> None:
    """The adapter's own check counts like ours."""
    stage.connect_fault = ConfigurationFault("the CA bundle holds no certificate")
    stage.start()
    eventually(lambda: "holds no certificate" in stage.condition("Ready").get("message", ""))


def test_an_exception_from_the_hub_settings_does_not_stop_reports(stage: Stage) -> None:
    """The store says that its hub settings fail, whatever error comes, and later ones apply."""
    stage.connect_fault = TypeError("secret")  # type: ignore[assignment]
    stage.start()
    eventually(lambda: stage.condition("Ready").get("reason") == "InvalidConfiguration")
    assert stage.condition("Ready")["message"].count("the plugin's log says why: TypeError") == 1
    stage.connect_fault = None
    stage.configure(generation=2)
    eventually(lambda: stage.condition("Ready").get("reason") == "Serving")


def test_a_spec_change_applies_without_a_restart(stage: Stage) -> None:
    """Limits at once; connections only when the hub's part changed; the old ones are closed."""
    serving(stage)
    assert stage.limits is not None
    assert stage.limits.concurrency == 4
    stage.configure(generation=2, download={"concurrency": 2, "bytesPerSecond": 1000})
    eventually(lambda: stage.status().get("observedGeneration") == 2)
    assert (stage.limits.concurrency, stage.limits.bytes_per_second) == (2, 1000)
    assert stage.metric('gpustack_model_manager_watermark_ratio{watermark="high"}') == 0.75
    assert len(stage.bundles) == 1
    stage.configure(generation=3, hub={"huggingFaceEndpoint": "https://other.example"})
    eventually(lambda: stage.status().get("observedGeneration") == 3)
    assert (len(stage.bundles), stage.hub.closed) == (2, 1)


def test_running_downloads_are_served_live(stage: Stage) -> None:
    """An empty list, then the numbers of the running one; only GET."""
    digest = stage.artifact(files={"weights": b"x" * 1000})
    stage.hub.gate.clear()
    serving(stage)
    assert stage.https("/model/downloads") == (200, b'{"downloads":[]}')
    eventually(lambda: stage.publish(digest)[0] == "ABORTED")
    expected = (
        f'{{"downloads":[{{"digest":"{digest}","downloadedBytes":500,'
        f'"sizeBytes":1000,"source":"Hub"}}]}}'
    )
    eventually(lambda: stage.https("/model/downloads")[1].decode() == expected)
    assert stage.https("/model/downloads", "POST")[0] == 405
    assert stage.https("/nowhere")[0] == 404
    digests = [manifest_of({"weights": b"x" * 1000}).digest]
    assert digests == [digest]


def test_conflicts_without_end_are_left_for_the_next_round(stage: Stage) -> None:
    """Three tries a round, then another round; nothing spins and nothing is lost."""
    serving(stage)
    digest = stage.artifact()
    update, tries = stage.kube.update, []

    def conflict(*args: object, **named: object) -> object:
        tries.append(1)
        if len(tries) < 5:
            raise Conflict("moved on", code=409)
        return update(*args, **named)  # type: ignore[arg-type]

    stage.kube.update = conflict  # type: ignore[assignment]
    stage.mounted(digest)
    eventually(lambda: stage.model(digest).get("referenced"))
    assert len(tries) >= 5


def test_many_changes_at_once_are_few_reports(stage: Stage) -> None:
    """A hundred mounts cause a few status writes, and the last one is up to date."""
    digest = stage.artifact()
    serving(stage)
    stage.mounted(digest)
    stage.unpublish()
    for number in range(50):
        stage.mounted(digest, f"u{number}")
        stage.unpublish(f"u{number}")
    stage.mounted(digest, "last")
    assert writes(stage) <= BURST + 2
    stage.clock.advance(1)
    eventually(lambda: stage.model(digest).get("referenced"), "the reference of the last")


def test_uses_within_a_minute_are_one_record(stage: Stage) -> None:
    """Each use is kept in memory; only the first of each minute is written."""
    digest = stage.artifact()
    serving(stage)
    stage.clock.advance(USED_STEP_SECONDS - stage.clock.now() % USED_STEP_SECONDS)
    stage.mounted(digest)
    assert stage.plugin is not None
    attempts = stage.plugin._attempts
    eventually(lambda: not attempts.running(), "the end of the attempt, which records a use too")
    record = stage.cache / "ledger" / "digests" / f"{digest.removeprefix('sha256:')}.json"
    first = json.loads(record.read_text())["lastUsedTime"]
    stage.clock.advance(USED_STEP_SECONDS / 2)
    assert stage.publish(digest, "u2") == ("OK", "")
    assert json.loads(record.read_text())["lastUsedTime"] == first
    assert stage.plugin is not None
    assert stage.plugin._cache.digest_records.get(digest).used_at == stage.clock.now()
    stage.clock.advance(USED_STEP_SECONDS / 2)
    assert stage.unpublish("u2") == ("OK", "")
    assert json.loads(record.read_text())["lastUsedTime"] > first
