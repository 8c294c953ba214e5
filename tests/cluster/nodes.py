"""Nodes: each a containerd, a kubelet and a kube-proxy in namespaces of their own, with a disk.

Stopping a node kills it without a graceful shutdown, and keeps its disk.
"""

import re
from collections.abc import Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from tests.cluster import image_store
from tests.cluster.config import (
    CONTROL_PLANE,
    SERVICES,
    ClusterUnavailable,
    Config,
    ProgramFailed,
    last_lines,
)
from tests.cluster.control_plane import kubeadm_file
from tests.cluster.images import PAUSE, Image
from tests.cluster.waiting import eventually

_CGROUPS: Final = Path("/sys/fs/cgroup")
_EXITS_OF_A_FAILURE: Final = 3
"""A program that exits this often while its node starts will not recover."""
_CONTAINERD: Final = """\
version = 2
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "{pause}"
  restrict_oom_score_adj = true
[plugins."io.containerd.grpc.v1.cri".cni]
  # containerd 2.1 added the second key, and 2.4 removed the first. Both may stand here only because
  # this file has version 2: in a later one, containerd 2.1 refuses them together.
  bin_dir = "{plugins}"
  bin_dirs = ["{plugins}"]
  conf_dir = "{disk}/cni"
[plugins."io.containerd.grpc.v1.cri".registry]
  config_path = "{registries}"
"""
_POD_NETWORK: Final = """\
{{"cniVersion": "0.4.0", "name": "pods", "plugins": [
  {{"type": "bridge", "bridge": "pods", "isGateway": true, "hairpinMode": true,
   "ipam": {{"type": "host-local", "dataDir": "/run/cni", "ranges": [[{{"subnet": "{pods}"}}]],
            "routes": [{{"dst": "0.0.0.0/0"}}]}}}},
  {{"type": "portmap", "capabilities": {{"portMappings": true}}}}]}}
"""
_KUBELET: Final = """\
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication:
  x509: {{clientCAFile: {certificates}/ca.crt}}
  anonymous: {{enabled: false}}
  webhook: {{enabled: true}}
authorization: {{mode: Webhook}}
# Signed by the cluster CA, as with many providers, and valid for every node.
tlsCertFile: {certificates}/apiserver.crt
tlsPrivateKeyFile: {certificates}/apiserver.key
cgroupDriver: cgroupfs
failSwapOn: false
clusterDNS: [{dns}]
resolvConf: {disk}/resolv.conf
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
evictionHard: {{memory.available: 100Mi, nodefs.available: 2%, imagefs.available: 2%}}
imageGCHighThresholdPercent: 100
"""
_PROXY: Final = """\
apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
clientConnection: {{kubeconfig: {certificates}/super-admin.conf}}
clusterCIDR: 10.90.0.0/16
hostnameOverride: {node}
# Set no sysctls: some are the host's, and none exists until the host has loaded nf_conntrack.
conntrack: {{maxPerCore: 0, min: 0, tcpEstablishedTimeout: 0s, tcpCloseWaitTimeout: 0s}}
# Otherwise a reply between two Pods of one node bypasses the Service, unless the host
# has loaded br_netfilter.
iptables: {{masqueradeAll: true}}
"""


def name(node: int) -> str:
    """Return a node's object name and hostname."""
    return f"node-{node}"


def start(config: Config, node: int, images: Sequence[Image]) -> None:
    """Start a node with some images on its disk, and wait until it is ready.

    Raises:
        ProgramFailed: the node has ended, or one of its programs keeps exiting.
    """
    start_containerd(config, node, images)
    load(config, node, images)
    config.run(*enter(config, node), "touch", "/run/images")
    ready = ("kubectl", "wait", "--for=condition=Ready", f"node/{name(node)}", "--timeout=5s")
    _wait_for(config, node, "kubelet", config.inside(CONTROL_PLANE, *ready))


def start_containerd(config: Config, node: int, images: Sequence[Image]) -> None:
    """Start a node without its kubelet, and wait until containerd answers."""
    disk, machine = config.disk(node), name(node)
    for folder in ("cni", "lib", "log"):
        (disk / folder).mkdir(parents=True, exist_ok=True)
    connect(config, node)
    _configure(config, node)
    if not (disk / "lib" / "containerd").exists():
        image_store.provide(config, images, disk / "lib" / "containerd")
        _record_loaded(config, node, images)
    for exits in (disk / "log").glob("*.exits"):
        exits.unlink()
    if not config.pid(machine, machine):
        _boot(config, node)
    # Until the node has its own /run, the host's containerd would answer.
    answers = "test -e /run/node-is-set-up && ctr version"
    _wait_for(config, node, "containerd", [*enter(config, node), "sh", "-c", answers])


