"""Tests that the disruptive remedies of `doctor` and of events work when they are followed.

These remedies delete or restart something, or select other files. Most tests take the hub down
first, so a remedy that lost the node's copy of the model would fail.
"""

import errno
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from conformance.embedded import PLUGIN_ACCOUNT
from emulator.contracts import Json
from emulator.hubs import Flip, Status
from gpustack_delivery.__main__ import main
from gpustack_delivery.api_types.grant import GrantSpec
from gpustack_delivery.causes import REPLACE_DAMAGED
from gpustack_delivery.errors import HostError
from gpustack_delivery.store.layout import CacheRoot
from tests.chart.charts import ours
from tests.unit.cli.doctor.test_cluster import run_doctor
from tests.unit.cli.team import add_pod, add_prefetch
from tests.unit.fakes import secret_data
from tests.unit.installed.installation import API, FILES, NAMESPACE, Installation, installed

pytestmark = pytest.mark.needs("kubectl")
TINY = {"artifactName": "tiny"}


class Operator:
    """Plays an administrator who reads doctor's advice and follows it.

    At the start, the Pod `serving` has mounted the model `tiny` on node-a.
    """

    def __init__(self, env: Installation, capsys: pytest.CaptureFixture[str]) -> None:
        self.env = env
        self.client = env.cluster.client
        self.capsys = capsys
        self.node = env.cluster.add_node("node-a")
        self.plugin = env.embedded.start_plugin(self.node)
        env.artifact("tiny", "team-a")
        self.digest = env.resolved("tiny", "team-a")
        self.serving = add_pod(env, "serving", TINY)
        env.files(self.serving)

    def told(self, check: str, words: str) -> str:
        """Wait until doctor has a finding with these words, and return it."""

        def lines() -> list[str]:
            self.capsys.readouterr()
            found = run_doctor(self.env.cluster, self.capsys)[check]
            return [line for line in found.splitlines() if words in line]

        self.env.until(lines, f"doctor says {words}", 60)
        return lines()[0]

    def follow(self, advice: str) -> None:
        """Run the kubectl commands in a finding. Deletions do not wait, as the clock is frozen."""
        commands = re.findall(r"kubectl [^;]+", advice)
        assert commands
        cluster = self.env.cluster
        variables = {"KUBECONFIG": str(cluster.kubeconfig()), "HOME": str(cluster.folder)}
        for command in map(shlex.split, commands):
            flags = ["--wait=false"] if "delete" in command else []
            subprocess.run([*command, *flags], env=os.environ | variables, check=True)  # noqa: S603

    def lose_the_hub(self) -> None:
        self.env.hub.faults.add(Status(503), at="any")

    def damage(self) -> None:
        tree = self.node.cache_root / "published" / self.digest.removeprefix("sha256:") / "tree"
        (tree / "model.safetensors").write_bytes(b"damage")

    def restart_the_plugin(self) -> None:
        self.plugin.stop()
        self.plugin = self.env.embedded.start_plugin(self.node)

    def until_gone(self, kind: str, name: str) -> None:
        def exists() -> bool:
            api_version = "v1" if kind == "Pod" else API
            found = self.client.list(api_version, kind)
            return any(one["metadata"]["name"] == name for one in found)

        self.env.until(lambda: not exists(), f"{name} is gone", 10)

    def new_pod_gets(self, attributes: Json = TINY) -> dict[str, bytes]:
        return self.env.files(add_pod(self.env, "new", attributes))

    def event(self, reason: str) -> str:
        def messages() -> list[str]:
            events = self.client.list("v1", "Event", namespace="team-a")
            return [one["message"] for one in events if one["reason"] == reason]

        self.env.until(messages, reason, 20)
        return messages()[0]


@pytest.fixture
def operator(capsys: pytest.CaptureFixture[str]) -> Iterator[Operator]:
    with installed() as env:
        yield Operator(env, capsys)


