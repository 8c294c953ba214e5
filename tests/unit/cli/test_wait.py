"""`gpustack-delivery wait`: when it ends, and what a log and a terminal show meanwhile."""

import io
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest

from emulator.clock import ManualClock
from emulator.hubs import Stall
from gpustack_delivery.__main__ import main
from gpustack_delivery.api_types.prefetch import ModelPrefetch
from gpustack_delivery.api_types.resources import (
    DRIVER_NAME,
    EVENTS,
    MODEL_ARTIFACTS,
    NODE_MODEL_STORES,
    PODS,
)
from gpustack_delivery.cli import wait
from gpustack_delivery.cli.commands import load
from gpustack_delivery.cli.wait.display import open_display
from gpustack_delivery.cli.wait.observing import NamedObject, Observation, Poller
from gpustack_delivery.decisions.node.reporting import NEVER_FITS
from gpustack_delivery.decisions.readiness import Stage, of_prefetch
from gpustack_delivery.errors import ForbiddenError
from tests.unit.cli.team import add_pod, add_prefetch, tenant
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.installed.installation import API, Installation, installed


@pytest.fixture(scope="module")
def env() -> Iterator[Installation]:
    """An installation with two nodes and the artifact team-a/tiny."""
    with installed() as env:
        for node in ("node-a", "node-b"):
            env.embedded.start_plugin(env.cluster.add_node(node))
        env.artifact("tiny", "team-a")
        env.resolved("tiny", "team-a")
        yield env


def waited(env: Installation, flags: list[str], *steps: tuple[str, Callable[[], object]]) -> str:
    """Run `wait` until it succeeds, and return its output.

    Each step is a text and a function, which is called once that text appears in the output.
    """
    args = load("wait")[1].parse_args(["-n", "team-a", "--timeout=1000h", *flags])
    with pytest.MonkeyPatch.context() as patch, ThreadPoolExecutor(1) as pool:
        out = io.StringIO()
        patch.setattr(sys, "stdout", out)
        status = pool.submit(wait.run, args, env.clock)
        try:
            for words, act in steps:
                env.until(lambda: status.done() or words in out.getvalue(), words)  # noqa: B023
                act()
            env.until(status.done, "the command ends")
        finally:
            if not status.done():
                env.clock.advance(1000 * 3600)
        assert status.result() == 0
    return out.getvalue()


def test_a_pod_is_followed_from_before_its_creation_until_it_is_ready(env: Installation) -> None:
    env.hub.add_repository("acme/late", {"weights": bytes(4096)})
    ann = tenant(env, "ann", "pods", "events", "modelartifacts", "modelartifacts/progress")
    env.hub.faults.add(Stall(0))
    shown = waited(
        env,
        [ann, "pod/late"],
        ("not in the namespace team-a yet", lambda: add_pod(env, "late", {"artifactName": "late"})),
        ("there is no artifact late yet", lambda: env.artifact("late", "team-a", "acme/late")),
        ("downloading to node-a (0% of 4.0 KiB)", env.hub.faults.clear),
    )
    assert "downloading to node-a (0% of 4.0 KiB)" in shown
    assert shown.endswith("pod/late: ready on node-a\n")


def test_a_prefetch_and_an_artifact_are_awaited_by_their_kubectl_names(env: Installation) -> None:
    flags = [f"--kubeconfig={env.cluster.kubeconfig()}", "--nodes=1"]
    shown = waited(
        env,
        [*flags, "modelprefetch.worker.gpustack.ai/warm", "mart/tiny"],
        ("tiny: resolved, on no node yet", lambda: add_prefetch(env, "warm", "tiny", "node-b")),
    )
    assert "prefetch/warm: 1 of 1 node ready\n" in shown
    assert "artifact/tiny: resolved, ready on 1 node\n" in shown


def test_waiting_by_label_needs_only_the_permission_to_list_pods(env: Installation) -> None:
    add_pod(env, "one", {"artifactName": "tiny"})
    assert "pod/one: ready on" in waited(env, [tenant(env, "bob", "pods"), "-l", "app=server"])


