"""Pod startup overhead beyond the download, measured on the cluster of `make cluster`.

Twenty Pods on two nodes each wait for a different model, which takes 5 to 180 seconds under a
bandwidth limit. The overhead is the first CSI call, the mount and the container start.
"""

import re
import secrets
import shutil
import sys
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from statistics import median, quantiles
from time import monotonic
from typing import Any, Final

from gpustack_delivery.api_types.resources import PODS
from gpustack_delivery.decisions.pods.pulling import PULL_EARLY_LABEL
from gpustack_delivery.kube.client import connect
from gpustack_delivery.ports import ListSelection
from spec_tests.waiting import eventually
from tests.cluster import programs, registry
from tests.cluster.cluster import NAMESPACE, Cluster, resolved
from tests.cluster.config import CONTROL_PLANE, Config
from tests.cluster.pods import plain_pod, pod, warnings
from tests.performance.bench import Bench
from tests.performance.rows import (
    POD,
    POD_BASELINE,
    POD_DELETED,
    POD_EARLY,
    POD_P95,
    POD_SERIAL,
    MeasuredRow,
)

_NODES: Final = ("node-1", "node-2")
_PODS_PER_NODE: Final = 10
_SECONDS: Final = (5, 180)
_MIB_PER_SECOND: Final = 4
_EARLY_SECONDS: Final = 40
_SETTINGS: Final = ("model-artifact-huggingface-endpoint", "model-store-download-bandwidth")
_PUBLISHED: Final = re.compile(r"published: digest=(\S+) seconds=([\d.]+)")


