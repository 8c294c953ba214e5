"""After random changes of Settings, nodes, Events, the public API and doctor agree on them."""

import random
import re
from contextlib import suppress

import pytest

from gpustack_delivery.api_types.node_store import NodeStoreSpec
from gpustack_delivery.api_types.resources import EVENTS, SECRETS, VALIDATING_WEBHOOKS, Json
from gpustack_delivery.cli.doctor.installation import LABEL, Installation
from gpustack_delivery.cli.doctor.objects import ClusterObjects
from gpustack_delivery.cli.doctor.settings import check_settings
from gpustack_delivery.decisions import settings
from gpustack_delivery.decisions.node.configuration import check, settings_of
from gpustack_delivery.worker.controllers.node_stores import NodeStores
from gpustack_delivery.worker.public_api.settings_store import Edit, SettingsStore
from gpustack_delivery.worker.public_api.statuses import StatusError
from tests.unit.fakes import secret_data
from tests.unit.worker.controllers.node_store_harness import cluster, spec
from tests.unit.worker.harness import NAMESPACE, ControllerHarness, add_node

HIGH = settings.HIGH_WATERMARK.name
LOW = settings.LOW_WATERMARK.name
BAD = "http://me:canary@example"
VALUES = {
    HIGH: ["60", "80", "95"],
    LOW: ["50", "70", "80", "90"],
    settings.DOWNLOAD_CONCURRENCY.name: ["3", "8"],
    settings.HTTPS_PROXY.name: ["", "http://proxy.example"],
    settings.HUGGING_FACE_ENDPOINT.name: ["https://mirror.example"],
    settings.TRUST_EXPECTED_DIGEST.name: ["true", "false"],
}
SEEDS = [
    {},
    {settings.HIGH_WATERMARK.seed_variable: "55", settings.LOW_WATERMARK.seed_variable: "40"},
    {settings.HTTPS_PROXY.seed_variable: "http://seed.example"},
    {settings.TRUST_EXPECTED_DIGEST.seed_variable: "true"},
]
RELEASE = "delivery"


class History:
    """A cluster whose administrator changes the Settings at random."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)  # noqa: S311 - repeatable on purpose
        self.kube = cluster()
        self.nodes = 0
        self.seeds: dict[str, str] = {}
        self.before: dict[str, str] = {}
        labels = dict([LABEL]) | {"app.kubernetes.io/instance": RELEASE}
        self.kube.put(VALIDATING_WEBHOOKS, {"metadata": {"name": RELEASE, "labels": labels}})

    @property
    def api(self) -> SettingsStore:
        return SettingsStore(self.kube, NAMESPACE, self.seeds, RELEASE)

    @property
    def secret(self) -> Json | None:
        return self.kube.find(SECRETS, settings.SECRET_NAME, NAMESPACE)

    def new_worker(self) -> ControllerHarness:
        if self.random.random() < 0.4:
            self.seeds = self.random.choice(SEEDS)
            self.before = {}
        run = ControllerHarness(self.kube, seeds=self.seeds, copy_in=RELEASE)
        run.controllers.append(NodeStores(run.context))
        return run

    def change(self) -> None:
        names = self.random.choices([*VALUES, HIGH, LOW], k=2)
        edits = {name: self.random.choice([*VALUES[name], BAD, None]) for name in names}
        way = self.random.choice(["secret", "secret", "secret", "api", "delete"])
        if way == "api":
            with suppress(StatusError):
                self.api.edit(Edit(*edits.popitem()), self.kube)
        elif way == "delete" and self.secret:
            self.kube.remove(SECRETS, settings.SECRET_NAME, NAMESPACE)
        else:
            values = settings.read_secret(self.secret) | edits
            data = secret_data({name: text for name, text in values.items() if text is not None})
            metadata = {"name": settings.SECRET_NAME, "namespace": NAMESPACE}
            self.kube.put(SECRETS, {"metadata": metadata, "type": "Opaque", "data": data})

    def doctor(self) -> list[str]:
        env = [{"name": name, "value": value} for name, value in self.seeds.items()]
        template = {"metadata": {"labels": {}}, "spec": {"containers": [{"env": env}]}}
        worker = {"metadata": {"namespace": NAMESPACE}, "spec": {"template": template}}
        installation = Installation(self.kube)
        installation.objects = self.kube.all(VALIDATING_WEBHOOKS)
        installation.home = RELEASE, NAMESPACE
        return list(map(str, check_settings(installation, ClusterObjects(self.kube), worker)))

    def values_of_a_new_node(self, run: ControllerHarness) -> dict[str, str]:
        self.nodes += 1
        name = f"node-{self.nodes}"
        add_node(self.kube, name)
        run.until(lambda: spec(self.kube, name))
        assert spec(self.kube, name) == spec(self.kube)
        given = NodeStoreSpec.from_wire(spec(self.kube, name))
        assert check(given) == ()
        return settings_of(given)

    def judge(self, run: ControllerHarness) -> None:
        values = self.values_of_a_new_node(run)
        stored = settings.read_secret(self.secret)
        shown = self.api.objects(self.api.read())
        assert values == {name: shown[name]["status"]["value"] for name in values}
        findings = self.doctor()
        events = " ".join(one["message"] for one in self.kube.all(EVENTS))
        assert "canary" not in f"{findings} {events} {self.kube.all(VALIDATING_WEBHOOKS)}"
        assert "copy lacks" not in str(findings)
        described = {}
        for finding in findings:
            claims = dict(re.findall(r'([\w-]+)="(.*?)"', finding))
            if claims:
                assert finding in events
                described |= claims
        assert described.items() <= values.items()
        assert not self.before or described.items() <= self.before.items()
        assert (HIGH in described) == (LOW in described)
        for name, text in stored.items():
            assert values[name] == text or name in described
            assert values[name] == text or text == BAD or name in {HIGH, LOW}
        self.before = values


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_a_new_node_gets_the_settings_that_events_api_and_doctor_report(seed: int) -> None:
    """After random edits, each Setting applies, or is reported as keeping its previous value."""
    history = History(seed)
    for _ in range(4):
        history.change()  # while no worker runs
        with history.new_worker() as run:
            history.judge(run)
            for _ in range(4):
                history.change()
                history.judge(run)
