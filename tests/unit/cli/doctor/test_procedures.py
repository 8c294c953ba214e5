"""After each procedure of the manual, `doctor --strict` passes, and no alert has fired.

A procedure has the manual's steps and no other. The alerts are the chart's rules, which promtool
evaluates on what the worker and the plugins have exported each minute.
"""

import os
import shutil
import subprocess
import sys
from base64 import b64decode
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from conformance import embedded
from emulator.hubs import Stall, Status
from emulator.node import NodeOptions
from gpustack_delivery.__main__ import main
from gpustack_delivery.cli import doctor
from gpustack_delivery.store.ledger.references import DELETED
from gpustack_delivery.worker.certificates import generate_identity
from tests.chart.test_monitoring import ALERTS
from tests.signing import Key, policy
from tests.unit.cli.doctor.test_cluster import arguments, pod, set_daemon_set_status
from tests.unit.cli.fleet.harness import KUBECTL, model
from tests.unit.cli.team import add_pod, add_prefetch
from tests.unit.fakes import secret_data
from tests.unit.installed.installation import API, FILES, NAMESPACE, Installation, installed
from tests.unit.installed.test_certificate import SERVICES, both_ports_work
from tests.unit.installed.test_digest_access import create
from tests.unit.worker.replica import tls_secret_data

pytestmark = pytest.mark.needs("promtool")
MIB = 1 << 20
V1, V2 = ({"model.safetensors": bytes([version]) * 5 * MIB} for version in (1, 2))


class Site:
    """A healthy cluster, where the Pod `serving` mounts the private model v1 on node-a.

    That node's disk holds one version of the model.
    """

    def __init__(self, env: Installation, capsys: pytest.CaptureFixture[str], folder: Path) -> None:
        self.env, self.capsys, self.folder = env, capsys, folder
        self.client = env.cluster.client
        self.flag = f"--kubeconfig={env.cluster.kubeconfig()}"
        self.node = env.cluster.add_node("node-a", options=NodeOptions(disk_bytes=10 * MIB))
        env.embedded._disk_check_seconds = 60
        self.plugin = env.embedded.start_plugin(self.node)
        self.scrapes: list[dict[str, float]] = []
        for number in range(2):
            self.client.create(pod(f"worker-{number}", "worker", "node-a"))
        set_daemon_set_status(env.cluster, pods=1)
        env.hub.add_token("hf_first", "ann")
        create(env, "Secret", "hub", "team-a", data=secret_data({"token": "hf_first"}))
        for name, files in {"v1": V1, "v2": V2}.items():
            env.hub.add_repository(f"acme/{name}", files, private=True, readers=["ann"])
        self.digest = self.artifact("v1")
        env.files(self.serve("serving", "v1"))
        self.wait(1)

    def artifact(self, name: str) -> str:
        source = {"repository": f"acme/{name}", "secretRef": {"name": "hub"}}
        create(self.env, "ModelArtifact", name, "team-a", spec={"source": {"huggingFace": source}})
        return self.env.resolved(name, "team-a")

    def serve(self, name: str, artifact: str) -> dict:
        login = {"name": "hub"}
        return add_pod(self.env, name, {"artifactName": artifact}, nodePublishSecretRef=login)

    def end(self, name: str) -> None:
        self.client.delete("v1", "Pod", name, namespace="team-a")
        self.env.until(lambda: name not in self.phases(), "the Pod has ended")

    def phases(self) -> dict[str, str]:
        pods = self.client.list("v1", "Pod", namespace="team-a")
        return {one["metadata"]["name"]: one["status"]["phase"] for one in pods}

    def refusal(self) -> str:
        artifact = self.client.get(API, "ModelArtifact", "v1", namespace="team-a")
        return str(artifact["status"]["conditions"][0]["message"])

    def store_token(self, token: str, **more: str) -> None:
        data = secret_data({"token": token, **more})
        self.client.patch("v1", "Secret", "hub", {"data": data}, namespace="team-a")

    def restart_the_plugin(self, meanwhile: Callable[[], object] = lambda: None) -> None:
        self.plugin.stop()
        self.plugin = None
        meanwhile()
        self.plugin = self.env.embedded.start_plugin(self.node)

    def upgrade(self, **values: dict) -> None:
        """Do what `helm upgrade` does with these values, and replace the worker."""
        chart = self.env.embedded
        before = chart._objects
        chart._values |= {key: chart._values.get(key, {}) | more for key, more in values.items()}
        chart.install()
        kept = {(one["kind"], one["metadata"]["name"]) for one in chart._objects}
        for one in before:
            name, namespace = one["metadata"]["name"], one["metadata"].get("namespace", "")
            if (one["kind"], name) not in kept:
                self.client.delete(one["apiVersion"], one["kind"], name, namespace=namespace)
        chart.stop_worker()
        chart.start_worker()

    def assert_nothing_to_do(self, after_minutes: int) -> None:
        self.wait(after_minutes)
        status, said = self.doctor("--strict")
        assert status == 0, said

    def doctor(self, *flags: str) -> tuple[int, str]:
        self.capsys.readouterr()
        status = doctor.run(arguments(self.flag, *flags), self.env.clock)
        return status, " ".join(self.capsys.readouterr().out.split())

    def wait(self, minutes: int) -> None:
        """Let time pass, and scrape the metrics once a minute."""
        for _ in range(minutes):
            self.env.clock.advance(60)
            self.env.cluster.settle()
            assert self.env.embedded._worker
            exported = {'pod="worker"': self.env.embedded._worker._metrics.render()}
            if self.plugin:
                exported['node="node-a"'] = self.plugin._plugin._metrics.text()
            scrape = {}
            for target, text in exported.items():
                for family in text_string_to_metric_families(text.decode()):
                    for one in family.samples:
                        labels = "".join(f',{key}="{value}"' for key, value in one.labels.items())
                        scrape[f"{one.name}{{{target}{labels}}}"] = one.value
            self.scrapes.append(scrape)

    def assert_alerts(self, *names: str, last_minutes: int = 1000) -> None:
        """Check which alerts have fired in the last minutes, or are about to fire now."""
        values = {
            name: " ".join(f"{one[name]:f}" if name in one else "stale" for one in self.scrapes)
            for name in set().union(*self.scrapes)
        }
        fired = f'last_over_time(ALERTS{{alertstate="firing"}}[{last_minutes}m])'
        check = {
            "expr": f"group by (alertname) ({fired} or ALERTS)",
            "eval_time": f"{len(self.scrapes) - 1}m",
            "exp_samples": [{"labels": f'{{alertname="{one}"}}', "value": 1} for one in names],
        }
        series = [{"series": name, "values": text} for name, text in values.items()]
        test = {"interval": "1m", "input_series": series, "promql_expr_test": [check]}
        file = self.folder / "test.yaml"
        file.write_text(yaml.safe_dump({"rule_files": [str(ALERTS)], "tests": [test]}))
        command = ["promtool", "test", "rules", str(file)]
        done = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603
        assert done.returncode == 0, done.stdout + done.stderr


