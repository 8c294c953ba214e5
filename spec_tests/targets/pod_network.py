"""Gives each plugin a network namespace of its own, as its Pod would have.

There, 127.0.0.1 and the Pod's address are the program's. All other loopback addresses lead through
a veth pair into the suite's private namespace, which has the servers and routes between the Pods.
Nothing has a name outside these namespaces, so the kernel removes it all when the processes end.
"""

import itertools
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final

from spec_tests.targets.loopback import HOST, enter_private_network
from spec_tests.targets.netlink import Netlink

_SERVERS: Final = "127.0.0.10"
"""Where the API server and the hubs listen, because a Pod has a 127.0.0.1 of its own."""

_LOOPBACK: Final = "127.0.0.0/8"
_LO: Final = 1
_ETH0: Final = 2
_FIRST_INDEX: Final = 100
"""The first interface index for the suite's ends of veth pairs, chosen to differ from `_ETH0`.

The kernel takes up to a second to activate a pair whose ends have the same index.
"""
_TRIAL_ADDRESS: Final = "127.20.0.2"


class PodNetworks:
    """The suite's private network, and the Pods that are connected to it, until `close`."""

    def __init__(self, *, shared: bool = False) -> None:
        """Move the calling thread into a new network namespace.

        Args:
            shared: whether the Pods do without networks of their own.

        Raises:
            OSError: without the right to do so.
        """
        enter_private_network()
        self._indexes = itertools.count(_FIRST_INDEX)
        self._resources = ExitStack()
        self.obstacle = "all programs share one network" if shared else ""
        """Why the Pods have no networks of their own; "" if they have."""
        try:
            # This socket stays in the private namespace, whichever thread uses it.
            self._router = self._resources.enter_context(closing(Netlink()))
            with ExitStack() as trial:
                self.connect(_TRIAL_ADDRESS, trial)
        except OSError as error:
            self.obstacle = (
                "all programs share one network, so no two can listen on the same address and "
                f"port: this machine cannot connect network namespaces by veth ({error.strerror})"
            )

    @property
    def servers(self) -> str:
        """Return the address for the API server and the hubs."""
        return HOST if self.obstacle else _SERVERS

    def close(self) -> None:
        """Close the netlink socket."""
        self._resources.close()

    def connect(self, address: str, lifetime: ExitStack) -> Path | None:
        """Create a Pod's network namespace; return its path, or None if all share one network.

        Args:
            lifetime: disconnects the Pod when it is closed.
        """
        if self.obstacle:
            return None
        with ThreadPoolExecutor(1) as thread:  # The calling thread must stay where it is.
            descriptor, inside = thread.submit(_new_namespace).result()
        lifetime.callback(os.close, descriptor)
        index = next(self._indexes)
        with closing(inside):
            self._router.add_pair(index, _ETH0, descriptor)
            inside.bring_up(_ETH0)
            self._router.bring_up(index)
            inside.add_address(_ETH0, address)
            inside.delete_route(_LOOPBACK, _LO)
            inside.add_route(_LOOPBACK, _ETH0, source=address)
        self._router.add_route(f"{address}/32", index, source=_SERVERS)
        lifetime.callback(self._router.delete_route, f"{address}/32", index)
        return Path(f"/proc/{os.getpid()}/fd/{descriptor}")


def _new_namespace() -> tuple[int, Netlink]:
    """Move the calling thread into a new namespace; return its descriptor and its netlink."""
    enter_private_network()
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY), Netlink()
