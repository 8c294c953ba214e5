"""prefetch#the-warm-up-pod: the Pod that a prefetch creates on each node."""

from __future__ import annotations

import hashlib
import shlex
import shutil
import subprocess
from pathlib import Path
from typing import Final

import pytest

from emulator.contracts import Json
from emulator.predicates import toleration
from spec_tests import contract
from spec_tests.consumers import mount, volumes
from spec_tests.judging import WITH_ADDITION
from spec_tests.pods import Artifact
from spec_tests.scenario import Worlds
from spec_tests.strict_dict import StrictDict, only
from spec_tests.warming import PrefetchWorld, node_of

NODES: Final = ("node-a", "node-b", "node-c")
TOOLS: Final = ("sh", "find", "sha256sum")


@pytest.fixture
def warming(worlds: Worlds) -> PrefetchWorld:
    """Give a worker and three nodes without plugins, so that every warm-up Pod stays to be seen."""
    warming = PrefetchWorld(worlds(nodes=NODES, worker=True, plugins=False))
    warming.store()
    warming.binding()
    return warming


@pytest.fixture
def artifact(warming: PrefetchWorld) -> Artifact:
    """Give a resolved artifact."""
    return warming.world.artifact()


@pytest.mark.rule("MP-POD-01")
def test_every_target_has_one_pod_owned_by_the_prefetch(
    warming: PrefetchWorld, artifact: Artifact
) -> None:
    """Each target has exactly one warm-up Pod, which the prefetch controls."""
    created = warming.prefetch(artifact)
    pods = warming.rendered(3)
    for pod in pods:
        owners = pod["metadata"]["ownerReferences"]
        owner = only((each for each in owners if each.get("controller")), "controlling owner")
        assert owner["uid"] == created["metadata"]["uid"]
    uids = [pod["metadata"]["uid"] for pod in pods]
    warming.world.advance(600)
    assert [node_of(pod) for pod in warming.pods()] == list(NODES)
    assert [pod["metadata"]["uid"] for pod in warming.pods()] == uids


@pytest.mark.rule("MP-POD-01")
def test_a_new_worker_keeps_the_pods(warming: PrefetchWorld, artifact: Artifact) -> None:
    """A worker that starts adds no second Pod, and replaces none."""
    warming.prefetch(artifact)
    uids = [pod["metadata"]["uid"] for pod in warming.rendered(3)]
    warming.world.restart_worker()
    warming.world.stay_idle(30)
    assert [pod["metadata"]["uid"] for pod in warming.pods()] == uids


@pytest.mark.rule("MP-POD-01")
def test_a_node_that_leaves_the_targets_loses_its_pod(
    warming: PrefetchWorld, artifact: Artifact
) -> None:
    """The Pods follow the target set."""
    warming.prefetch(artifact)
    warming.rendered(3)
    warming.label("node-b", {"pool": "b"})
    narrow = {"nodeSelector": {"matchLabels": {"pool": "b"}}}
    warming.change("ModelPrefetch", "warm", placement=narrow)
    warming.world.expect("nodes with a Pod", lambda: [*map(node_of, warming.pods())], ["node-b"])


@pytest.mark.rule("MP-RES-09")
def test_the_pods_are_deleted_with_their_prefetch(
    warming: PrefetchWorld, artifact: Artifact
) -> None:
    """Deleting the prefetch removes them."""
    warming.prefetch(artifact)
    warming.rendered(3)
    warming.delete("ModelPrefetch", "warm")
    warming.world.until(lambda: not warming.pods(), "the Pods are gone", within_seconds=60)


@pytest.mark.rule("MP-POD-02")
@pytest.mark.parametrize("private", [False, True], ids=["public", "private"])
def test_the_pod_has_the_same_volume_as_a_consumer(
    warming: PrefetchWorld, *, private: bool
) -> None:
    """Driver, read-only, the three attributes, and the artifact's Secret exactly if it has one."""
    repository = warming.world.repository("acme/theirs", private=private)
    artifact = warming.world.artifact("theirs", repository=repository)
    warming.prefetch(artifact)
    csi = only(volumes(warming.rendered(3)[0], "csi"), "CSI volume")
    assert csi["driver"] == contract.DRIVER
    assert csi["readOnly"] is True
    assert csi["volumeAttributes"] == artifact.attributes
    secret = {"name": "theirs-token"} if private else None
    assert csi.get("nodePublishSecretRef") == secret