def test_a_permanent_failure_ends_the_wait_at_once(
    env: Installation, capsys: pytest.CaptureFixture[str]
) -> None:
    source = {"huggingFace": {"repository": "acme/tiny", "revision": "nosuch"}}
    body = {"apiVersion": API, "kind": "ModelArtifact", "spec": {"source": source}}
    env.cluster.client.create(body | {"metadata": {"name": "wrong", "namespace": "team-b"}})
    env.cluster.settle()
    add_pod(env, "a", {"artifactName": "wrong"}, namespace="team-b")
    old = {"artifact": "wrong", "artifactUID": "old", "manifestDigest": "x"}
    add_pod(env, "b", old, namespace="team-b")
    flags = ["wait", f"--kubeconfig={env.cluster.kubeconfig()}", "-n", "team-b", "--timeout=1m"]
    for target, words in (
        ("artifact/wrong", "RevisionNotFound"),
        ("pod/a", "artifact wrong: RevisionNotFound"),
        ("pod/b", "the ModelArtifact's UID must equal"),
    ):
        assert main([*flags, target]) == 1
        assert capsys.readouterr().err.startswith(f"gpustack-delivery wait: {target}: {words}")


def test_a_volume_with_another_digest_than_its_artifacts_uid_ends_the_wait(
    env: Installation, capsys: pytest.CaptureFixture[str]
) -> None:
    """With `artifactName` instead, the volume waits for the artifact to be replaced."""
    tiny = env.cluster.client.get(API, "ModelArtifact", "tiny", namespace="team-a")
    other = {"manifestDigest": "sha256:" + "0" * 64}
    flags = ["wait", f"--kubeconfig={env.cluster.kubeconfig()}", "-n=team-a", "--timeout=0s"]
    for name, volume in {
        "final": {"artifact": "tiny", "artifactUID": tiny["metadata"]["uid"]},
        "waiting": {"artifactName": "tiny"},
    }.items():
        add_pod(env, name, volume | other)
        assert main([*flags, f"pod/{name}"]) == 1
        env.cluster.client.delete("v1", "Pod", name, namespace="team-a")
        assert ("timed out" in capsys.readouterr().err) == (name == "waiting")


NEVER = f"a: InsufficientCapacity: {NEVER_FITS}"


@pytest.mark.parametrize(
    ("min_ready", "failures", "stage"),
    [
        (0, NEVER, Stage.FAILED),
        (9, NEVER, Stage.WAITING),
        (9, f"{NEVER}; {NEVER}", Stage.FAILED),
        (2, f"{NEVER}; {NEVER}; and 7 more nodes", Stage.FAILED),
        (2, f"{NEVER}; b: SourceUnavailable: HTTP 503; and 7 more nodes", Stage.WAITING),
        (2, f"{NEVER}; b: the node is not ready; and 7 more nodes", Stage.WAITING),
        (2, f"{NEVER}; {NEVER}; and 3 more nodes; b: the node is not ready", Stage.WAITING),
        (0, "a: InsufficientCapacity: 1 GiB more do not fit", Stage.WAITING),
    ],
)
def test_a_prefetch_fails_once_too_few_nodes_can_ever_hold_its_model(
    min_ready: int, failures: str, stage: Stage
) -> None:
    degraded = {"type": "Degraded", "status": "True", "reason": "NodeFailed", "message": failures}
    status = {"desiredNodes": 10, "readyNodes": 1, "conditions": [degraded]}
    body = {"metadata": {"name": "p"}, "spec": {"minReady": min_ready}, "status": status}
    assert of_prefetch(ModelPrefetch.from_wire(body)).stage is stage


def test_a_failure_that_becomes_final_ends_the_wait_for_an_artifact() -> None:
    """The number of failed nodes stays the same, and they are not listed at every poll."""
    kube = EmulatedKube()
    kube.get_raw = Mock(side_effect=ForbiddenError("forbidden", code=403))
    digest = "sha256:" + "0" * 64
    status = {
        "conditions": [{"type": "Resolved", "status": "True"}],
        "resolved": {"manifestDigest": digest},
        "nodes": {"failed": 1},
    }
    spec = {"source": {"huggingFace": {"repository": "acme/m"}}}
    metadata = {"name": "m", "namespace": "team-a"}
    kube.put(MODEL_ARTIFACTS, {"metadata": metadata, "spec": spec, "status": status})
    poller = Poller(kube, "team-a", [NamedObject(MODEL_ARTIFACTS, "m")], "", 1)
    for message, stage in (("HTTP 503", Stage.WAITING), (NEVER_FITS, Stage.FAILED)):
        models = [{"digest": digest, "state": "Failed", "message": message}]
        kube.put(NODE_MODEL_STORES, {"metadata": {"name": "a"}, "status": {"models": models}})
        assert [poller.observe()[0].stage for _ in range(14)][-1] is stage
    assert kube.calls.count("list nodemodelstores") == 2