def _boot(config: Config, node: int) -> None:
    machine = name(node)
    _remove_cgroups(config, machine)  # left by a node that ended by itself
    extra_env = {
        "NODE": machine,
        "ADDRESS": config.address(node),
        "DISK": str(config.disk(node)),
        "NETWORK": str(config.network(machine)),
        "CGROUPS": " ".join(map(str, _make_cgroups(config, machine))),
    }
    config.start(machine, machine, [str(Path(__file__).with_name("machine.sh"))], extra_env)


def _wait_for(config: Config, node: int, program: str, probe: Sequence[str]) -> None:
    """Wait until the command `probe` succeeds, showing the last error of `program` meanwhile."""
    logs = config.disk(node) / "log"

    def is_ready() -> bool:
        config.require_running(name(node), name(node))
        for file in logs.glob("*.exits"):
            exits = file.read_text(errors="replace").count(f"{file.stem} exited with status")
            if exits >= _EXITS_OF_A_FAILURE:
                raise ProgramFailed(
                    f"{file.stem} on {name(node)} keeps exiting. {last_lines(file)}"
                )
        return config.succeeds(*probe)

    log = logs / f"{program}.log"
    eventually(
        is_ready,
        f"{program} on {name(node)}",
        instead=partial(last_lines, log),
        detail=partial(_last_error, log),
    )


def _last_error(log: Path) -> str:
    """Return the message of the last error that a Kubernetes program has logged, or ""."""
    text = log.read_text(errors="replace") if log.exists() else ""
    errors = re.findall(r"^E\d{4} [^\]]*\] (.*)", text, re.MULTILINE)
    return errors[-1] if errors else ""


def stop(config: Config, node: int) -> None:
    """Kill all processes of the node, which also removes its mounts."""
    machine = name(node)
    config.kill(machine, machine)
    # Deleting the namespace removes the veth asynchronously, which would race with the next start.
    config.succeeds(*config.inside(CONTROL_PLANE, "ip", "link", "delete", f"node{node}"))
    if config.network(machine).exists():
        config.run("ip", "netns", "delete", config.network(machine).name)
    _remove_cgroups(config, machine)


def enter(config: Config, node: int) -> list[str]:
    """Return the command prefix for running on a node."""

    def children() -> list[str]:
        parent = config.require_running(name(node), name(node))
        try:
            return Path(f"/proc/{parent}/task/{parent}/children").read_text().split()
        except FileNotFoundError, ProcessLookupError:  # the next poll says why it has ended
            return []

    first = eventually(children, "the node has a process")[0]
    return ["nsenter", "-t", first, "--net", "--mount", "--pid", "--uts", "--ipc"]


def processes(config: Config, node: int, command: str) -> list[int]:
    """Return the PIDs on a node whose command line contains `command`."""
    found = []
    own = re.compile(rf"/{re.escape(config.network(name(node)).name)}(/|$)", re.MULTILINE)
    for process in Path("/proc").glob("[0-9]*"):
        try:
            args = (process / "cmdline").read_bytes().replace(b"\0", b" ").decode()
            groups = (process / "cgroup").read_text()
        except OSError:  # the process has exited
            continue
        if command in args and own.search(groups):
            found.append(int(process.name))
    return found


def load(config: Config, node: int, images: Iterable[Image]) -> None:
    """Load the images that a node does not have yet."""
    ctr = (*enter(config, node), "ctr", "--namespace", "k8s.io", "images")
    loaded = {stamp.read_text() for stamp in config.disk(node).glob("*.loaded")}
    new = [image for image in images if image.state not in loaded]
    image_store.load(config, new, ctr)
    _record_loaded(config, node, new)


def _record_loaded(config: Config, node: int, images: Iterable[Image]) -> None:
    for image in images:
        # An image takes its names from any other archive that had them.
        (config.disk(node) / f"{image.names[0].replace('/', '_')}.loaded").write_text(image.state)


def _pods(node: int) -> str:
    return f"10.90.{100 + node}.0/24"


