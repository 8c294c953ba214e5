"""prefetch#the-warm-up-pod: the Pod that a prefetch creates on each node."""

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
from spec_tests.conditions import resolves
from spec_tests.consumers import mount, volumes
from spec_tests.judging import OVERLAPS, WITH_ADDITION
from spec_tests.model_scope import ModelScopeWorld
from spec_tests.pods import Artifact
from spec_tests.scenario import Worlds
from spec_tests.strict_dict import only
from spec_tests.warming import PrefetchWorld, in_pool, node_of

pytestmark = pytest.mark.worker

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


def live_pods(warming: PrefetchWorld, name: str = "warm", namespace: str = "team-a") -> list[Json]:
    """Return the Pods of a prefetch that have neither ended nor been deleted."""
    return [
        pod
        for pod in warming.pods(name, namespace)
        if pod["status"].get("phase") not in {"Succeeded", "Failed"}
        and not pod["metadata"].get("deletionTimestamp")
    ]


def wait_for_pods(warming: PrefetchWorld, *nodes: str, name: str = "warm") -> None:
    """Wait until a prefetch has one live Pod on each of these nodes, and no other."""
    warming.expect(
        f"the nodes with a live warm-up Pod of {name}",
        lambda: [*map(node_of, live_pods(warming, name))],
        list(nodes),
    )


def identities(pods: list[Json]) -> list[str]:
    """Return the node and the UID of each Pod."""
    return [f"{node_of(pod)} {pod['metadata']['uid']}" for pod in pods]


def wait_for_volumes(warming: PrefetchWorld, artifact: Artifact, name: str = "warm") -> None:
    """Wait until a prefetch's warm-up Pods, one per node, have `artifact` as their CSI volume."""
    expected: Json = {
        "driver": contract.DRIVER,
        "readOnly": True,
        "volumeAttributes": artifact.attributes,
        "nodePublishSecretRef": None,
    }
    if artifact.token:
        expected["nodePublishSecretRef"] = {"name": f"{artifact.name}-token"}

    def mounted() -> list[Json]:
        found = []
        for pod in live_pods(warming, name, artifact.namespace):
            for csi in volumes(pod, "csi"):
                found.append({key: csi.get(key) for key in expected})
        return found

    warming.expect(
        f"the CSI volumes of the warm-up Pods of {artifact.namespace}/{name}",
        mounted,
        [expected] * len(NODES),
    )


@pytest.mark.rule("MP-POD-01")
@OVERLAPS
def test_every_target_has_one_pod_owned_by_the_prefetch(
    warming: PrefetchWorld, artifact: Artifact
) -> None:
    """A prefetch targets three nodes that do not finish for ten minutes. Each must have one warm-up
    Pod, which the prefetch controls and which is not replaced.
    """
    created = warming.prefetch(artifact)
    pods = warming.rendered(3)
    for pod in pods:
        owners = pod["metadata"]["ownerReferences"]
        owner = only((each for each in owners if each.get("controller")), "controlling owner")
        assert owner["uid"] == created["metadata"]["uid"], "the UID of a warm-up Pod's controller"
    warming.world.advance(600)
    assert [node_of(pod) for pod in warming.pods()] == list(NODES), (
        "the nodes with a warm-up Pod after ten minutes"
    )
    assert identities(warming.pods()) == identities(pods), (
        "the warm-up Pods after ten minutes, against the first ones"
    )


@pytest.mark.rule("MP-POD-01")
def test_a_new_worker_keeps_the_pods(warming: PrefetchWorld, artifact: Artifact) -> None:
    """One of three warm-up Pods is deleted while the worker is down. The new worker must replace
    that one, and neither replace nor double the others.
    """
    warming.prefetch(artifact)
    *kept, lost = warming.rendered(3)
    with warming.world.worker_stopped():
        warming.evict(lost)
    warming.world.stay_idle(30)
    wait_for_pods(warming, *NODES)
    assert identities(warming.pods()[:2]) == identities(kept), (
        "the other warm-up Pods after a restart, against those before it"
    )