def test_a_timeout_and_a_refusal_exit_with_one_and_say_why(
    env: Installation, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["wait", f"--kubeconfig={env.cluster.kubeconfig()}", "po/x", "--timeout=0s"]) == 1
    assert capsys.readouterr().err.endswith("timed out; pod/x: not in the namespace default yet\n")
    assert main(["wait", f"--kubeconfig={env.cluster.kubeconfig('eve')}", "pod/x"]) == 1
    assert 'User "eve" cannot get resource "pods"' in capsys.readouterr().err


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize("stream", [io.StringIO, Terminal])
def test_progress_shows_the_speed_and_the_time_left(
    stream: type[io.StringIO], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A log gets a line every ten seconds, and a terminal a bar. Both escape control characters."""
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "120")
    out = stream()
    monkeypatch.setattr(sys, "stdout", out)
    clock = ManualClock()
    with open_display(clock) as display:
        for seconds in range(11):
            display.show([Observation("pod/a", Stage.WAITING, "\x1b[2J", seconds << 20, 100 << 20)])
            clock.advance(1)
    assert "10% of 100.0 MiB, 1.0 MiB/s, 0:01:30 left" in out.getvalue()
    assert "\x1b[2J" not in out.getvalue()
    if stream is Terminal:
        assert "━" in out.getvalue()
    else:
        assert out.getvalue().count("\n") == 2


def text_after_refusal(kube: EmulatedKube, refusal: str, at: str = "11:59:00") -> str:
    """Return what `wait` shows for a Pod with a refused mount, whose artifact resolved at noon."""
    resolved = {"type": "Resolved", "status": "True", "lastTransitionTime": "2026-01-01T12:00:00Z"}
    status = {
        "resolved": {"manifestDigest": "sha256:" + "0" * 64},
        "conditions": [resolved],
    }
    metadata = {"name": "tiny", "namespace": "team-a"}
    source = {"huggingFace": {"repository": "acme/tiny"}}
    kube.put(MODEL_ARTIFACTS, {"metadata": metadata, "spec": {"source": source}, "status": status})
    csi = {"driver": DRIVER_NAME, "volumeAttributes": {"artifactName": "tiny"}}
    spec = {
        "nodeName": "node-a",
        "containers": [{"name": "main", "volumeMounts": [{"name": "model"}]}],
        "volumes": [{"name": "model", "csi": csi}],
    }
    pod = kube.put(PODS, {"metadata": metadata, "spec": spec})
    event = {
        "metadata": metadata,
        "involvedObject": {"uid": pod["metadata"]["uid"]},
        "type": "Warning",
        "reason": "FailedMount",
        "lastTimestamp": f"2026-01-01T{at}Z",
        "message": f"rpc error: code = PermissionDenied desc = {refusal}",
    }
    kube.put(EVENTS, event)
    (seen,) = Poller(kube, "team-a", [NamedObject(PODS, "tiny")], "", 0).observe()
    return seen.text


REFUSALS = [
    "the ModelArtifact must be Resolved=True",
    "a ModelArtifact named by the artifact attribute must exist",
]


@pytest.mark.parametrize("refusal", REFUSALS)
@pytest.mark.parametrize("at", ["11:59:00", "12:00:02"])
def test_an_outdated_refusal_is_not_shown(refusal: str, at: str) -> None:
    assert text_after_refusal(EmulatedKube(), refusal, at) == "starting on node-a"


@pytest.mark.parametrize("refusal", REFUSALS)
def test_a_refusal_long_after_the_artifact_resolved_is_shown(refusal: str) -> None:
    assert text_after_refusal(EmulatedKube(), refusal, "12:01:00") == refusal


@pytest.mark.parametrize("refusal", REFUSALS)
def test_a_refusal_is_shown_to_a_user_who_may_not_read_artifacts(refusal: str) -> None:
    kube = EmulatedKube()
    kube.failing["get modelartifacts"] = ForbiddenError("forbidden", code=403)
    assert text_after_refusal(kube, refusal) == refusal


NO_SUB_PATH = {
    "reason": "CreateContainerConfigError",
    "message": 'failed to create subPath directory for volumeMount "model" of container "main"',
}


def waiting_pod(kube: EmulatedKube, name: str, state: dict[str, str], **more: object) -> str:
    """Add a Pod with the label app=a, whose container is waiting; return its UID."""
    csi = {"driver": DRIVER_NAME, "volumeAttributes": {"artifactName": "tiny"}}
    spec = {
        "nodeName": "node-a",
        "containers": [{"name": "main", "volumeMounts": [{"name": "model", "subPath": "onnx"}]}],
        "volumes": [{"name": "model", "csi": csi}],
    }
    status = {"containerStatuses": [{"name": "main", "state": {"waiting": state}}]}
    metadata = {"name": name, "namespace": "team-a", "labels": {"app": "a"}, **more}
    pod = kube.put(PODS, {"metadata": metadata, "spec": spec, "status": status})
    return str(pod["metadata"]["uid"])


def test_a_sub_path_that_the_model_lacks_ends_the_wait() -> None:
    kube = EmulatedKube()
    waiting_pod(kube, "a", NO_SUB_PATH)
    (seen,) = Poller(kube, "team-a", [], "app=a", 0).observe()
    assert seen.stage is Stage.FAILED
    assert seen.text.startswith("the model lacks the subPath 'onnx' of the container main; correct")


def test_many_pods_share_one_list_of_events() -> None:
    kube = EmulatedKube()
    kube.failing["get modelartifacts"] = ForbiddenError("forbidden", code=403)
    for name in "abc":
        about = {"kind": "Pod", "uid": waiting_pod(kube, name, {"reason": "ContainerCreating"})}
        event = {"metadata": {"name": name, "namespace": "team-a"}, "involvedObject": about}
        kube.put(EVENTS, event | {"type": "Warning", "reason": "FailedMount", "message": name})
    assert [one.text for one in Poller(kube, "team-a", [], "app=a", 0).observe()] == list("abc")
    assert kube.calls.count("list events") == 1


def test_a_pod_whose_sub_path_a_rollout_corrects_does_not_end_the_wait() -> None:
    """A Deployment keeps the old Pod until the new one is ready."""
    kube = EmulatedKube()
    kube.failing["get modelartifacts"] = ForbiddenError("forbidden", code=403)
    owned = {"ownerReferences": [{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "a"}]}
    poller = Poller(kube, "team-a", [], "app=a", 0)
    waiting_pod(kube, "a", NO_SUB_PATH, creationTimestamp="2026-01-01T00:00:00Z", **owned)
    assert [one.stage for one in poller.observe()] == [Stage.FAILED]
    creating = {"reason": "ContainerCreating"}
    waiting_pod(kube, "b", creating, creationTimestamp="2026-01-01T00:05:00Z", **owned)
    old, new = poller.observe()
    assert old.stage is new.stage is Stage.WAITING
    assert old.text.startswith("the model lacks the subPath")


def test_a_newer_replica_of_the_same_template_replaces_no_failed_pod() -> None:
    kube = EmulatedKube()
    kube.failing["get modelartifacts"] = ForbiddenError("forbidden", code=403)
    twins = {
        "ownerReferences": [{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "a"}],
        "labels": {"app": "a", "pod-template-hash": "1"},
    }
    waiting_pod(kube, "a", NO_SUB_PATH, creationTimestamp="2026-01-01T00:00:00Z", **twins)
    creating = {"reason": "ContainerCreating"}
    waiting_pod(kube, "b", creating, creationTimestamp="2026-01-01T00:00:01Z", **twins)
    assert Poller(kube, "team-a", [], "app=a", 0).observe()[0].stage is Stage.FAILED


@pytest.mark.parametrize(
    ("reason", "stage"), [("Error", Stage.WAITING), ("StartError", Stage.FAILED)]
)
def test_only_the_runtimes_error_shows_a_missing_mount_point(reason: str, stage: Stage) -> None:
    """With FallbackToLogsOnError, the message of an exit is the program's own output."""
    kube = EmulatedKube()
    mounts = [{"name": "model", "mountPath": "/m"}, {"name": "extra", "mountPath": "/m/chat.jinja"}]
    spec = {
        "nodeName": "node-a",
        "containers": [{"name": "main", "volumeMounts": mounts}],
        "volumes": [{"name": "model", "csi": {"driver": DRIVER_NAME}}],
    }
    ended = {"reason": reason, "message": "Read-only file system: '/m/chat.jinja'"}
    backing_off = {"waiting": {"reason": "CrashLoopBackOff"}}
    container = {"name": "main", "state": backing_off, "lastState": {"terminated": ended}}
    status = {"phase": "Running", "containerStatuses": [container]}
    metadata = {"name": "a", "namespace": "team-a", "labels": {"app": "a"}}
    kube.put(PODS, {"metadata": metadata, "spec": spec, "status": status})
    assert [one.stage for one in Poller(kube, "team-a", [], "app=a", 0).observe()] == [stage]
