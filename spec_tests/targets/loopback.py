"""A private network namespace with only a loopback interface.

Free ports stay free, parallel runs do not collide, and programs cannot reach other hosts.
"""

import ctypes
import fcntl
import os
import socket
import struct
from typing import Final

_CLONE_NEWNET: Final = 0x40000000
_SIOCSIFFLAGS: Final = 0x8914
_IFF_UP: Final = 0x1
HOST: Final = "127.0.0.1"


def enter_private_network() -> None:
    """Move the calling thread and its future children into a new network namespace.

    Raises:
        OSError: without the right to do so.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.unshare(_CLONE_NEWNET):
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), "a private network namespace")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as control:
        fcntl.ioctl(control, _SIOCSIFFLAGS, struct.pack("16sh14x", b"lo", _IFF_UP))


def free_port() -> int:
    """Return a port that is free on all local addresses."""
    with socket.socket() as probe:
        probe.bind(("0.0.0.0", 0))  # noqa: S104 - only so can a port be free everywhere
        port: int = probe.getsockname()[1]
    return port


def listens(port: int, host: str = HOST) -> bool:
    """Return whether something accepts connections at a port."""
    try:
        socket.create_connection((host, port), timeout=5).close()
    except OSError:
        return False
    return True