@pytest.mark.rule("MP-POD-01")
def test_a_node_that_leaves_the_targets_loses_its_pod(
    warming: PrefetchWorld, artifact: Artifact
) -> None:
    """The targets shrink and grow, one warm-up Pod is deleted, and its successor fails. Each target
    must then have one live Pod, and the Pod of the untouched node must be the same.
    """
    warming.prefetch(artifact)
    kept = warming.rendered(3)[1:2]
    warming.label("node-b", {"pool": "b"})
    warming.change("ModelPrefetch", "warm", placement=in_pool("b"))
    wait_for_pods(warming, "node-b")
    warming.label("node-c", {"pool": "b"})
    wait_for_pods(warming, "node-b", "node-c")
    warming.evict(live_pods(warming)[1])
    wait_for_pods(warming, "node-b", "node-c")
    name = live_pods(warming)[1]["metadata"]["name"]
    failed = {"status": {"phase": "Failed"}}
    warming.world.come_to_rest()
    warming.api.patch("v1", "Pod", name, failed, namespace="team-a", subresource="status")
    warming.did("the warm-up Pod of node-c failed")
    wait_for_pods(warming, "node-b", "node-c")
    assert identities(live_pods(warming)[:1]) == identities(kept), (
        "the warm-up Pod of node-b, which was a target all along"
    )


@pytest.mark.rule("MP-POD-01")
def test_many_targets_all_get_a_pod(worlds: Worlds) -> None:
    """A prefetch with a name of 63 characters and a minReady of 1 targets ten nodes. All names
    have dots. Every node must get a warm-up Pod, without any further event.
    """
    nodes = tuple(f"ip-{number}.ec2.internal" for number in range(10))
    name = "w" * 58 + "-v1.5"
    warming = PrefetchWorld(worlds(nodes=nodes, worker=True, plugins=False))
    warming.store()
    warming.binding()
    warming.prefetch(warming.model("model"), name, minReady=1)
    wait_for_pods(warming, *nodes, name=name)


@pytest.mark.rule("MP-RES-09")
def test_the_pods_are_deleted_with_their_prefetch(
    warming: PrefetchWorld, artifact: Artifact
) -> None:
    """One of two prefetches of an artifact is deleted and created again. Its Pods must go and come
    back, and those of the other must stay.
    """
    for name in ("warm", "other"):
        warming.prefetch(artifact, name)
    warming.rendered(3)
    others = identities(warming.rendered(3, "other"))
    warming.remove("ModelPrefetch", "warm")
    warming.expect("the Pods of the prefetch", lambda: identities(warming.pods()), [])
    warming.prefetch(artifact)
    wait_for_pods(warming, *NODES)
    assert identities(warming.pods("other")) == others, "the Pods of the prefetch that was kept"


@pytest.mark.rule("MP-POD-02")
def test_the_pod_has_the_same_volume_as_a_consumer(warming: PrefetchWorld) -> None:
    """Two namespaces use the same names for different models. One prefetch waits for a private
    artifact, and then names two public ones of one digest in turn. The last is deleted and created
    again. Every Pod must have the read-only volume of its current artifact, with a Secret only if
    that has one.
    """
    warming.binding(namespace="team-b")
    theirs = warming.model("model", 2_000, "team-b")
    private = warming.locked_model("model")
    warming.prefetch(theirs, namespace="team-b")
    warming.prefetch(private)
    wait_for_volumes(warming, theirs)
    assert identities(warming.pods()) == [], "the warm-up Pods of an artifact without a digest"
    warming.unlock(private)
    wait_for_volumes(warming, private)
    public = warming.world.artifact("public-0.5b")
    warming.change("ModelPrefetch", "warm", artifactRef={"name": public.name})
    wait_for_volumes(warming, public)
    twin = warming.world.artifact("twin")
    warming.change("ModelPrefetch", "warm", artifactRef={"name": twin.name})
    wait_for_volumes(warming, twin)
    warming.remove("ModelArtifact", twin.name)
    twin = warming.world.artifact("twin")
    warming.did("its artifact was deleted and created again")
    wait_for_volumes(warming, twin)
    wait_for_volumes(warming, theirs)


