"""The program of the suite's privileged Pod: files, mounts, processes and sockets of its node.

It is sent as source, and uses only the standard library. It listens on no port: it connects to the
suite, which sends one request on each connection. When the suite is gone, however that came about,
it removes what it has made on the node and exits.

    python3 -c SOURCE serve HOST PORT
    python3 -c SOURCE relay HOST PORT OWN-PORT     # unprivileged: gives a port a Pod's address
"""

import base64
import ctypes
import hmac
import json
import os
import shutil
import signal
import socket
import sys
import threading
from contextlib import suppress
from pathlib import Path
from typing import Any

TOKEN = "CONFORMANCE_TOKEN"
_BUFFER_BYTES = 128 * 1024
_MS_REMOUNT = 0x20
_MNT_DETACH = 0x2
_owned: list[str] = []


def send(connection: socket.socket, value: Any) -> None:
    """Send a value as one line of JSON, with any bytes in it encoded as base64."""
    line = json.dumps(value, default=lambda data: {"base64": base64.b64encode(data).decode()})
    connection.sendall(line.encode() + b"\n")


def receive(connection: socket.socket) -> Any:
    """Read one line of JSON, and no byte beyond it. Raises ConnectionError."""
    line = bytearray()
    while not line.endswith(b"\n"):
        ahead = connection.recv(_BUFFER_BYTES, socket.MSG_PEEK)
        if not ahead:
            raise ConnectionResetError("the other side has gone")
        line += connection.recv(ahead.find(b"\n") + 1 or len(ahead))
    return json.loads(line, object_hook=_decode_bytes)


def _decode_bytes(value: dict[str, Any]) -> Any:
    if "base64" in value:
        return base64.b64decode(value["base64"])
    return value


def splice(one: socket.socket, other: socket.socket) -> None:
    """Copy in both directions until both have ended, then close them."""

    def copy(source: socket.socket, target: socket.socket) -> None:
        with suppress(OSError):
            while data := source.recv(_BUFFER_BYTES):
                target.sendall(data)
        with suppress(OSError):
            target.shutdown(socket.SHUT_WR)

    with one, other:
        for each in (one, other):
            each.settimeout(None)
            # Small buffers, so that a client that stops reading holds the server up.
            each.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER_BYTES)
            each.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _BUFFER_BYTES)
        back = threading.Thread(target=copy, args=(other, one), daemon=True)
        back.start()
        copy(one, other)
        back.join()