@pytest.fixture
def site(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> Iterator[Site]:
    with installed(kubernetes="1.33") as env:
        yield Site(env, capsys, tmp_path)


def upgrade_or_roll_back_or_restore_etcd(site: Site) -> None:
    site.env.embedded.stop_worker()
    site.env.embedded.start_worker()
    site.restart_the_plugin()


def change_the_pool(site: Site) -> None:
    site.node.cache_root = site.node.cache_root.with_name("nvme")
    site.restart_the_plugin(site.node.cache_root.mkdir)


def change_the_pool_and_roll_back(site: Site) -> None:
    first = site.node.cache_root
    change_the_pool(site)
    site.wait(3)
    site.node.cache_root = first
    site.restart_the_plugin()


def move_the_cache(site: Site) -> None:
    site.end("serving")
    old, site.node.cache_root = site.node.cache_root, site.node.cache_root.with_name("new")
    site.restart_the_plugin(lambda: shutil.copytree(old, site.node.cache_root, symlinks=True))


def roll_out_on_a_disk_for_one_version(site: Site) -> None:
    site.artifact("v2")
    site.end("serving")
    site.serve("next", "v2")
    for _ in range(4):
        site.assert_nothing_to_do(3)
    site.wait(1)
    assert site.phases() == {"next": "Running"}


def remove_a_model(site: Site) -> None:
    site.end("serving")
    assert main(["gc", f"--cache-root={site.node.cache_root}", f"--remove={site.digest}"]) == 0


def change_and_end_a_setting(site: Site) -> None:
    for value in ("16", "64"):  # the seed ends it
        site.env.set_settings({"model-store-download-concurrency": value})
        site.env.cluster.settle()


def switch_to_a_mirror(site: Site) -> None:
    mirror = site.env.cluster.add_hub()
    mirror.add_token("hf_first", "ann")
    mirror.add_repository("acme/v1", V1, private=True, readers=["ann"])
    site.env.set_settings({"model-artifact-huggingface-endpoint": mirror.url})


def rotate_a_token(site: Site) -> None:
    site.env.hub.add_token("hf_second", "ann")
    site.store_token("hf_second")
    site.env.hub.remove_token("hf_first")


def prefetch_and_release(site: Site) -> None:
    site.env.artifact("tiny", "team-a")
    site.env.resolved("tiny", "team-a")
    add_prefetch(site.env, "warm", "tiny", "node-a")
    site.wait(2)
    site.client.delete(API, "ModelPrefetch", "warm", namespace="team-a")


def restore_an_artifact_from_a_backup(site: Site) -> None:
    site.client.delete(API, "ModelArtifact", "v1", namespace="team-a")
    site.artifact("v1")


def import_a_model(site: Site) -> None:
    site.env.hub.add_repository("acme/far", FILES)
    medium = str(site.folder / "disk")
    assert main(["pull", "acme/far", medium, "--medium", f"--endpoint={site.env.hub.url}"]) == 0
    assert main(["import", f"--cache-root={site.node.cache_root}", medium]) == 0


def add_and_remove_a_node(site: Site) -> None:
    node = site.env.cluster.add_node("node-b")
    plugin = site.env.embedded.start_plugin(node)
    site.wait(1)
    plugin.stop()
    node.remove()


def rotate_a_signing_key(site: Site) -> None:
    old, new = Key("old"), Key("new")

    def trust(*keys: Key, comment: str = "") -> None:
        text = policy(*(key.signer for key in keys), namespaces=["team-b"]) + comment
        site.env.set_settings({"model-artifact-signature-policy": text})
        site.assert_nothing_to_do(1)

    trust(old)
    hub = site.env.hub
    repository = hub.add_repository("acme/signed", FILES | {"model.sig": old.sign(FILES)})
    site.env.artifact("signed", "team-b", "acme/signed")
    site.env.resolved("signed", "team-b")
    site.env.mounted("signed", "signed", "team-b")
    trust(old, new)
    repository.commit(FILES | {"model.sig": new.sign(FILES)})
    trust(old, new, comment="\n# look again")
    trust(new)


def supply_and_renew_a_certificate(site: Site) -> None:
    mounted = site.folder / "certificate"
    mounted.mkdir()

    def issue() -> None:
        data = tls_secret_data(generate_identity([f"{one}.{NAMESPACE}.svc" for one in SERVICES]))
        metadata = {"name": "own", "namespace": NAMESPACE}
        secret = {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data}
        site.env.cluster.apply([secret])
        for name, content in data.items():  # as kubelet does
            (mounted / name).write_bytes(b64decode(content))

    issue()
    options = partial(embedded.WorkerOptions, certificate_directory=mounted)
    with patch.object(embedded, "WorkerOptions", options):
        site.upgrade(worker={"certificateSecret": "own"})
    site.assert_nothing_to_do(1)
    issue()
    for _ in range(3):
        site.wait(1)
        assert both_ports_work(site.env)


def upload_a_model(site: Site) -> None:
    files = model(site.folder / "mine", 1, size_bytes=9000)
    (site.folder / "node-a").symlink_to(site.node.cache_root)
    kubectl = site.folder / "kubectl"
    kubectl.write_text(KUBECTL.format(folder=site.folder, python=sys.executable))
    kubectl.chmod(0o755)
    path = f"{site.folder}:{os.environ['PATH']}"
    site.capsys.readouterr()
    with patch.dict(os.environ, PATH=path, KUBECONFIG=str(site.env.cluster.kubeconfig())):
        assert main(["upload", str(site.folder / "mine"), "-n=team-a"]) == 0
    site.client.create(yaml.safe_load(site.capsys.readouterr().out))
    site.assert_nothing_to_do(1)
    assert site.env.mounted("mine", "mine", "team-a") == files


def check_the_filesystem(site: Site) -> None:
    site.client.patch("v1", "Node", "node-a", {"spec": {"unschedulable": True}})
    site.end("serving")
    site.node.stop_kubelet()

    def fsck() -> None:
        site.wait(5)
        site.node.start_kubelet()

    site.restart_the_plugin(fsck)
    site.client.patch("v1", "Node", "node-a", {"spec": {"unschedulable": False}})


def remove_and_reinstall_the_plugins(site: Site) -> None:
    site.end("serving")
    site.client.delete(API, "ModelArtifact", "v1", namespace="team-a")

    def remove() -> None:
        site.upgrade(modelManager={"enabled": False})
        site.wait(2)
        assert site.client.list(API, "NodeModelStore") == []
        site.upgrade(modelManager={"enabled": True})
        set_daemon_set_status(site.env.cluster, pods=1)

    site.restart_the_plugin(remove)


@pytest.mark.parametrize(
    "procedure",
    [
        upgrade_or_roll_back_or_restore_etcd,
        change_the_pool,
        change_the_pool_and_roll_back,
        move_the_cache,
        roll_out_on_a_disk_for_one_version,
        remove_a_model,
        change_and_end_a_setting,
        switch_to_a_mirror,
        rotate_a_token,
        prefetch_and_release,
        restore_an_artifact_from_a_backup,
        import_a_model,
        add_and_remove_a_node,
        rotate_a_signing_key,
        supply_and_renew_a_certificate,
        upload_a_model,
        check_the_filesystem,
        remove_and_reinstall_the_plugins,
    ],
)
def test_a_procedure_leaves_nothing_to_do(site: Site, procedure: Callable[[Site], None]) -> None:
    procedure(site)
    for minutes in (1, 5):  # a plugin inspects its mounts, and counts a Pod as stalled, within five
        site.assert_nothing_to_do(minutes)
    site.assert_alerts()


def test_models_shows_what_pods_read_from_an_earlier_pools_folder(site: Site) -> None:
    change_the_pool(site)
    site.wait(1)
    assert main(["models", site.flag, "-A", "--by=node"]) == 0
    shown = site.capsys.readouterr()
    assert " MountedOnly " in shown.out
    assert "Pods on node-a mount models that are not in the node's cache" in shown.err


def test_deleting_the_earlier_folder_too_soon_is_a_problem(site: Site) -> None:
    old = site.node.cache_root
    change_the_pool(site)
    shutil.rmtree(old)
    mounts = site.node.mounts._mounts  # the kernel marks them like this
    mounts[:] = [replace(one, root=one.root + DELETED) for one in mounts]
    site.wait(6)
    status, said = site.doctor()
    assert (status, "cannot rely on the model (team-a/serving" in said) == (1, True), said


def test_a_withdrawn_token_is_told_first_and_once_until_it_is_replaced(site: Site) -> None:
    site.env.hub.remove_token("hf_first")
    site.wait(9)
    site.serve("replacement", "v1")
    site.wait(1)
    status, said = site.doctor()
    assert status == 1
    assert said.startswith("PROBLEM Pods: ")
    assert "1 Pod would not survive an eviction" in said
    assert said.count(site.refusal()) == 1, said
    assert all("gpustack-delivery models" in one for one in said.split("PROBLEM")[1:])
    site.end("replacement")
    site.wait(6)
    site.assert_alerts("GpustackPodsCannotRestart")
    site.env.hub.add_token("hf_second", "ann")
    site.store_token("hf_second")
    site.wait(4)
    assert site.doctor("--strict")[0] == 0
    site.assert_alerts(last_minutes=1)


def test_an_expiry_is_a_problem_the_moment_that_it_passes(site: Site) -> None:
    site.store_token("hf_first", expiry=str(int(site.env.clock.now()) + 120))
    site.wait(1)
    assert site.doctor()[0] == 0
    site.wait(1)
    status, said = site.doctor()
    assert (status, "the credential in the Secret hub has expired" in said) == (1, True), said


def test_a_full_cache_is_told_for_as_long_as_a_pod_waits(site: Site) -> None:
    site.artifact("v2")
    site.serve("next", "v2")
    site.wait(17)
    assert site.doctor()[0] == 1
    site.assert_alerts("GpustackCacheFull", "GpustackPodsWait")
    site.end("next")
    site.assert_nothing_to_do(7)
    site.assert_alerts(last_minutes=1)


def test_a_stalled_pod_does_not_revive_another_models_failure(site: Site) -> None:
    env = site.env
    env.artifact("tiny", "team-a")
    env.resolved("tiny", "team-a")
    env.hub.faults.add(Status(403), at="resolve", path="*config.json")
    # Bytes of the other file that a later attempt gains would count as progress.
    env.hub.faults.add(Stall(offset=0), path="model.safetensors")
    add_pod(env, "refused", {"artifactName": "tiny"})
    site.wait(8)
    site.assert_alerts("GpustackDeliveryFails", "GpustackPodsWait")
    site.end("refused")
    env.hub.faults.clear()
    site.artifact("v2")
    site.serve("next", "v2")
    site.wait(7)
    site.assert_alerts("GpustackCacheFull", "GpustackPodsWait", last_minutes=1)
