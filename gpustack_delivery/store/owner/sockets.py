"""The Unix socket between the commands and the plugin: its addresses, and who may use it.

The socket is a file in the cache, so it is found by any process that sees the cache, in the
plugin's Pod or on the node. If the filesystem cannot create that file, because it is full or
read-only or has no sockets, the plugin uses an abstract address, which works only inside its Pod.
"""

import os
import socket
import struct
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Final

from gpustack_delivery.store.layout import CacheRoot

_CREDENTIALS: Final = struct.Struct("iII")  # struct ucred: process, user and group


@contextmanager
def file_address(root: CacheRoot) -> Iterator[str]:
    """Yield a short path to the socket's file, since an address may have only 107 bytes."""
    folder = os.open(root.socket.parent, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield f"/proc/self/fd/{folder}/{root.socket.name}"
    finally:
        os.close(folder)


def abstract_address(root: CacheRoot) -> bytes:
    """Return the abstract Unix socket address of a cache's plugin. May raise OSError."""
    info = root.path.stat()
    return f"\0gpustack-delivery/cache/{info.st_dev}/{info.st_ino}".encode()


def is_trusted(connection: socket.socket, root: CacheRoot) -> bool:
    """Return whether the other end runs as root, as our user, or as the cache folder's owner.

    Both ends check this, because an abstract address has no permissions. May raise OSError.
    """
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    _, user, _ = _CREDENTIALS.unpack(credentials)
    return user in {0, os.geteuid()} or user == root.path.stat().st_uid


def connect(root: CacheRoot) -> socket.socket | None:
    """Return a connection to the cache's plugin, or None if none listens."""
    with suppress(OSError), ExitStack() as on_failure:
        connection = on_failure.enter_context(socket.socket(socket.AF_UNIX))
        try:
            with file_address(root) as address:
                connection.connect(address)
        except OSError:
            connection.connect(abstract_address(root))
        if is_trusted(connection, root):
            on_failure.pop_all()
            return connection
    return None


def plugin_listens(root: CacheRoot) -> bool:
    """Return whether a plugin takes requests for this cache."""
    connection = connect(root)
    if connection is None:
        return False
    connection.close()
    return True
