"""The suite waits for a worker to start and to reload Settings, and reports refused requests."""

import json
import math
import ssl
from pathlib import Path
from types import SimpleNamespace
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest

from emulator.clock import ManualClock
from emulator.cluster import Cluster
from emulator.errors import failure
from spec_tests import contract
from spec_tests.history import History
from spec_tests.targets.manifest import ImplementationManifest
from spec_tests.targets.readiness import Readiness
from spec_tests.targets.refusals import Refusals
from spec_tests.targets.slow_settings import SlowSettings
from tests.suite.test_suite import run, suite
from tests.suite.test_verdicts import HEAD

__all__ = ["suite"]

INTERVAL = "model-artifact-revalidate-interval"
ARTIFACT = {"apiVersion": contract.API, "kind": "ModelArtifact"}


class StartingWorker:
    """A fake API client for a slow worker, which first denies writes and reconciles even later."""

    def __init__(self, admits_after, acts_after):
        self.seconds = 0
        self.exists = False
        self._admits_after = admits_after
        self._acts_after = acts_after

    def pass_a_second(self):
        self.seconds += 1

    def create(self, _):
        if self.seconds < self._admits_after:
            raise failure(403, "Forbidden", "the cache is not started", {})
        self.exists = True
        return {"metadata": {"resourceVersion": "1"}}

    def get(self, *_, **__):
        if not self.exists:
            raise failure(404, "NotFound", "not found", {})
        version = "2" if self.seconds >= self._acts_after else "1"
        return {"metadata": {"resourceVersion": version}}

    def delete(self, *_, **__):
        self.get()
        self.exists = False


@pytest.mark.parametrize(("admits_after", "acts_after"), [(0, 3), (2, 5)])
def test_a_worker_is_awaited_until_it_acts(admits_after, acts_after):
    worker = StartingWorker(admits_after, acts_after)
    Readiness(60).wait(worker, worker.pass_a_second)
    assert worker.seconds == acts_after
    assert not worker.exists


def test_a_worker_that_never_acts_is_awaited_once():
    worker = StartingWorker(0, math.inf)
    readiness = Readiness(60)
    for _ in range(2):
        readiness.wait(worker, worker.pass_a_second)
    assert worker.seconds == 60


@pytest.fixture
def cluster():
    """Give an empty cluster."""
    with Cluster() as cluster:
        yield cluster


@pytest.mark.parametrize(
    ("real_seconds", "said", "name", "value", "waited"),
    [
        (math.inf, {}, INTERVAL, "5m", 60),
        (math.inf, {"settings_seconds": 30}, INTERVAL, "5m", 30),
        (math.inf, {}, INTERVAL, "24h", 0),  # The environment has seeded this value.
        (math.inf, {}, "model-store-high-watermark", "90", 0),  # A test waits itself.
        (10, {}, INTERVAL, "5m", 60),
        (10, {"settings_seconds": 30}, INTERVAL, "5m", 30),
        (10, {"settings_seconds": 0}, INTERVAL, "5m", 0),
    ],
)
def test_a_setting_is_awaited_before_the_next_artifact(
    cluster, real_seconds, said, name, value, waited
):
    """After a Setting changes, the suite waits once for the worker to reload it.

    Without settings-seconds, which older manifests lack, it allows the contract's minute.
    """
    clock = ManualClock()
    backend = SimpleNamespace(cluster=cluster, clock=clock, max_advance_seconds=real_seconds)
    backend.advance = clock.advance
    seeds = {"GPUSTACK_MODEL_ARTIFACT_REVALIDATE_INTERVAL": "24h"}
    manifest = ImplementationManifest("a", "1", Path(), {}, environment=seeds, **said)
    slow = SlowSettings(manifest, backend)
    began = clock.monotonic()
    slow.before_change(name, value)
    slow.before_create({"apiVersion": "v1", "kind": "Namespace"})
    assert clock.monotonic() == began
    slow.before_create(ARTIFACT)
    slow.before_create(ARTIFACT)
    assert clock.monotonic() - began == waited


def token_of(cluster, user):
    """Return a new token of a user."""
    return json.loads(cluster.kubeconfig(user).read_text())["users"][0]["user"]["token"]


def send(cluster, token, path, body=None):
    """Send a GET, or a POST if there is a body, to the API server, and ignore HTTP errors."""
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    request = Request(cluster.url + path, body and json.dumps(body).encode(), headers)  # noqa: S310 - loopback
    trust = ssl.create_default_context(cadata=cluster.ca_pem)
    try:
        urlopen(request, context=trust).close()  # noqa: S310 - likewise
    except HTTPError as error:
        error.close()