@pytest.mark.rule("MP-POD-02")
@pytest.mark.feature("modelscope")
def test_the_pod_has_the_secret_of_a_model_scope_artifact(warming: PrefetchWorld) -> None:
    """A private artifact of ModelScope is prefetched. Every Pod's volume must name its Secret."""
    scope = ModelScopeWorld(warming.world)
    artifact = scope.unresolved("model", scope.repository(private=True))
    resolves(warming.world, artifact)
    warming.prefetch(artifact)
    wait_for_volumes(warming, artifact)


@pytest.mark.rule("MP-POD-03")
def test_the_pod_satisfies_the_restricted_standard(
    warming: PrefetchWorld, artifact: Artifact
) -> None:
    """A warm-up Pod is rendered. It must meet the restricted Pod Security standard: nothing of the
    host, no privilege, no root user, no capability, and a seccomp profile.
    """
    warming.prefetch(artifact)
    spec = warming.rendered(3)[0]["spec"]
    shared = [key for key in ("hostNetwork", "hostPID", "hostIPC") if spec.get(key)]
    assert shared == [], "the host's namespaces that the warm-up Pod uses"
    allowed = {"name", "csi", "emptyDir", "projected", "configMap", "downwardAPI", "secret"}
    allowed |= {"ephemeral", "persistentVolumeClaim", "image"}
    kinds = [kind for volume in spec["volumes"] for kind in volume if kind not in allowed]
    assert kinds == [], "the warm-up Pod's kinds of volume that the standard forbids"
    of_pod = spec.get("securityContext", {})
    for container in spec["containers"] + spec.get("initContainers", []):
        context = {**of_pod, **container.get("securityContext", {})}
        capabilities = context.get("capabilities", {})
        seccomp = context.get("seccompProfile", {})
        demands = {
            "no hostPort": not any(port.get("hostPort") for port in container.get("ports", [])),
            "allowPrivilegeEscalation: false": context.get("allowPrivilegeEscalation") is False,
            "ALL in capabilities.drop": "ALL" in capabilities.get("drop", ()),
            "no added capability": set(capabilities.get("add", ())) <= {"NET_BIND_SERVICE"},
            "runAsNonRoot: true": context.get("runAsNonRoot") is True,
            "no runAsUser: 0": 0 not in {context.get("runAsUser"), of_pod.get("runAsUser")},
            # kubelet would refuse to start an image whose own user is root.
            "a runAsUser, since the image is any with a shell": "runAsUser" in context,
            "a seccomp profile": seccomp.get("type") in {"RuntimeDefault", "Localhost"},
            "no privileged: true": not context.get("privileged"),
        }
        for demand, met in demands.items():
            assert met, f"the warm-up container must have {demand}; its context is {context}"


FILES: Final = ("config.json", ".hidden", "a b/with space.bin", "deep/er/still/x", "-dash")


@pytest.mark.rule("MP-POD-04")
def test_the_pods_command_reads_every_file(
    warming: PrefetchWorld, artifact: Artifact, tmp_path: Path
) -> None:
    """The warm-up Pod's command is run on hidden, nested and oddly named files, with only a shell,
    find and sha256sum. It must hash every file and exit with 0.
    """
    warming.prefetch(artifact)
    pod = warming.rendered(3)[0]
    assert pod["spec"]["restartPolicy"] != "Always", (
        "restartPolicy of the warm-up Pod, which has to end"
    )
    weights = tmp_path / "weights"
    for path in FILES:
        (weights / path).parent.mkdir(parents=True, exist_ok=True)
        (weights / path).write_text(path, encoding="utf-8")
    hashes = run(pod, weights, tmp_path / "bin")
    unread = [path for path in FILES if hashlib.sha256(path.encode()).hexdigest() not in hashes]
    assert unread == [], "the files of the volume that the warm-up command did not hash"


