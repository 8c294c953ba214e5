"""A network namespace per node, each with a rate-limited link to a bridge.

The emulated Pods, API server and hubs use 127.0.0.0/8, which `route_localnet` makes routable. The
hub runs in the benchmark's own namespace, behind the same kind of link.

Only this process holds the namespaces open, so they cannot outlive it.
"""

import os
import subprocess
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from spec_tests.targets.loopback import enter_private_network

_LOOPBACK: Final = "127.0.0.0/8"
# Per-packet kernel work competes with the nodes for CPU. To reduce it, use jumbo frames, a burst
# larger than one TCP send, and CUBIC, which does not pace.
_MTU: Final = "9000"
_BURST: Final = "128kb"
_CONGESTION: Final = ("congctl", "cubic")
_LONGEST_QUEUE: Final = "50ms"


class Links:
    """The nodes' network namespaces and links.

    Args:
        folder: holds a symlink to each namespace.
        bits_per_second: the rate of every link, in each direction.
    """

    def __init__(self, folder: Path, bits_per_second: int) -> None:
        self._folder = folder
        self._bits_per_second = bits_per_second
        self._ports: dict[str, str] = {}

    def inside(self, node: str) -> Sequence[str]:
        """Return the command prefix for running in a node's network namespace."""
        return ("nsenter", f"--net={self._folder / node}")

    def join(self, network: str, own: str) -> None:
        """Connect a network namespace to the bridge by a rate-limited veth pair.

        Args:
            own: its source address and prefix length.
        """
        port = self._ports[network] = f"port{len(self._ports) + 1}"
        address = own.partition("/")[0]
        ip = (*self.inside(network), "ip")
        switch = self.inside("switch")
        peer = ("type", "veth", "peer", "name", port, "netns", str(self._folder / "switch"))
        _run(*ip, "link", "add", "eth0", *peer)
        _run(*switch, "ip", "link", "set", port, "mtu", _MTU, "master", "switch", "up")
        _run(*ip, "link", "set", "eth0", "mtu", _MTU, "up")
        _run(*ip, "link", "set", "lo", "up")
        _run(*ip, "address", "add", own, "dev", "lo")
        _run(*ip, "address", "delete", "127.0.0.1/8", "dev", "lo")
        _run(*self.inside(network), "sysctl", "-qw", "net.ipv4.conf.all.route_localnet=1")
        _run(*ip, "route", "add", _LOOPBACK, "dev", "eth0", "src", address, *_CONGESTION)
        self.limit_both_ways(network, self._bits_per_second)

    def limit_both_ways(self, network: str, bits_per_second: int) -> None:
        """Limit the upload and download rate of the network namespace `network`."""
        self.limit(network, bits_per_second)
        self.limit("switch", bits_per_second, self._ports[network])

    def limit_hub_for_each_node(self, bits_per_second: int) -> None:
        """Limit what the hub sends to each node, in place of the rate of its whole link."""
        commands = ["qdisc replace dev eth0 root handle 1: htb"]
        for n in range(1, len(self._ports)):
            rate = f"rate {bits_per_second} quantum {_MTU}"
            commands += [
                f"class add dev eth0 parent 1: classid 1:{n} htb {rate}",
                f"qdisc add dev eth0 parent 1:{n} bfifo limit {bits_per_second // 80}",
                f"filter add dev eth0 protocol ip u32 match ip dst 127.20.{n}.0/24 flowid 1:{n}",
            ]
        for command in commands:
            _run(*self.inside("hub"), "tc", *command.split())

    def sent_by_hub(self) -> int:
        """Return how many bytes have left the hub's link, with headers and the API server's.

        The hub's own log misses the last part of every request that a node has aborted.
        """
        lines = Path("/proc/thread-self/net/dev").read_text("ascii").splitlines()
        counters = next(line for line in lines if "eth0:" in line).partition(":")[2]
        return int(counters.split()[8])

    def limit(self, network: str, bits_per_second: int, device: str = "eth0") -> None:
        """Set a device's egress rate."""
        tbf = ("tbf", "rate", f"{bits_per_second}bit", "burst", _BURST, "latency", _LONGEST_QUEUE)
        _run(*self.inside(network), "tc", "qdisc", "replace", "dev", device, "root", *tbf)


@contextmanager
def links(folder: Path, nodes: Sequence[str], bits_per_second: int) -> Iterator[Links]:
    """Link the nodes of an emulated cluster, in their order, with each other and its hub."""
    with ExitStack() as stack:
        made = Links(folder, bits_per_second)
        for name in ("switch", *nodes):
            network = _new_network()
            stack.callback(os.close, network)
            (folder / name).symlink_to(f"/proc/{os.getpid()}/fd/{network}")
        (folder / "hub").symlink_to(f"/proc/{os.getpid()}/task/{threading.get_native_id()}/ns/net")
        _run(*made.inside("switch"), "ip", "link", "add", "switch", "type", "bridge")
        _run(*made.inside("switch"), "ip", "link", "set", "switch", "up")
        made.join("hub", "127.0.0.1/16")
        for number, name in enumerate(nodes, start=1):
            made.join(name, f"127.20.{number}.1/24")
        yield made


def _new_network() -> int:
    """Create a network namespace and return the file descriptor that keeps it alive."""
    found: list[int] = []

    def open_new() -> None:
        enter_private_network()
        found.append(os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC))

    thread = threading.Thread(target=open_new)
    thread.start()
    thread.join()
    return found[0]


def _run(*command: str) -> None:
    subprocess.run(command, check=True)  # noqa: S603 - fixed programs
