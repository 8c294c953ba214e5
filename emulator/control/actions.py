"""Implements fault commands. The first line of a command's docstring is its help text."""

import errno
from typing import Any

from emulator.clock import ManualClock
from emulator.cluster import Cluster
from emulator.hubs import wrong_answers
from emulator.node import Node


def hubs(cluster: Cluster) -> list[Any]:
    """Return the hubs. Raises LookupError when there is none."""
    if not cluster.hubs:
        raise LookupError("the cluster has no hub: start it with --hub DIR=ORG/NAME")
    return list(cluster.hubs)


def find_node(cluster: Cluster, name: str) -> Node:
    """Return a node. Raises LookupError."""
    found = {node.name: node for node in cluster.nodes}
    if name not in found:
        raise LookupError(f"there is no node {name!r}; there are {', '.join(found) or 'none'}")
    return found[name]


def _number(error: str) -> int:
    number = getattr(errno, error.upper(), None)
    if not isinstance(number, int):
        raise ValueError(f"{error!r} is no error name such as EIO or ENOSPC")
    return number


def expired_url() -> wrong_answers.Status:
    """The content host's response to an expired signed URL."""
    return wrong_answers.EXPIRED_URL


def masked_digests() -> wrong_answers.Rewrite:
    """A listing with masked LFS digests, as a gated repository shows it without access."""
    return wrong_answers.Rewrite(wrong_answers.mask_digests)


def show(cluster: Cluster) -> str:
    """Print the cluster's state."""
    return "\n" + cluster.dump().rstrip()


def route_service(cluster: Cluster, namespace: str, name: str, target: str) -> None:
    """Route a Service's webhooks and APIServices to host:port."""
    cluster.webhooks.routes[namespace, name] = address(target)


def address(text: str) -> tuple[str, int]:
    """Split host:port. Raises ValueError."""
    host, _, port = text.rpartition(":")
    digits = port.isascii() and port.isdecimal() and len(port) <= 5
    if not host or not digits or not 0 < int(port) < 65536:
        raise ValueError(f"{text}: write it as host:port")
    return host.strip("[]"), int(port)


def clear(cluster: Cluster) -> None:
    """Remove all faults of requests, watches, Services, hubs and disks."""
    cluster.faults.clear()
    for hub in cluster.hubs:
        hub.faults.clear()
    for node in cluster.nodes:
        node.disk.heal()


def release(cluster: Cluster) -> None:
    """Resume all delayed and stalled requests."""
    cluster.faults.release()
    for hub in cluster.hubs:
        hub.faults.release()


def fail_disk(cluster: Cluster, node: str, operation: str, error: str, times: int = 1) -> None:
    """Let disk operations of a node fail: usage, sync_file, sync_directory; error such as EIO."""
    find_node(cluster, node).disk.fail(operation, _number(error), times=times)


def fail_mount(cluster: Cluster, node: str, error: str) -> None:
    """Let the next mount or unmount on a node fail with an error such as EIO."""
    mounts: Any = find_node(cluster, node).mounts
    if not hasattr(mounts, "fail_next"):
        raise ValueError("faults cannot be injected into kernel mounts")
    mounts.fail_next(_number(error))


def open_relay(cluster: Cluster, name: str, target: str) -> str:
    """Open a TCP relay to host:port and print its address."""
    return ":".join(map(str, cluster.add_relay(name, address(target)).address))


def advance(cluster: Cluster, seconds: float) -> None:
    """Move the manual clock of the cluster."""
    if not isinstance(cluster.clock, ManualClock):
        raise ValueError("the cluster runs on the machine's clock: start it with --clock SOCKET")
    cluster.clock.advance(seconds)