@pytest.mark.parametrize("repair", ["another Pod", "a prefetch", "an import"])
def test_a_damaged_pod_is_deleted_only_after_the_repair(
    operator: Operator, repair: str, tmp_path: Path
) -> None:
    """Doctor advises deleting a Pod with a damaged model only once its node has an intact copy.

    The artifact's status cannot tell whether a new download would work: it looks healthy either
    way.
    """
    env = operator.env
    cache = f"--cache-root={operator.node.cache_root}"
    assert main(["export", cache, str(tmp_path / "export")]) == 0
    if repair == "an import":
        operator.lose_the_hub()
    operator.damage()
    advice = operator.told("Pods", "team-a/serving")
    assert "kubectl" not in advice
    assert REPLACE_DAMAGED in advice
    assert REPLACE_DAMAGED in operator.event("ModelDamaged")
    assert REPLACE_DAMAGED in operator.told("nodes", "ModelsDamaged")
    if repair == "another Pod":
        add_pod(env, "another", TINY)
    elif repair == "a prefetch":
        add_prefetch(env, "warm", "tiny", "node-a")
    else:
        assert main(["import", cache, str(tmp_path / "export")]) == 0
    advice = operator.told("Pods", "kubectl delete")
    assert "no controller" in advice
    operator.lose_the_hub()
    operator.follow(advice)
    operator.until_gone("Pod", "serving")
    assert operator.new_pod_gets() == FILES


@pytest.mark.parametrize("obstacle", ["artifact", "plugin"])
def test_a_damaged_pod_stays_while_no_new_one_would_start(
    operator: Operator, obstacle: str
) -> None:
    operator.damage()
    operator.new_pod_gets()
    operator.told("Pods", "kubectl delete")
    if obstacle == "artifact":
        operator.client.delete(API, "ModelArtifact", "tiny", namespace="team-a")
        words = "a new one would be refused"
    else:
        operator.plugin.stop()
        words = "keep the Pods until that is mended"
    assert "kubectl" not in operator.told("Pods", words)


def test_replicas_are_not_deleted_together(operator: Operator) -> None:
    operator.env.files(add_pod(operator.env, "twin", TINY))
    operator.damage()
    operator.new_pod_gets()
    advice = operator.told("Pods", "2 Pods cannot rely")
    assert advice.endswith(": kubectl delete pod -n team-a serving")


def test_a_volume_with_a_stale_uid_is_replaced_without_downtime(operator: Operator) -> None:
    env = operator.env
    env.mounted("old", "tiny", "team-a")
    operator.client.delete(API, "ModelArtifact", "tiny", namespace="team-a")
    advice = operator.told("Pods", "team-a/old")
    assert "create the ModelArtifact" in advice
    assert "the same other attributes; keep the Pods until a new one has started" in advice
    operator.lose_the_hub()
    spec = {"source": {"huggingFace": {"repository": "acme/tiny"}}}
    artifact = {"kind": "ModelArtifact", "metadata": {"name": "tiny", "namespace": "team-a"}}
    assert "an expectedDigest and a ModelGrant" in advice
    operator.client.create(GrantSpec("team-a", operator.digest).to_object())
    spec["expectedDigest"] = operator.digest
    operator.client.create({"apiVersion": API, "spec": spec, **artifact})
    assert operator.new_pod_gets(TINY | {"manifestDigest": operator.digest}) == FILES


def test_restarting_repairs_a_plugin_that_missed_an_etcd_restore(operator: Operator) -> None:
    """An artifact that a restore of etcd brings back is mountable after the advised restart.

    Watchers get no event for it unless the restore raises etcd's revision.
    """
    env = operator.env
    store = operator.env.cluster.api.store
    stored = next(one for key, one in store._collections.items() if "modelartifacts" in str(key))
    backup = dict(stored.objects), list(stored.keys)
    operator.client.delete(API, "ModelArtifact", "tiny", namespace="team-a")
    operator.until_gone("ModelArtifact", "tiny")
    env.cluster.settle()
    with store.lock:
        stored.objects, stored.keys = backup
    operator.lose_the_hub()
    waiting = add_pod(env, "waiting", TINY)
    operator.follow(operator.told("Pods", "may be out of date"))
    for kind in ("DaemonSet", "Deployment"):
        (workload,) = operator.client.list("apps/v1", kind, namespace=NAMESPACE)
        assert "restartedAt" in str(workload["spec"]["template"]["metadata"])
    operator.restart_the_plugin()  # the emulator does not act on a rollout restart
    env.embedded.stop_worker()
    env.embedded.start_worker()
    assert env.files(waiting) == env.files(operator.serving) == FILES