@pytest.mark.rule("MP-POD-03")
def test_the_pod_satisfies_the_restricted_standard(
    warming: PrefetchWorld, artifact: Artifact
) -> None:
    """Nothing of the host, no privilege, no root, no capability, the default seccomp profile."""
    warming.prefetch(artifact)
    spec = warming.rendered(3)[0]["spec"]
    assert not [key for key in ("hostNetwork", "hostPID", "hostIPC") if spec.get(key)]
    allowed = {"csi", "emptyDir", "projected", "configMap", "downwardAPI", "secret"}
    allowed |= {"ephemeral", "persistentVolumeClaim", "image"}
    assert all(set(volume) - {"name"} <= allowed for volume in spec["volumes"])
    pod_context = spec.get("securityContext", {})
    for container in spec["containers"] + spec.get("initContainers", []):
        assert not any(port.get("hostPort") for port in container.get("ports", []))
        own = container.get("securityContext", {})
        context = StrictDict({**pod_context, **own}, "securityContext")
        assert context["allowPrivilegeEscalation"] is False
        assert "ALL" in context["capabilities"]["drop"]
        assert set(context["capabilities"].get("add", [])) <= {"NET_BIND_SERVICE"}
        assert context["runAsNonRoot"] is True
        assert context.get("runAsUser") != 0
        assert pod_context.get("runAsUser") != 0
        assert context["seccompProfile"]["type"] in {"RuntimeDefault", "Localhost"}
        assert not context.get("privileged")


FILES: Final = ("config.json", ".hidden", "a b/with space.bin", "deep/er/still/x", "-dash")


@pytest.mark.rule("MP-POD-04")
def test_the_pods_command_reads_every_file(
    warming: PrefetchWorld, artifact: Artifact, tmp_path: Path
) -> None:
    """The Pod's command reads every file and ends, with only a shell, find and sha256sum."""
    warming.prefetch(artifact)
    pod = warming.rendered(3)[0]
    assert pod["spec"]["restartPolicy"] != "Always"
    weights = tmp_path / "weights"
    for path in FILES:
        (weights / path).parent.mkdir(parents=True, exist_ok=True)
        (weights / path).write_text(path, encoding="utf-8")
    hashes = run(pod, weights, tmp_path / "bin")
    unread = [path for path in FILES if hashlib.sha256(path.encode()).hexdigest() not in hashes]
    assert not unread


