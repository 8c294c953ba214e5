"""Each plugin has a network of its own, where the machine allows that.

Each test runs in a process of its own, because the target enters private namespaces.
"""

import shutil
import socket
from pathlib import Path

import pytest

from tests.repository.tree import ROOT
from tests.suite.test_as_in_a_pod import python

pytestmark = pytest.mark.needs("kernel-mounts")

TWO_PODS = """
import socket, subprocess, sys
from contextlib import ExitStack
from spec_tests.targets.pod_network import PodNetworks

POD = '''
import socket, sys
everywhere = socket.create_server(("0.0.0.0", 8080))
private = socket.create_server(("127.0.0.1", 6060))
print(flush=True)
input()
for host, port in ((sys.argv[1], 8080), (sys.argv[2], 443), ("127.0.0.1", 6060)):
    socket.create_connection((host, port), 30)
print("called by", everywhere.accept()[1][0], "and", private.accept()[1][0], flush=True)
input()
'''
networks, addresses, pods = PodNetworks(), ["127.20.1.2", "127.20.2.2"], []
server = socket.create_server((networks.servers, 443))
with ExitStack() as lifetime:
    for own, other in (addresses, addresses[::-1]):
        enter = ["nsenter", f"--net={networks.connect(own, lifetime)}"]
        command = [*enter, sys.executable, "-c", POD, other, networks.servers]
        pods.append(subprocess.Popen(command, stdin=-1, stdout=-1, text=True, bufsize=1))
        pods[-1].stdout.readline()
    for pod in pods:
        pod.stdin.write("\\n")
    for pod in pods:
        print(pod.stdout.readline(), end="")
    for pod in pods:
        pod.communicate("\\n")
with socket.create_server((addresses[0], 8080)):
    socket.create_connection((addresses[0], 8080), 30)
print("released")
"""
TWO_NODES = """
import sys
from contextlib import closing
from pathlib import Path
from spec_tests.targets.manifest import load
from spec_tests.targets.processes import Processes
from spec_tests.worlds import WorldOptions

with closing(Processes(load(Path(sys.argv[1])), 10)) as target:
    try:
        with target.world(WorldOptions(nodes=("a", "b"))) as world:
            artifact = world.artifact()
            for node in world.nodes.values():
                node.mount(artifact)
        print("mounted")
    except AssertionError as error:
        print(*target.gaps, error)
"""
WITHOUT_VETH = """
from spec_tests.targets.netlink import Netlink
def refuse(*_): raise OSError(95, "Operation not supported")
Netlink.add_pair = refuse
"""
DAEMON_SET = """
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: minimal}
spec:
  selector: {matchLabels: {app: minimal}}
  template:
    metadata: {labels: {app: minimal}}
    spec:
      serviceAccountName: minimal
      containers: [{name: main, image: minimal, ports: [{name: https, containerPort: 8443}]}]
"""


def minimal(folder: Path, host: str) -> Path:
    """Write a manifest of the minimal plugin with a fixed port, which its DaemonSet declares."""
    example = ROOT / "conformance/minimal"
    objects = Path(shutil.copy(example / "objects.yaml", folder))
    objects.write_text(objects.read_text() + DAEMON_SET)
    text = (example / "minimal.toml").read_text().replace("../..", str(ROOT))
    file = folder / "manifest.toml"
    file.write_text(text.replace("{pod_address}", host).replace("{secure_port}", "8443"))
    return file


def test_pods_reach_each_other_and_have_their_own_loopback(tmp_path: Path) -> None:
    """Two Pods listen on the same ports, and no interface is added to the host."""
    interfaces = socket.if_nameindex()
    assert python(TWO_PODS, tmp_path).splitlines() == [
        "called by 127.20.2.2 and 127.0.0.1",
        "called by 127.20.1.2 and 127.0.0.1",
        "released",
    ]
    assert socket.if_nameindex() == interfaces


def test_plugins_listen_on_every_address_with_one_fixed_port(tmp_path: Path) -> None:
    """Two plugins can bind 0.0.0.0 on the same port, which the suite reads from the DaemonSet."""
    assert python(TWO_NODES, minimal(tmp_path, "0.0.0.0")) == "mounted\n"  # noqa: S104 - in a Pod


def test_without_veth_plugins_share_a_network(tmp_path: Path) -> None:
    """Plugins that listen only on their own Pod's address still work."""
    assert python(WITHOUT_VETH + TWO_NODES, minimal(tmp_path, "{pod_address}")) == "mounted\n"


def test_without_veth_a_taken_port_is_not_the_plugins_fault(tmp_path: Path) -> None:
    """If plugins must share one network, a port conflict is reported as the suite's limitation."""
    printed = python(WITHOUT_VETH + TWO_NODES, minimal(tmp_path, "0.0.0.0"))  # noqa: S104 - likewise
    assert printed.startswith("a port that another program has: all programs share one network")
