"""Outages that are easy to miss. Each must show in `doctor`, and in a metric for its alert."""

import errno
import re
from collections.abc import Iterator
from contextlib import closing

import pytest

from emulator.cluster import Cluster
from emulator.hubs import Status
from gpustack_delivery.cli import doctor
from gpustack_delivery.cli.doctor.installation import Installation as FoundInstallation
from gpustack_delivery.cli.doctor.installation import check_objects
from gpustack_delivery.decisions.artifacts.fallback import NO_COPY_REMEDY
from gpustack_delivery.errors import HostError
from gpustack_delivery.kube.client import connect
from gpustack_delivery.store.layout import CacheRoot
from tests.chart.charts import ours
from tests.unit.cli.doctor.test_cluster import arguments, run_doctor
from tests.unit.cli.team import RBAC, add_pod, add_prefetch
from tests.unit.fakes import refusing_address
from tests.unit.installed.installation import API, NAMESPACE, Installation, installed

Capture = pytest.CaptureFixture[str]


@pytest.fixture
def env() -> Iterator[Installation]:
    """An installation with a plugin on node-a, and the artifact team-a/tiny."""
    with installed() as env:
        env.embedded.start_plugin(env.cluster.add_node("node-a"))
        env.artifact("tiny", "team-a")
        env.resolved("tiny", "team-a")
        env.cluster.settle()
        yield env


def until_counted(env: Installation, series: str) -> None:
    """Wait until a metric of the worker is 1."""
    worker = env.embedded._worker
    assert worker is not None
    env.until(lambda: f"\n{series} 1.0\n" in worker._metrics.render().decode(), series, 30)


def test_refused_pods_are_warnings(env: Installation, capsys: Capture) -> None:
    """Pods whose mounts are refused are warnings, so only `doctor --strict` fails.

    A running Pod whose artifact was recreated is a problem, because it cannot mount again.
    """
    env.mounted("running", "tiny", "team-a")
    env.cluster.client.delete(API, "ModelArtifact", "tiny", namespace="team-a")
    env.until(lambda: not env.cluster.client.list(API, "ModelArtifact"), "it is gone")
    env.artifact("tiny", "team-a")
    old = {
        "artifact": "tiny",
        "artifactUID": "old",
        "manifestDigest": env.resolved("tiny", "team-a"),
    }
    for name in ("restored-1", "restored-2"):
        add_pod(env, name, old)
    add_pod(env, "secretless", {"artifactName": "tiny"}, nodePublishSecretRef={"name": "nosuch"})
    env.until(lambda: "nosuch" in run_doctor(env.cluster, capsys)["Pods"], "kubelet's event", 31)
    running, restored, secretless = run_doctor(env.cluster, capsys)["Pods"].splitlines()
    assert restored.startswith(
        "warning: 2 Pods cannot start (team-a/restored-1, team-a/restored-2): "
        "the ModelArtifact's UID must equal"
    )
    assert "artifactName" in restored
    assert "1 Pod would not survive an eviction or a reboot (team-a/running on node-a)" in running
    until_counted(env, 'gpustack_worker_unrestartable_pods{cause="ArtifactReplaced"}')
    assert secretless.endswith("create the Secret of nodePublishSecretRef")
    flag = f"--kubeconfig={env.cluster.kubeconfig()}"
    assert doctor.run(arguments(flag), env.clock) == 1
    env.cluster.client.delete("v1", "Pod", "running", namespace="team-a")
    env.until(lambda: doctor.run(arguments(flag), env.clock) == 0, "only warnings are left")
    assert doctor.run(arguments(flag, "--strict"), env.clock) == 1


def test_a_node_whose_plugin_is_gone_is_reported_with_its_stuck_pods(
    env: Installation, capsys: Capture
) -> None:
    env.files(add_pod(env, "ending", {"artifactName": "tiny"}))
    env.embedded._plugins[0].stop()
    env.cluster.client.delete("v1", "Pod", "ending", namespace="team-a")
    add_pod(env, "starting", {"artifactName": "tiny"})
    until_counted(env, 'gpustack_worker_nodes{state="PluginGone"}')
    found = run_doctor(env.cluster, capsys)
    assert found["nodes"].startswith("node-a: no plugin is registered with kubelet; check ")
    assert re.findall(r"(?m)^1 Pod [^:]+", found["Pods"]) == [
        "1 Pod cannot end (team-a/ending on node-a)",
        "1 Pod cannot start (team-a/starting on node-a)",
    ]