def run(pod: Json, weights: Path, tools: Path) -> str:
    """Run a Pod's command here, with a folder for its volume; return all that sha256sum said."""
    tools.mkdir()
    found = {tool: shlex.quote(shutil.which(tool) or tool) for tool in (*TOOLS, "tee")}
    hashes = tools / "hashes"
    hashes.touch()
    for tool in TOOLS:
        command = f'{found[tool]} "$@"'
        if tool == "sha256sum":
            command += f" | {found['tee']} -a {shlex.quote(str(hashes))}"
        (tools / tool).write_text(f"#!/bin/sh\n{command}\n", encoding="utf-8")
        (tools / tool).chmod(0o755)
    container = pod["spec"]["containers"][0]
    inside = mount(pod, "csi")["mountPath"]
    words = [
        container.get("workingDir", str(tools)),
        *container["command"],
        *container.get("args", []),
    ]
    folder, program, *arguments = (word.replace(inside, str(weights)) for word in words)
    assert Path(program).name in TOOLS, f"the warm-up Pod may need only {TOOLS}, but runs {program}"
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
    assert done.returncode == 0, (
        f"the exit code of the warm-up command with only {TOOLS}, which printed {done.stderr!r}"
    )
    return hashes.read_text(encoding="utf-8")


@pytest.mark.rule("MP-POD-06")
def test_the_pod_inherits_no_queue_label(warming: PrefetchWorld, artifact: Artifact) -> None:
    """A prefetch, its artifact and its binding have Kueue's queue label. No warm-up Pod may have
    it.
    """
    label = "kueue.x-k8s.io/queue-name"
    labels = {label: "team-queue", "team": "a"}
    for kind, name in (("ModelArtifact", artifact.name), ("ModelStoreBinding", "grant")):
        warming.api.patch(
            contract.API, kind, name, {"metadata": {"labels": labels}}, namespace="team-a"
        )
    warming.prefetch(artifact, labels=labels)
    for pod in warming.rendered(3):
        assert pod["metadata"].get("labels", {}).get(label) is None, f"the warm-up Pod's {label}"


@pytest.mark.rule("MP-POD-07")
def test_the_pods_image_follows_the_setting(warming: PrefetchWorld, artifact: Artifact) -> None:
    """The Setting of the warm-up image changes after a first prefetch. Earlier Pods must have the
    default image, and within a minute the new Pods of any prefetch must have the Setting's.
    """
    warming.prefetch(artifact)
    images = {pod["spec"]["containers"][0]["image"] for pod in warming.rendered(3)}
    assert images == {"gpustack/mirrored-python:3.12-alpine"}, (
        "the warm-up Pods' images without a Setting"
    )
    wanted = f"registry.example:5000/tools/busybox:1.36@sha256:{'ab' * 32}"
    warming.world.set_setting("model-prefetch-warmup-image", wanted)
    for name, seconds in (("soon", 2), ("later", 58)):  # a Setting may take a minute
        warming.world.advance(seconds)
        warming.prefetch(artifact, name)
        images = {pod["spec"]["containers"][0]["image"] for pod in warming.rendered(3, name)}
        if images == {wanted}:
            break
    assert images == {wanted}, "the images of a new prefetch, a minute after the Setting changed"
    for pod in warming.pods():
        warming.evict(pod)
    warming.expect(
        "the images of the first prefetch's new Pods",
        lambda: {pod["spec"]["containers"][0]["image"] for pod in live_pods(warming)},
        {wanted},
    )


