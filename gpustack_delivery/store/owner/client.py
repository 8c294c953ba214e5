"""Sends a command's request to the cache's plugin, or handles it under the lock if none runs.

The owner is looked for anew at each request, so a plugin may start, stop or die while a command
copies or hashes. A command holds the lock only for one request, which a starting plugin waits for.
"""

import logging
import os
import socket
from collections.abc import Callable, Container
from contextlib import closing
from pathlib import Path, PurePosixPath
from typing import Final

import msgspec

from gpustack_delivery.decisions.authorization import KubeletDirectory
from gpustack_delivery.errors import ConfigurationError, HostError, NotReadyError
from gpustack_delivery.host.linux import KernelDisk, KernelMounts, SystemClock
from gpustack_delivery.store.layout import LOCK_WAIT_SECONDS, CacheInUseError, CacheRoot, lock_tries
from gpustack_delivery.store.node_cache import NodeCache
from gpustack_delivery.store.owner.handler import Handler
from gpustack_delivery.store.owner.requests import Reply, Request
from gpustack_delivery.store.owner.sockets import connect

_ANYWHERE: Final = KubeletDirectory(PurePosixPath("/"), PurePosixPath("/"))
_log = logging.getLogger(__name__)


class OwnerClient:
    """Lets a command change a cache: through its plugin, or under its lock if no plugin runs.

    Args:
        read_pins: returns the node's pinned digests. It is called only if no plugin answers.
    """

    def __init__(
        self, path: Path, read_pins: Callable[[], Container[str] | None] = lambda: None
    ) -> None:
        self.root = CacheRoot(path, KernelDisk())
        self._read_pins = read_pins

    def ask(self, request: Request) -> Reply:
        """Send a request to the plugin, or carry it out here if none runs; return the reply.

        Raises:
            HostError: the request has failed, or the lock's holder takes no requests.
            ConfigurationError: this user may not write the cache, or it cannot be opened.
        """
        path = self.root.path
        problem = ""
        if not os.access(path, os.W_OK, effective_ids=True):
            self.root.probe()  # raises a better message if the filesystem is read-only
            raise ConfigurationError(
                f"{path} may not be written: run this as root, as the plugin is"
            )
        for _ in lock_tries():
            try:
                connection = connect(self.root)
                if connection:
                    return _ask_plugin(connection, request)
                return self._handle_here(request)
            except NotReadyError as error:
                problem = str(error)
            except CacheInUseError:
                problem = (
                    f"{path} is locked by another command, or by a plugin that cannot be reached "
                    "from here: run this in the plugin's Pod"
                )
        raise HostError(problem)

    def _handle_here(self, request: Request) -> Reply:
        pins = self._read_pins()  # before locking, because the API server may be slow
        cache = NodeCache(self.root.path, _ANYWHERE, KernelDisk(), SystemClock())
        cache.open(recover=False)
        with closing(cache.root):
            return Handler(cache, KernelMounts(), lambda: pins).handle(request)


def _ask_plugin(connection: socket.socket, request: Request) -> Reply:
    try:
        with connection, connection.makefile("rb") as stream:
            connection.sendall(msgspec.json.encode(request) + b"\n")
            _warn_if_slow(connection)
            reply = msgspec.json.decode(stream.readline(), type=Reply)
    except (OSError, msgspec.DecodeError) as error:
        raise NotReadyError(
            "the plugin does not answer: run this as root, and see its log"
        ) from error
    if reply.error and reply.temporary:
        raise NotReadyError(reply.error)
    if reply.error:
        raise HostError(reply.error)
    return reply


def _warn_if_slow(connection: socket.socket) -> None:
    """Wait up to 20 seconds for the plugin's reply to begin, and log a warning if it has not.

    The socket is left without a timeout, since deleting a model can take minutes.
    """
    connection.settimeout(LOCK_WAIT_SECONDS)
    try:
        connection.recv(1, socket.MSG_PEEK)
    except TimeoutError:
        _log.warning("still waiting for the plugin's answer")
    connection.settimeout(None)