def connect(config: Config, node: int) -> None:
    """Put a node on the network, with routes to the Pods of all others."""
    machine = name(node)
    get_route = config.inside(machine, "ip", "route", "get", SERVICES.partition("/")[0])
    if config.succeeds(*get_route):
        return
    if config.network(machine).exists():  # left by an interrupted setup
        stop(config, node)

    def ip(where: str, command: str) -> None:
        config.run(*config.inside(where, "ip", *command.split()))

    config.run("ip", "netns", "add", config.network(machine).name)
    ip(
        CONTROL_PLANE,
        f"link add node{node} type veth peer name eth0 netns {config.network(machine)}",
    )
    ip(CONTROL_PLANE, f"link set node{node} master nodes up")
    ip(machine, f"addr add {config.address(node)}/24 dev eth0")
    ip(machine, "link set eth0 up")
    ip(machine, "link set lo up")
    ip(machine, f"route add default via {config.server}")
    ip(CONTROL_PLANE, f"route replace {_pods(node)} via {config.address(node)}")
    config.disk(node).mkdir(parents=True, exist_ok=True)
    for folder in (config.folder / "nodes").iterdir():
        other = int(folder.name)
        if other != node and config.network(name(other)).exists():
            ip(machine, f"route replace {_pods(other)} via {config.address(other)}")
            ip(name(other), f"route replace {_pods(node)} via {config.address(node)}")


def _configure(config: Config, node: int) -> None:
    disk, machine = config.disk(node), name(node)
    if not (disk / "kubelet.conf").exists():
        file = kubeadm_file(config, disk, machine)
        make = ("kubeadm", "init", "phase", "kubeconfig", "kubelet", "--config", file)
        config.run(*make, "--kubeconfig-dir", disk)
    args = {
        "certificates": config.certificates,
        "disk": disk,
        "dns": SERVICES.replace(".0/16", ".10"),
        "node": machine,
        "pause": PAUSE,
        "plugins": config.cni_plugins,
        "pods": _pods(node),
        "registries": config.registries,
    }
    kubelet = _KUBELET
    if _minor(config) >= 31:
        kubelet += "failCgroupV1: false\n"
    for file_name, text in {
        "containerd.toml": _CONTAINERD,
        "cni/pods.conflist": _POD_NETWORK,
        "kubelet.yaml": kubelet,
        "proxy.yaml": _PROXY,
        "resolv.conf": "",
    }.items():
        (disk / file_name).write_text(text.format(**args))


def _minor(config: Config) -> int:
    found = re.search(r"v1\.(\d+)", config.run("kubelet", "--version"))
    assert found is not None
    return int(found[1])


# cgroups: v2 has one hierarchy, v1 has one per controller


def _cgroups(config: Config, machine: str) -> list[Path]:
    """Return a machine's cgroup in each hierarchy."""
    own = config.network(machine).name
    if (_CGROUPS / "cgroup.controllers").exists():
        return [_CGROUPS / own]
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    trees = {Path(at) for _, at, kind, *_ in mounts if kind == "cgroup"}
    return [tree / own for tree in sorted(trees) if tree.parent == _CGROUPS]


def _make_cgroups(config: Config, machine: str) -> list[Path]:
    controllers = _CGROUPS / "cgroup.controllers"
    if controllers.exists():
        for controller in controllers.read_text().split():
            try:
                (_CGROUPS / "cgroup.subtree_control").write_text(f"+{controller}")
            except OSError as error:
                raise ClusterUnavailable(
                    f"cannot enable the controller {controller} in {_CGROUPS} ({error.strerror}): "
                    "if this is a container, use a virtual machine"
                ) from error
    groups = _cgroups(config, machine)
    for group in groups:
        group.mkdir(exist_ok=True)
        for setting in ("cpuset.cpus", "cpuset.mems"):  # initially empty in v1
            if (file := group.parent / setting).exists():
                (group / setting).write_text(file.read_text())
        # Ten times the default, so that a busy host does not starve the node. In v2, the default
        # already equals all login sessions together, and more would starve the control plane.
        if (group / "cpu.shares").exists():
            (group / "cpu.shares").write_text("10240")
    return groups


def _remove_cgroups(config: Config, machine: str) -> None:
    for group in _cgroups(config, machine):
        eventually(partial(_remove, group), f"{group} is empty")


def _remove(group: Path) -> bool:
    """Try to remove a cgroup recursively; this fails until its processes have exited."""
    try:
        for folder in sorted(group.glob("**/"), reverse=True):
            folder.rmdir()
    except OSError:
        return False
    return True