def test_restarting_kubelet_leaves_running_pods_alone(operator: Operator) -> None:
    operator.lose_the_hub()
    operator.client.delete(API, "ModelArtifact", "tiny", namespace="team-a")
    operator.until_gone("ModelArtifact", "tiny")
    operator.node.restart_kubelet()
    operator.env.cluster.settle()
    assert operator.env.files(operator.serving) == FILES


def test_deleting_the_store_of_a_node_without_a_plugin_keeps_its_cache(operator: Operator) -> None:
    operator.lose_the_hub()
    operator.plugin.stop()
    operator.follow(operator.told("nodes", "kubectl delete"))
    operator.until_gone("NodeModelStore", "node-a")
    operator.env.embedded.start_plugin(operator.node)
    assert operator.new_pod_gets() == FILES


def test_replacing_a_broken_csi_driver_loses_no_model(operator: Operator) -> None:
    operator.lose_the_hub()
    (driver,) = operator.client.list("storage.k8s.io/v1", "CSIDriver")
    name = driver["metadata"]["name"]
    broken = {"spec": {"podInfoOnMount": False}}
    operator.client.patch("storage.k8s.io/v1", "CSIDriver", name, broken)
    operator.follow(operator.told("CSI driver", "apply the chart's manifests again"))
    operator.until_gone("NodeModelStore", "node-a")
    operator.client.create(driver | {"metadata": {"name": name}})
    assert operator.new_pod_gets() == operator.env.files(operator.serving) == FILES


def test_a_held_artifact_is_released_by_switching_its_deployment(operator: Operator) -> None:
    env = operator.env
    client = operator.client
    template = {"spec": {"containers": [{"name": "main", "image": "x"}]}}
    role = {"name": "serve", "replicas": 1, "template": template}
    spec = {"model": {"artifactRef": {"name": "tiny"}}, "roles": [role]}
    body = {"apiVersion": API, "kind": "ModelDeployment", "metadata": {"name": "d"}, "spec": spec}
    client.create(body, namespace="team-a")
    env.artifact("next", "team-a")
    env.resolved("next", "team-a")
    operator.lose_the_hub()
    client.delete(API, "ModelArtifact", "tiny", namespace="team-a")
    assert "recreate their Pods" in operator.told("artifacts", "being deleted")
    change = {"spec": {"model": {"artifactRef": {"name": "next"}}}}
    client.patch(API, "ModelDeployment", "d", change, namespace="team-a")
    operator.until_gone("ModelArtifact", "tiny")
    client.delete("v1", "Pod", "d-serve-0", namespace="team-a")

    def replacements() -> list[Json]:
        pods = client.list("v1", "Pod", namespace="team-a")
        return [pod for pod in pods if "'next'" in str(pod["spec"]) and pod["spec"].get("nodeName")]

    env.until(replacements, "a new Pod", 10)
    assert env.files(replacements()[0]) == FILES


def test_the_advice_to_ignore_a_corrupt_file_works_and_names_its_cost(operator: Operator) -> None:
    env = operator.env
    env.hub.add_repository("acme/other", {"weights.bin": b"weights", "README.md": b"hello"})
    env.hub.faults.add(Flip(0), path="README.md")
    env.artifact("whole", "team-a", "acme/other")
    add_pod(env, "waiting", {"artifactName": "whole"})
    advice = operator.event("ModelFailed")
    assert "only if the model works without it" in advice
    assert "another digest" in advice
    ignored = re.findall(r"the file '(.+?)' failed", advice)
    spec = {"source": {"huggingFace": {"repository": "acme/other"}}, "ignorePatterns": ignored}
    artifact = {"kind": "ModelArtifact", "metadata": {"name": "less", "namespace": "team-a"}}
    operator.client.create({"apiVersion": API, "spec": spec, **artifact})
    assert operator.new_pod_gets({"artifactName": "less"}) == {"weights.bin": b"weights"}