def test_a_program_without_a_user_agent_is_not_taken_for_the_suite(cluster):
    history = History(cluster)
    token = token_of(cluster, "admin")
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    url = f"{cluster.url}/api/v1/namespaces/default/configmaps"
    request = Request(url, b'{"metadata": {"name": "a"}}', headers | {"User-Agent": ""})  # noqa: S310 - loopback
    urlopen(request, context=ssl.create_default_context(cadata=cluster.ca_pem)).close()  # noqa: S310 - likewise
    (write,) = (one for one in history.writes() if one.metadata["name"] == "a")
    assert not write.by_the_suite


def test_refused_requests_and_missing_kinds_are_reported(cluster):
    """A missing object, a conflict and the test's own requests do not count as refusals."""
    admin = token_of(cluster, "admin")
    stranger = token_of(cluster, "stranger")
    log = SimpleNamespace(text=r'"no matches for kind \"Widget\" in version \"a.io/v1\""')
    refusals = Refusals()
    with refusals.watching(cluster, log, {admin, stranger}):
        send(cluster, token_of(cluster, "the-test"), "/api/v1/nodes")
        send(cluster, admin, "/api/v1/namespaces/absent")
        send(cluster, admin, "/api/v1/namespaces", {"metadata": {"name": "default"}})
        send(cluster, admin, "/api/v1/namespaces", {"metadata": {"name": "Invalid"}})
        send(cluster, stranger, "/api/v1/pods")
        send(cluster, admin, "/apis/admissionregistration.k8s.io/v1/mutatingadmissionpolicies")
    assert [sentence.partition(":")[0] for sentence in refusals.requests] == [
        "the API server refused POST /api/v1/namespaces with 422",
        "the API server refused GET /api/v1/pods with 403",
    ]
    assert [sentence.partition(",")[0] for sentence in refusals.kinds] == [
        "the API server has no mutatingadmissionpolicies of admissionregistration.k8s.io/v1",
        "the API server has no Widget of a.io/v1",
    ]
    assert refusals.summary().endswith("; and 1 more of these")


@pytest.mark.parametrize("body", ["assert 1 == 2", "with judging('XX-TWO-01'): assert 1 == 2"])
def test_a_failure_begins_with_the_requests_that_the_api_server_refused(suite, body):
    suite.makepyfile(
        "from types import SimpleNamespace\nfrom spec_tests.stash import REFUSALS\n"
        f"{HEAD}def test_all(request):\n"
        "    request.node.stash[REFUSALS] = SimpleNamespace(summary=lambda: 'the cause')\n"
        f"    {body}\n"
    )
    assert run(suite, "--spec-report=out").ret == pytest.ExitCode.TESTS_FAILED
    rule = json.loads((suite.path / "out/report.json").read_text())["rules"][2]
    assert rule["verdict"] == "failed"
    assert rule["tests"][0]["reason"].startswith("the cause; then: ")


def test_refusals_that_the_test_provoked_are_not_given_as_the_cause(suite):
    suite.makepyfile(
        "from types import SimpleNamespace\nfrom spec_tests.stash import REFUSALS\n"
        f"from spec_tests.judging import provoke_refusals\n{HEAD}def test_all(request):\n"
        "    request.node.stash[REFUSALS] = SimpleNamespace(summary=lambda: 'a refusal')\n"
        "    provoke_refusals()\n    assert False, 'it mounted'\n"
    )
    run(suite, "--spec-report=out")
    rule = json.loads((suite.path / "out/report.json").read_text())["rules"][0]
    assert rule["tests"][0]["reason"] == "it mounted"


def test_an_expected_failure_keeps_its_cause_and_fails_the_tests_other_rules(suite):
    suite.makepyfile(
        "from types import SimpleNamespace\nfrom spec_tests.stash import REFUSALS\n"
        f"{HEAD}def test_all(request):\n"
        "    request.node.stash[REFUSALS] = SimpleNamespace(summary=lambda: 'the cause')\n"
        "    assert 1 == 2\n"
    )
    suite.makefile(".toml", known='XX-ONE-01 = {reason = "why", tests = ["test_all"]}')
    ended = run(suite, "--spec-report=out", "--expected-failures=known.toml")
    assert ended.ret == pytest.ExitCode.TESTS_FAILED
    listed, _, other = json.loads((suite.path / "out/report.json").read_text())["rules"][:3]
    assert listed["verdict"] == "expected-failure"
    assert other["verdict"] == "failed"
    assert other["tests"][0]["outcome"] == "failed"
    for rule in (listed, other):
        assert rule["tests"][0]["reason"].startswith("the cause; then: ")