class Operations:
    """The operations that the suite can run on the node, each by the name of its method."""

    def path(self, path: str, method: str, args: list[Any], named: dict[str, Any]) -> Any:
        """Call a method of `pathlib.Path`."""
        found = getattr(Path(path), method)(*args, **named)
        if method == "iterdir":
            return [each.name for each in found]
        return found

    def read_at(self, path: str, offset: int, length: int) -> bytes:
        """Read a part of a file, which is shorter only at the file's end."""
        with Path(path).open("rb") as file:
            file.seek(offset)
            return file.read(length)

    def write_at(self, path: str, offset: int, data: bytes) -> None:
        """Overwrite a part of a file."""
        with Path(path).open("r+b") as file:
            file.seek(offset)
            file.write(data)

    def below(self, folder: str, pattern: str) -> list[str]:
        """Return the relative paths of what is below a folder and matches."""
        found = []
        for parent, folders, files in os.walk(folder):
            found += [Path(parent, name) for name in folders + files]
        return [str(path.relative_to(folder)) for path in found if path.match(pattern)]

    def symlink(self, path: str, target: str) -> None:
        """Make a symbolic link."""
        Path(path).symlink_to(target)

    def copy_tree(self, source: str, target: str) -> None:
        """Copy a folder."""
        shutil.copytree(source, target)

    def usage(self, path: str) -> tuple[int, int]:
        """Return the total and the used bytes of a filesystem."""
        facts = os.statvfs(path)
        return facts.f_blocks * facts.f_frsize, (facts.f_blocks - facts.f_bavail) * facts.f_frsize

    def allocate(self, path: str, size_bytes: int) -> None:
        """Replace a file by one that occupies `size_bytes` on the disk."""
        with Path(path).open("wb") as file:
            if size_bytes:
                os.posix_fallocate(file.fileno(), 0, size_bytes)

    def own(self, folder: str) -> None:
        """Create a folder that is removed when the agent exits."""
        _owned.append(folder)
        Path(folder).mkdir(parents=True, exist_ok=True)

    def mount(self, folder: str, size_bytes: int) -> None:
        """Mount a tmpfs, or resize the one that is there."""
        Path(folder).mkdir(parents=True, exist_ok=True)
        flags = _MS_REMOUNT if os.path.ismount(folder) else 0
        _libc("mount", b"tmpfs", folder.encode(), b"tmpfs", flags, b"size=%d" % size_bytes)

    def unmount(self, target: str) -> None:
        """Detach a mount."""
        _libc("umount2", target.encode(), _MNT_DETACH)

    def remove(self, folder: str) -> None:
        """Remove a folder, and detach all mounts in it first."""
        lines = Path("/proc/self/mountinfo").read_text("utf-8").splitlines()
        for target in sorted((line.split()[4] for line in lines), reverse=True):
            if Path(target).is_relative_to(folder):
                with suppress(OSError):
                    self.unmount(target)
        shutil.rmtree(folder, ignore_errors=True)

    def processes(self, file: str, text: str) -> list[int]:
        """Return the live processes with `text` in /proc/PID/`file`, without their children."""
        parents = {}
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if text in (process / file).read_text("utf-8", "replace"):
                    state, parent = _stat(process)[:2]
                    if state != "Z":
                        parents[int(process.name)] = int(parent)
        return [pid for pid, parent in parents.items() if parent not in parents]

    def is_busy(self, pid: int) -> bool:
        """Return whether any thread of a process is runnable or in uninterruptible sleep."""
        with suppress(OSError):
            return any(_stat(task)[0] in "RD" for task in Path(f"/proc/{pid}/task").iterdir())
        return False

    def kill(self, pid: int, number: int) -> None:
        """Send a signal."""
        os.kill(pid, number)


def _stat(process: Path) -> list[str]:
    return (process / "stat").read_text("utf-8", "replace").rpartition(")")[2].split()


def _libc(function: str, *args: Any) -> None:
    if getattr(ctypes.CDLL(None, use_errno=True), function)(*args):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _connect(address: Any) -> socket.socket:
    if not isinstance(address, str):
        return socket.create_connection(tuple(address), 10)
    # The path of a socket may be longer than connect takes.
    folder = os.open(Path(address).parent, os.O_PATH)
    try:
        connection = socket.socket(socket.AF_UNIX)
        connection.connect(f"/proc/self/fd/{folder}/{Path(address).name}")
    finally:
        os.close(folder)
    return connection


def _answer(connection: socket.socket, name: str, args: list[Any]) -> None:
    with connection, suppress(OSError):
        try:
            if name == "connect":
                found = _connect(*args)
            else:
                found = getattr(Operations(), name)(*args)
        except OSError as error:
            send(connection, {"error": [error.errno, error.strerror or str(error)]})
            return
        if name == "connect":
            send(connection, {"result": None})
            splice(connection, found)
        else:
            send(connection, {"result": found})


def _serve(host: str, port: int) -> None:
    token = os.environ[TOKEN]
    try:
        while True:
            connection = socket.create_connection((host, port))
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            # The agent authenticates with the token's first half, and the suite with the second.
            send(connection, token[:32])
            shown, name, *args = receive(connection)
            if not hmac.compare_digest(shown, token[32:]):
                return
            threading.Thread(target=_answer, args=(connection, name, args), daemon=True).start()
    finally:
        for folder in _owned:
            Operations().remove(folder)


def _relay(host: str, port: int, own_port: int) -> None:
    with socket.create_server(("", own_port)) as server:
        while True:
            client = server.accept()[0]
            try:
                pair = client, _connect((host, port))
            except OSError:
                client.close()
                continue
            threading.Thread(target=splice, args=pair, daemon=True).start()


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with suppress(OSError, KeyboardInterrupt):
        role: Any = {"serve": _serve, "relay": _relay}[sys.argv[1]]
        role(sys.argv[2], *map(int, sys.argv[3:]))
