"""Rate-limits each TCP connection of a server that this process runs or has started.

A connection inherits its listener's pacing rate, which the kernel's TCP then enforces. So the same
limit applies to the emulated hub, to MinIO and to a plugin, and no relay competes for the cores.
"""

import ctypes
import os
import socket
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

_SO_MAX_PACING_RATE: Final = 47
_SYS_PIDFD_OPEN: Final = 434  # conda's Pythons lack os.pidfd_open
_SYS_PIDFD_GETFD: Final = 438
_SEGMENT_BYTES: Final = 8960  # the first ten are not paced, and on loopback each would have 64 KiB


def limit_connections(port: int | None, bytes_per_second: int) -> None:
    """Limit what is sent on each connection that a port accepts from now on."""
    found = False
    for sock in (sock for pid in _family(os.getpid()) for sock in _sockets(pid)):
        with sock:
            listens = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
            if listens and sock.family != socket.AF_UNIX and sock.getsockname()[1] == port:
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"cubic")
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, _SEGMENT_BYTES)
                sock.setsockopt(socket.SOL_SOCKET, _SO_MAX_PACING_RATE, bytes_per_second)
                found = True
    assert found, f"no listener of ours on port {port}; finding it needs Linux 5.6 and ptrace"


def _family(pid: int) -> Iterator[int]:
    """Yield a process and its descendants."""
    yield pid
    for process in filter(lambda path: path.name.isdigit(), Path("/proc").iterdir()):
        with suppress(OSError):  # it has ended
            if b"\nPPid:\t%d\n" % pid in (process / "status").read_bytes():
                yield from _family(int(process.name))


def _sockets(pid: int) -> Iterator[socket.socket]:
    """Yield a duplicate of each socket of a process."""
    syscall = ctypes.CDLL(None).syscall
    process = syscall(_SYS_PIDFD_OPEN, pid, 0)
    if process < 0:
        return
    try:
        for link in Path(f"/proc/{pid}/fd").iterdir():
            if not link.is_socket():
                continue
            if (duplicate := syscall(_SYS_PIDFD_GETFD, process, int(link.name), 0)) >= 0:
                yield socket.socket(fileno=duplicate)
    finally:
        os.close(process)