def waiting(bench: Bench) -> list[MeasuredRow]:
    """Measure Pod startup time beyond the download, and the deletion of a Pod that still waits."""
    cluster, baseline = _cluster(), baseline_start_seconds()
    if cluster is None or baseline is None:
        bench.not_run("needs the cluster of `make cluster`")
        return []
    sizes = {f"m{number}": size for number, size in enumerate(_sizes() * len(_NODES))}
    with _hub(cluster, {**sizes, "long": _MIB_PER_SECOND * 240}), _namespace(cluster) as namespace:
        artifacts = {name: resolved(cluster, namespace, name, f"bench/{name}") for name in sizes}
        bench.log(f"{len(sizes)} Pods wait for downloads of {_SECONDS[0]} to {_SECONDS[1]} s")
        pods = [
            pod(name, artifact, _NODES[number // _PODS_PER_NODE])
            for number, (name, artifact) in enumerate(artifacts.items())
        ]
        durations = _until_running(cluster, namespace, pods)
        download_seconds = _downloads(cluster)
        overhead = sorted(
            durations[name] - download_seconds[_digest(artifacts[name])] for name in sizes
        )
        bench.log(f"beyond the download: {', '.join(f'{seconds:.1f}' for seconds in overhead)} s")
        deletion_seconds = _deleted(cluster, resolved(cluster, namespace, "long", "bench/long"))
    p95 = quantiles(overhead, n=20)[-1]
    return [
        POD.median_of([median(overhead)]),
        POD_P95.median_of([p95]),
        POD_BASELINE.median_of([baseline]),
        POD_DELETED.median_of([deletion_seconds]),
    ]


def pulling_early(bench: Bench) -> list[MeasuredRow]:
    """Time a Pod that needs a slow image and a slow model, with and without early image pull."""
    cluster = _cluster()
    if cluster is None or not shutil.which(registry.PROGRAM):
        bench.not_run(f"needs the cluster of `make cluster`, and {registry.PROGRAM}")
        return []
    mebibytes = _MIB_PER_SECOND * _EARLY_SECONDS
    run = secrets.token_hex(4)  # nodes keep the models and images of earlier runs
    sizes = {f"{name}-{run}": mebibytes for name in ("download", "early", "serial")}
    with (
        _hub(cluster, sizes),
        registry.slow_registry(cluster.config, _MIB_PER_SECOND << 20) as images,
        _namespace(cluster) as namespace,
    ):
        pods = {"pull": plain_pod("pull", namespace, _NODES[1])}
        for model in sizes:
            name, artifact = (
                model.partition("-")[0],
                resolved(cluster, namespace, model, f"bench/{model}"),
            )
            pods[name] = pod(name, artifact, _NODES[0])
        for name in ("pull", "early", "serial"):
            (container,) = pods[name]["spec"]["containers"]
            container["image"] = images.push(f"{name}-{run}", mebibytes << 20)
            del container["command"]
        pods["early"]["metadata"]["labels"] = {PULL_EARLY_LABEL: "true"}
        took: dict[str, float] = {}
        for names in (("pull", "download"), ("early",), ("serial",)):
            bench.log(f"starting: {', '.join(names)}")
            took |= _until_running(cluster, namespace, [pods[name] for name in names])
    bench.log(", ".join(f"{name} {seconds:.1f} s" for name, seconds in took.items()))
    longer = [max(took["pull"], took["download"])]
    return [
        POD_EARLY.compare([took["early"]], longer),
        POD_SERIAL.compare([took["serial"]], longer),
    ]


def baseline_start_seconds() -> float | None:
    """Return the median start of five Pods without a volume; None without a cluster."""
    cluster = _cluster()
    if cluster is None:
        return None
    durations: dict[str, float] = {}
    with _namespace(cluster) as namespace:
        for name in (f"plain-{number}" for number in range(5)):
            durations |= _until_running(cluster, namespace, [plain_pod(name, namespace)])
    return median(durations.values())


@contextmanager
def _namespace(cluster: Cluster) -> Iterator[str]:
    """Yield a namespace that is deleted on exit."""
    namespace = cluster.namespace("bench")
    try:
        yield namespace
    finally:
        cluster.kubectl("delete", "namespace", namespace)


def _cluster() -> Cluster | None:
    config = Config.from_environment()
    return Cluster(programs.find(config)) if config.pid("api-server", CONTROL_PLANE) else None


def _sizes() -> list[int]:
    """Return model sizes in MiB, chosen so that concurrent downloads finish at even intervals."""
    first, last = _SECONDS
    size, before, found = 0.0, 0.0, []
    for number in range(_PODS_PER_NODE):
        end = first + (last - first) * number / (_PODS_PER_NODE - 1)
        size += _MIB_PER_SECOND * (end - before) / (_PODS_PER_NODE - number)
        found.append(max(int(size), 1))
        before = end
    return found


@contextmanager
def _hub(cluster: Cluster, sizes: Mapping[str, int]) -> Iterator[None]:
    """Serve models of the given sizes in MiB under a bandwidth limit; restore Settings on exit."""
    config, file = cluster.config, cluster.config.folder / "bench-hub.url"
    before = {name: _setting(cluster, name) for name in _SETTINGS}
    file.unlink(missing_ok=True)
    program = (sys.executable, Path(__file__).parents[1] / "cluster" / "hub.py", config.server)
    repositories = [f"bench/{name}={size}M" for name, size in sizes.items()]
    command = config.inside(CONTROL_PLANE, *program, file, *repositories)
    config.start("bench-hub", CONTROL_PLANE, command)
    try:
        eventually(lambda: file.exists() and file.read_text(), "a hub", timeout_seconds=600)
        url = file.read_text()
        for name, value in zip(_SETTINGS, (url, f"{_MIB_PER_SECOND}Mi"), strict=True):
            cluster.set_setting(name, value)
        yield
    finally:
        for name, value in before.items():
            cluster.set_setting(name, value)
        config.kill("bench-hub", CONTROL_PLANE)


def _setting(cluster: Cluster, name: str) -> str:
    found = cluster.get("settings.gpustack.ai", name, NAMESPACE)
    return str(found["status"]["value"])


def _until_running(
    cluster: Cluster, namespace: str, pods: list[dict[str, Any]]
) -> dict[str, float]:
    """Create Pods; return how many seconds each took until its container ran."""
    selection = ListSelection(PODS, namespace)
    with closing(connect(str(cluster.config.kubeconfig))) as kube:
        version = kube.list_page(selection, "").resource_version
        created = {}
        for body in pods:
            created[body["metadata"]["name"]] = monotonic()
            kube.create(PODS, body, namespace)
        durations: dict[str, float] = {}
        while len(durations) < len(pods):
            for change in kube.watch(selection, version):
                version = change.object["metadata"]["resourceVersion"]
                name = change.object["metadata"].get("name")  # a bookmark has none
                if name in created and change.object.get("status", {}).get("phase") == "Running":
                    durations.setdefault(name, monotonic() - created[name])
                if len(durations) == len(pods):
                    break
    return durations


def _downloads(cluster: Cluster) -> dict[str, float]:
    """Return each digest's download time from the plugins' logs."""
    plugins = "app.kubernetes.io/component=model-manager"
    where = ("-n", NAMESPACE, "-l", plugins, "-c", "main", "--tail=-1")
    return {
        digest: float(text) for digest, text in _PUBLISHED.findall(cluster.kubectl("logs", *where))
    }


def _digest(artifact: dict[str, Any]) -> str:
    return str(artifact["status"]["resolved"]["manifestDigest"])


def _deleted(cluster: Cluster, artifact: dict[str, Any]) -> float:
    """Return the seconds needed to delete a Pod whose mount call is blocked."""
    namespace = artifact["metadata"]["namespace"]
    body = pod("deleted", artifact, _NODES[0])
    body["spec"]["terminationGracePeriodSeconds"] = 30  # with 0, deletion ignores the volume
    cluster.apply(body)
    eventually(
        lambda: any("materializing" in text for text in warnings(cluster, "deleted", namespace)),
        "the Pod's materializing event",
        timeout_seconds=60,
    )
    warned_at = monotonic()  # kubelet calls again after half a second, and that call waits
    eventually(lambda: monotonic() > warned_at + 5, "the next call", timeout_seconds=60)
    started = monotonic()
    cluster.kubectl("delete", "pod", "deleted", "-n", namespace, "--timeout=5m")
    return monotonic() - started