def test_a_terminating_pod_is_not_diagnosed_by_its_old_mount_error(
    env: Installation, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    add_pod(env, "stuck", {"artifactName": "deleted"})
    env.cluster.settle()
    # The emulated kubelet would remove a deleted Pod, so one that is stuck must be faked.
    pod = env.cluster.client.get("v1", "Pod", "stuck", namespace="team-a")
    pod["metadata"]["deletionTimestamp"] = "2000-01-01T00:00:00Z"
    monkeypatch.setattr("gpustack_delivery.cli.doctor.pods.list_all", lambda *_: [pod])
    found = run_doctor(env.cluster, capsys)["Pods"]
    assert "1 Pod cannot end (team-a/stuck)" in found
    assert "restart kubelet" in found
    assert "the Pod starts" not in found


def test_a_failed_download_is_a_problem_once_a_pod_waits_for_it(
    env: Installation, capsys: Capture
) -> None:
    env.hub.faults.add(Status(503))
    add_pod(env, "waiting", {"artifactName": "tiny"})
    env.until(lambda: run_doctor(env.cluster, capsys)["Pods"], "the failure", 20)
    assert run_doctor(env.cluster, capsys)["Pods"].startswith(
        "1 Pod cannot start (team-a/waiting on node-a): the download "
    )


def test_a_pod_on_a_failed_cache_is_reported_without_advice_to_recreate_it(
    env: Installation, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def probe(*_: object, **__: object) -> None:
        raise HostError("it does not answer") from OSError(errno.EIO, "")

    env.mounted("reading", "tiny", "team-a")
    with monkeypatch.context() as patch:
        patch.setattr(CacheRoot, "probe", probe)
        env.clock.advance(300)
        line = run_doctor(env.cluster, capsys)["Pods"]
    assert line.startswith("1 Pod cannot rely on the model (team-a/reading on node-a): the node is")
    assert line.endswith("until a new one has started on another node")
    env.clock.advance(20)
    assert not run_doctor(env.cluster, capsys)["Pods"]


def test_absent_objects_are_found_without_a_helm_release(
    env: Installation, capsys: Capture
) -> None:
    """Doctor reports a deleted webhook and PodDisruptionBudget without Helm's release record.

    Argo CD leaves no such record. Models are still delivered, so the loss is easy to miss.
    """
    client = env.cluster.client
    admission = "admissionregistration.k8s.io/v1"
    client.delete(admission, "MutatingWebhookConfiguration", "zz-gpustack-delivery-pods")
    name = "gpustack-delivery-worker"
    client.delete("policy/v1", "PodDisruptionBudget", name, namespace=NAMESPACE)
    assert run_doctor(env.cluster, capsys)["objects"] == (
        "absent: MutatingWebhookConfiguration zz-gpustack-delivery-pods, "
        f"PodDisruptionBudget {name}; sync or apply the chart's manifests again"
    )


def test_objects_are_found_under_fullname_override() -> None:
    namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}}
    held = {"name": "other-webhook", "namespace": NAMESPACE, "finalizers": ["example.com/backup"]}
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": held}
    objects = ours({"fullnameOverride": "other"}, release="shop").values()
    with Cluster() as cluster:
        cluster.apply([namespace, *objects, secret])
        cluster.client.delete("v1", "Secret", "other-webhook", namespace=NAMESPACE)
        cluster.client.delete("v1", "ResourceQuota", "other-priority-classes", namespace=NAMESPACE)
        with closing(connect(str(cluster.kubeconfig()))) as kube:
            found = FoundInstallation(kube)
            assert found.home == ("shop", NAMESPACE)
            ending, absent = map(str, check_objects(found))
    assert "Secret other-webhook (example.com/backup)" in ending
    assert "absent: ResourceQuota other-priority-classes" in absent