@pytest.mark.rule("MP-POD-01")
@WITH_ADDITION
def test_a_tainted_node_is_warmed_by_a_bound_pod(
    warming: PrefetchWorld, artifact: Artifact, *, addition: bool
) -> None:
    """Two of three targets have taints that keep other Pods off. Every warm-up Pod must be bound to
    its node all the same. Beyond the contract, it must also tolerate a taint that evicts.
    """
    effects = {"node-b": "NoSchedule", "node-c": "NoSchedule"}
    if addition:
        effects["node-c"] = "NoExecute"
    for node, effect in effects.items():
        taint = {"key": "dedicated", "value": node, "effect": effect}
        taints = [{"key": "nvidia.com/gpu", "effect": "NoSchedule"}, taint]
        warming.api.patch("v1", "Node", node, {"spec": {"taints": taints}})
    warming.world.advance(0)
    warming.prefetch(artifact)
    warming.expect(
        "the nodes to which the warm-up Pods are bound, two of them tainted,",
        lambda: [pod["spec"].get("nodeName") for pod in warming.pods()],
        list(NODES),
    )
    if addition:
        assert toleration(warming.pods()[-1], taint), f"the Pod of node-c does not tolerate {taint}"


@pytest.mark.rule("MP-POD-01")
@WITH_ADDITION
def test_a_target_that_lacks_the_content_gets_a_pod(
    warming: PrefetchWorld, artifact: Artifact, *, addition: bool
) -> None:
    """One of three targets holds the model, which meets minReady. The others must get a Pod and
    keep it while they download, and a target that loses its copy must get one again. Beyond the
    contract, the target that holds the model gets none.
    """
    for node in NODES:
        warming.register(node)
    warming.report("node-a", warming.entry(artifact))
    warming.report("node-b", warming.entry(artifact.with_digest("sha256:" + "cd" * 32)))
    warming.prefetch(artifact, minReady=1)

    def warmed() -> list[str]:
        nodes = [node_of(pod) for pod in warming.pods()]
        if addition:
            return nodes
        return [node for node in nodes if node != "node-a"]

    warming.expect("the nodes with a warm-up Pod", warmed, ["node-b", "node-c"])
    before = identities(warming.pods()[-2:])
    warming.report("node-b", warming.entry(artifact, "Downloading", downloadedBytes=1))
    warming.world.stay_idle(5)
    assert warmed() == ["node-b", "node-c"], "the nodes with a warm-up Pod while node-b downloads"
    assert identities(warming.pods()[-2:]) == before, "the Pods after node-b began to download"
    for node in NODES[1:]:
        warming.report(node, warming.entry(artifact))
    for pod in warming.pods():
        warming.evict(pod)
    warming.report("node-a")
    warming.report("node-b", warming.entry(artifact, "Downloading", downloadedBytes=1))
    warming.expect(
        "the nodes with a warm-up Pod, of the two that lost their copy,",
        lambda: [node for node in map(node_of, warming.pods()) if node != "node-c"],
        ["node-a", "node-b"],
    )


@pytest.mark.rule("MP-POD-05")
@OVERLAPS
def test_a_node_downloads_once_and_the_pod_ends(worlds: Worlds) -> None:
    """A prefetch warms a node, and a consumer then mounts the model there. The hub must send the
    weights once, and the warm-up Pod must end and not run again.
    """
    world = worlds(worker=True)
    warming = PrefetchWorld(world)
    warming.store()
    warming.binding()
    artifact = world.artifact()
    warming.prefetch(artifact)
    warming.wait("Available", "True")
    consumer = world.pod(artifact)
    consumer.wait_until_running()
    assert world.node.read_pod(consumer, "config.json") == b'{"hidden_size": 8}\n', (
        "config.json as a consumer reads it after the warm-up"
    )
    sent = world.hub.requests.sent_bytes("*", host="cdn")
    assert sent == len(artifact.tree.contents()["model.safetensors"]), (
        "the bytes of model.safetensors that the hub sent for the warm-up and a consumer"
    )

    def running() -> list[Json]:
        return [pod for pod in warming.pods() if pod["status"].get("phase") != "Succeeded"]

    world.until(lambda: not running(), "the warm-up Pod has ended", within_seconds=120)
    world.stay_idle(600)
    assert identities(running()) == [], "the warm-up Pods that run again on a node with the model"