def test_deleting_a_dead_node_ends_its_findings(operator: Operator) -> None:
    env = operator.env
    lost = env.cluster.add_node("node-b")
    plugin = env.embedded.start_plugin(lost)
    env.files(add_pod(env, "lost", TINY, "node-b"))
    operator.lose_the_hub()
    lost.stop_kubelet()
    plugin.stop()
    assert "delete its Node only if" in operator.told("node conditions", "node-b")
    operator.client.delete("v1", "Node", "node-b")
    operator.until_gone("NodeModelStore", "node-b")
    found = run_doctor(env.cluster, operator.capsys)
    assert found["node conditions"] == found["nodes"] == ""
    assert operator.new_pod_gets() == FILES


@pytest.mark.parametrize("node_is_gone", [False, True])
def test_a_pod_without_a_plugin_ends_when_it_returns_or_by_force(
    operator: Operator, *, node_is_gone: bool
) -> None:
    operator.lose_the_hub()
    operator.plugin.stop()
    operator.client.delete("v1", "Pod", "serving", namespace="team-a")
    advice = operator.event("PluginMissing")
    assert "run there again; only if the node is gone, delete the Pod with --force" in advice
    if node_is_gone:
        operator.node.stop_kubelet()
        operator.follow("kubectl delete pod serving -n team-a --force")
        operator.until_gone("Pod", "serving")
    else:
        operator.plugin = operator.env.embedded.start_plugin(operator.node)
        operator.until_gone("Pod", "serving")
        assert operator.new_pod_gets() == FILES


@pytest.mark.needs("kernel-mounts")
def test_the_advised_command_makes_kubelets_folder_a_shared_mount(tmp_path: Path) -> None:
    """`mount --make-rshared /` in a private mount namespace makes a folder count as shared."""
    program = (
        "from pathlib import Path; from gpustack_delivery.host.linux import KernelMounts; "
        f"print(KernelMounts().is_shared(Path({str(tmp_path)!r})))"
    )
    check = shlex.join([sys.executable, "-c", program])
    script = f"{check} && mount --make-rshared / && {check}"
    command = ["unshare", "--mount", "--propagation=private", "sh", "-c", script]
    assert subprocess.check_output(command, text=True).split() == ["False", "True"]  # noqa: S603


def test_uninstalling_a_second_release_leaves_the_first_working(operator: Operator) -> None:
    env = operator.env
    client = operator.client
    # Helm installs a second release only without the objects whose names the first one has.
    second = ours({"modelManager": {"enabled": False}}, release="again").values()
    own = [one for one in second if "again" in one["metadata"]["name"]]
    applied = env.cluster.apply(own)
    assert "`helm uninstall` alone" in operator.told("other workers", "are both workers")
    for one in applied:
        name = one["metadata"]["name"]
        namespace = one["metadata"].get("namespace", "")
        client.delete(one["apiVersion"], one["kind"], name, namespace=namespace)
    assert main(["free-artifacts", f"--kubeconfig={env.cluster.kubeconfig()}"]) == 0
    operator.capsys.readouterr()
    assert run_doctor(env.cluster, operator.capsys)["other workers"] == ""
    env.artifact("next", "team-a")
    env.resolved("next", "team-a")
    operator.lose_the_hub()
    assert operator.new_pod_gets({"artifactName": "next"}) == env.files(operator.serving) == FILES