def run(pod: Json, weights: Path, tools: Path) -> str:
    """Run a Pod's command here, with a folder for its volume; return all that sha256sum said."""
    tools.mkdir()
    found = {tool: shlex.quote(shutil.which(tool) or tool) for tool in (*TOOLS, "tee")}
    hashes = tools / "hashes"
    hashes.touch()
    for tool in TOOLS:
        copy = f" | {found['tee']} -a {shlex.quote(str(hashes))}" if tool == "sha256sum" else ""
        (tools / tool).write_text(f'#!/bin/sh\n{found[tool]} "$@"{copy}\n', encoding="utf-8")
        (tools / tool).chmod(0o755)
    container, inside = pod["spec"]["containers"][0], mount(pod, "csi")["mountPath"]
    words = [
        container.get("workingDir", str(tools)),
        *container["command"],
        *container.get("args", []),
    ]
    folder, program, *arguments = (word.replace(inside, str(weights)) for word in words)
    assert Path(program).name in TOOLS
    done = subprocess.run(  # noqa: S603 - the command under test, in a folder of its own
        [str(tools / Path(program).name), *arguments],
        env={"PATH": str(tools)},
        cwd=folder,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, f"the command failed: {done.stderr}"
    return hashes.read_text(encoding="utf-8")


@pytest.mark.rule("MP-POD-06")
def test_the_pod_inherits_no_queue_label(warming: PrefetchWorld, artifact: Artifact) -> None:
    """A queue label on the prefetch does not reach the Pods."""
    queue = {"kueue.x-k8s.io/queue-name": "team-queue", "team": "a"}
    warming.prefetch(artifact, labels=queue)
    for pod in warming.rendered(3):
        assert "kueue.x-k8s.io/queue-name" not in pod["metadata"].get("labels", {})


@pytest.mark.rule("MP-POD-07")
def test_the_pods_image_follows_the_setting(warming: PrefetchWorld, artifact: Artifact) -> None:
    """Pods have the default image, and those of a later prefetch the one that the Setting names."""
    warming.prefetch(artifact)
    images = {pod["spec"]["containers"][0]["image"] for pod in warming.rendered(3)}
    assert images == {"gpustack/mirrored-python:3.12-alpine"}
    wanted = "registry.example/busybox:1.36"
    warming.world.set_setting("model-prefetch-warmup-image", wanted)
    for name, seconds in (("soon", 2), ("later", 58)):  # a Setting may take a minute
        warming.world.advance(seconds)
        warming.prefetch(artifact, name)
        images = {pod["spec"]["containers"][0]["image"] for pod in warming.rendered(3, name)}
        if images == {wanted}:
            break
    assert images == {wanted}


@pytest.mark.rule("MP-POD-01")
@pytest.mark.feature("additions")
def test_a_tainted_node_is_warmed_by_a_bound_pod(
    warming: PrefetchWorld, artifact: Artifact
) -> None:
    """A taint that keeps others off, or evicts them, does neither to the Pod."""
    for node, effect in (("node-b", "NoSchedule"), ("node-c", "NoExecute")):
        taint = {"key": "dedicated", "value": "inference", "effect": effect}
        warming.api.patch("v1", "Node", node, {"spec": {"taints": [taint]}})
    warming.world.advance(0)
    warming.prefetch(artifact)
    warming.rendered(3)
    warming.world.until(
        lambda: [pod["spec"].get("nodeName") for pod in warming.pods()] == list(NODES),
        "every Pod is bound to its node",
        within_seconds=60,
    )
    assert toleration(warming.pods()[-1], taint), f"the Pod of node-c does not tolerate {taint}"


@pytest.mark.rule("MP-POD-01")
@WITH_ADDITION
def test_a_target_that_lacks_the_content_gets_a_pod(
    warming: PrefetchWorld, artifact: Artifact, *, addition: bool
) -> None:
    """A target with another tree has a Pod; with our addition, one with this tree has none."""
    for node in NODES[:2]:
        warming.register(node)
    warming.report("node-a", warming.entry(artifact))
    warming.report("node-b", warming.entry(artifact.with_digest("sha256:" + "cd" * 32)))
    warming.prefetch(artifact)

    def warmed() -> list[str]:
        return [node for node in map(node_of, warming.pods()) if addition or node != "node-a"]

    warming.world.expect("nodes with a Pod", warmed, ["node-b", "node-c"])
    warming.world.stay_idle(5)
    assert warmed() == ["node-b", "node-c"], "nodes with a Pod"


@pytest.mark.rule("MP-POD-05")
def test_a_node_downloads_once_and_the_pod_ends(worlds: Worlds) -> None:
    """Warming and a later consumer cost the hub one download; the Pod that did it has ended."""
    world = worlds(worker=True)
    warming = PrefetchWorld(world)
    warming.store()
    warming.binding()
    artifact = world.artifact()
    warming.prefetch(artifact)
    warming.wait("Available", "True")
    consumer = world.pod(artifact)
    consumer.wait_until_running()
    assert world.node.read_pod(consumer, "config.json") == b'{"hidden_size": 8}\n'
    sent = world.hub.requests.sent_bytes("*", host="cdn")
    assert sent == len(artifact.tree.contents()["model.safetensors"])

    def running() -> list[Json]:
        return [pod for pod in warming.pods() if pod["status"].get("phase") != "Succeeded"]

    world.until(lambda: not running(), "the warm-up Pod has ended", within_seconds=120)
    world.stay_idle(600)
    assert running() == []