def test_a_missing_ca_bundle_is_reported_and_counted(env: Installation, capsys: Capture) -> None:
    env.set_settings({"model-artifact-ca-bundle": "nosuch"})
    until_counted(env, 'gpustack_worker_nodes{state="NotReady"}')
    assert "kubectl create configmap nosuch" in run_doctor(env.cluster, capsys)["Settings"]
    env.set_settings({"model-store-low-watermark": "much"})
    until_counted(env, "gpustack_worker_invalid_settings")


def test_a_vanished_setting_comes_with_the_command_to_store_it_again(
    env: Installation, capsys: Capture
) -> None:
    env.cluster.client.delete("v1", "Secret", "gpustack-settings", namespace=NAMESPACE)
    line = run_doctor(env.cluster, capsys)["Settings"]
    assert "stays in force for model-artifact-huggingface-endpoint; " in line
    assert line.endswith(f'''"model-artifact-huggingface-endpoint":"{env.hub.url}"}}}}\'''')


def test_a_hub_that_gives_no_response_is_named(env: Installation, capsys: Capture) -> None:
    """The artifact's condition has the hub's address, and doctor repeats it."""
    with refusing_address() as address:
        env.set_settings({"model-artifact-huggingface-endpoint": f"http://{address}"})
        env.cluster.settle()
        env.artifact("new", "team-a")
        env.cluster.settle()
        line = run_doctor(env.cluster, capsys)["hubs"]
    assert f"team-a/new: asking {address} without a proxy: a connection that was refused" in line


def test_an_expected_digest_that_no_node_has_is_reported(
    env: Installation, capsys: Capture
) -> None:
    env.hub.faults.add(Status(503), at="any")
    spec = {
        "source": {"huggingFace": {"repository": "a/b"}},
        "expectedDigest": "sha256:" + "0" * 64,
    }
    metadata = {"name": "pinned", "namespace": "team-a"}
    body = {"apiVersion": API, "kind": "ModelArtifact", "metadata": metadata, "spec": spec}
    env.cluster.client.create(body)
    add_pod(env, "waiting", {"artifactName": "pinned"})
    until_counted(env, "gpustack_worker_stranded_artifacts")
    found = run_doctor(env.cluster, capsys)
    assert found["Pods"].endswith("nor a node has the model; see the line `artifacts`")
    line = found["artifacts"]
    assert line.startswith("team-a/pinned: only the expectedDigest is known, and no node has")
    assert line.endswith(NO_COPY_REMEDY)
    assert "`gpustack-delivery upload`" in line


def test_lost_chart_objects_and_a_prefetch_without_nodes_are_reported(
    env: Installation, capsys: Capture
) -> None:
    """Doctor reports a deleted role binding, Service, webhook and ServiceAccount of the chart.

    Such a loss is easy to miss: the plugin stays ready without its role while its watches last.
    """
    add_prefetch(env, "warm", "tiny", "no-such-node")
    env.cluster.settle()
    name = "gpustack-delivery-model-manager"
    env.cluster.client.delete(f"{RBAC}/v1", "ClusterRoleBinding", name)
    worker = "gpustack-delivery-worker"
    env.cluster.client.delete("v1", "Service", worker, namespace=NAMESPACE)
    assert run_doctor(env.cluster, capsys)["webhooks"].startswith(f"their Service {worker} does")
    admission = "admissionregistration.k8s.io/v1"
    env.cluster.client.delete(admission, "MutatingWebhookConfiguration", "gpustack-delivery")
    env.cluster.client.delete("v1", "ServiceAccount", worker, namespace=NAMESPACE)
    found = run_doctor(env.cluster, capsys)
    assert found["roles"].startswith(
        f"the ServiceAccount {worker} does not exist; {name} may not watch modelartifacts, "
    )
    assert found["webhooks"].startswith("there is no MutatingWebhookConfiguration for our kinds; ")
    assert "warning: ModelPrefetch team-a/warm: NoTargets: " in found["prefetches"]