def test_a_model_survives_an_export_to_a_new_filesystem(operator: Operator, tmp_path: Path) -> None:
    """Doctor advises export and import when inodes run out. An empty folder plays the new disk."""
    cache = operator.node.cache_root
    export = str(tmp_path / "export")
    operator.lose_the_hub()
    assert main(["export", f"--cache-root={cache}", export]) == 0
    operator.client.delete("v1", "Pod", "serving", namespace="team-a")
    operator.until_gone("Pod", "serving")
    operator.plugin.stop()
    shutil.move(cache, cache.with_name("old"))
    cache.mkdir()
    operator.env.embedded.start_plugin(operator.node)
    operator.env.cluster.settle()
    assert main(["import", f"--cache-root={cache}", export]) == 0
    assert operator.new_pod_gets() == FILES


def test_moving_other_data_off_the_disk_lets_the_pod_start(operator: Operator) -> None:
    env = operator.env
    files = {"weights.bin": b"weights"}
    env.hub.add_repository("acme/other", files)
    env.artifact("other", "team-a", "acme/other")
    env.resolved("other", "team-a")
    operator.node.disk.fill(95)
    waiting = add_pod(env, "waiting", {"artifactName": "other"})
    operator.told("nodes", "move what you can of that data")
    operator.node.disk.fill(50)
    assert env.files(waiting) == files
    assert env.files(operator.serving) == FILES


def test_restarting_repairs_a_plugin_whose_service_account_was_recreated(
    operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    env = operator.env
    client = operator.client
    old_token = env.cluster.kubeconfig(f"system:serviceaccount:{NAMESPACE}:{PLUGIN_ACCOUNT}")
    account = client.get("v1", "ServiceAccount", PLUGIN_ACCOUNT, namespace=NAMESPACE)
    client.delete("v1", "ServiceAccount", PLUGIN_ACCOUNT, namespace=NAMESPACE)
    client.create(account | {"metadata": {"name": PLUGIN_ACCOUNT, "namespace": NAMESPACE}})
    env.clock.advance(60)
    env.artifact("next", "team-a")
    env.resolved("next", "team-a")
    operator.lose_the_hub()
    monkeypatch.setattr("gpustack_delivery.cli.doctor.check_machine", lambda *_: ())
    flags = f"--kubeconfig={old_token}", "--node-name=node-a"
    advice = run_doctor(env.cluster, operator.capsys, *flags)["API server"]
    assert "ServiceAccount was recreated, delete the plugin's Pod" in advice
    operator.restart_the_plugin()
    assert operator.new_pod_gets({"artifactName": "next"}) == env.files(operator.serving) == FILES


def test_a_public_model_resolves_once_the_refused_token_is_dropped(operator: Operator) -> None:
    metadata = {"name": "locked", "namespace": "team-a"}
    secret = {"apiVersion": "v1", "kind": "Secret", "data": secret_data({"token": "expired"})}
    operator.client.create(secret | {"metadata": metadata})
    source = {"huggingFace": {"repository": "acme/tiny", "secretRef": {"name": "locked"}}}
    artifact = {"apiVersion": API, "kind": "ModelArtifact", "spec": {"source": source}}
    operator.client.create(artifact | {"metadata": metadata})
    assert "create another artifact without secretRef" in operator.event("InvalidToken")
    operator.env.artifact("open", "team-a")
    assert operator.new_pod_gets({"artifactName": "open"}) == FILES


def test_a_pod_can_leave_a_node_whose_cache_is_unavailable(
    operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    env = operator.env
    probe = CacheRoot.probe

    def fail_on_node_a(root: CacheRoot, *args: Any, **kwargs: Any) -> Any:
        if root.trash.is_relative_to(operator.node.cache_root):
            raise HostError("it does not answer") from OSError(errno.EIO, "")
        return probe(root, *args, **kwargs)

    env.embedded.start_plugin(env.cluster.add_node("node-b"))
    operator.lose_the_hub()
    monkeypatch.setattr(CacheRoot, "probe", fail_on_node_a)
    assert "start a Pod on another node before you delete" in operator.event("CacheUnavailable")
    new = add_pod(env, "new", TINY, "node-b")
    operator.told("Pods", "cannot start (team-a/new")
    env.hub.faults.clear()
    assert env.files(new) == FILES
    operator.client.delete("v1", "Pod", "serving", namespace="team-a")
    operator.until_gone("Pod", "serving")
