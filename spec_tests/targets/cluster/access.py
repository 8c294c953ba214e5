"""The client of `agent`, which gives the suite access to a real node's files and sockets."""

import hmac
import inspect
import os
import secrets
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import PurePosixPath
from typing import Any, ClassVar, Final, Self

from emulator.contracts import Json
from spec_tests import contract, observe
from spec_tests.targets.cluster import agent
from spec_tests.targets.cluster.installed import ClusterTimeout
from spec_tests.targets.cluster.node import IMAGE

_START_SECONDS: Final = 300
_CALL_SECONDS: Final = 120
_PIECE_BYTES: Final = 4 * 2**20
_METHODS: Final = {
    *("chmod", "exists", "is_dir", "is_file", "mkdir", "read_text", "rmdir"),
    *("touch", "unlink", "write_bytes", "write_text"),
}


def agent_pod(node: str, *arguments: object) -> Json:
    """Return the manifest of an unprivileged Pod that runs the module `agent` on a node."""
    command = ["python3", "-c", inspect.getsource(agent), *map(str, arguments)]
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"generateName": "conformance-", "namespace": contract.OPERATOR_NAMESPACE},
        "spec": {
            "nodeName": node,
            "restartPolicy": "Never",
            "automountServiceAccountToken": False,
            "tolerations": [{"operator": "Exists"}],
            "containers": [{"name": "main", "image": IMAGE, "command": command}],
        },
    }


class NodeAccess:
    """Runs operations on a real node, through a privileged Pod that runs `agent`.

    The Pod sees kubelet's directory and the node's processes and network.
    """

    def __init__(self, client: Any, node: str, address: str, kubelet_dir: str) -> None:
        """Create the Pod; `address` is this machine's, as the node reaches it."""
        self.node = node
        self.is_lost = False
        self._token = secrets.token_hex(32)
        self._accepting = threading.Lock()
        self._listener = socket.create_server((address, 0))
        self._listener.settimeout(_START_SECONDS)
        pod = agent_pod(node, "serve", address, self._listener.getsockname()[1])
        volume = {"name": "kubelet", "hostPath": {"path": kubelet_dir}}
        mount = {"name": "kubelet", "mountPath": kubelet_dir, "mountPropagation": "Bidirectional"}
        pod["spec"] |= {"hostNetwork": True, "hostPID": True, "volumes": [volume]}
        pod["spec"]["containers"][0] |= {
            "env": [{"name": agent.TOKEN, "value": self._token}],
            "securityContext": {"privileged": True, "runAsUser": 0},
            "volumeMounts": [mount],
        }
        client.create(pod, lasting=True)

    def close(self) -> None:
        """Close the connection, which makes the Pod clean up its node and exit."""
        self._listener.close()

    def call(self, name: str, *args: Any) -> Any:
        """Run one of `agent.Operations`. Raises its OSError."""
        connection, result = self._ask(name, *args)
        connection.close()
        return result

    def reaches(self, address: str | tuple[str, int]) -> bool:
        """Return whether a socket of the node, or an address, accepts a connection."""
        try:
            self.call("connect", address)
        except OSError:
            return False
        return True

    @contextmanager
    def tunnel(self, address: str | tuple[str, int], path: str = "") -> Iterator[Any]:
        """Forward a loopback port, or the unix socket `path`, to an address on the node."""
        local: Any = path or ("127.0.0.1", 0)
        family = socket.AF_UNIX if path else socket.AF_INET
        server = socket.create_server(local, family=family)

        def forward(client: socket.socket) -> None:
            with client, suppress(OSError):
                agent.splice(client, self._ask("connect", address)[0])

        def accept() -> None:
            with suppress(OSError):
                while True:
                    client, _ = server.accept()
                    threading.Thread(target=forward, args=(client,), daemon=True).start()

        with server:
            threading.Thread(target=accept, daemon=True).start()
            try:
                yield server.getsockname()
            finally:
                server.shutdown(socket.SHUT_RDWR)

    def _ask(self, name: str, *args: Any) -> tuple[socket.socket, Any]:
        connection = self._accept()
        try:
            agent.send(connection, [self._token[32:], name, *args])
            answer = agent.receive(connection)
            if "error" in answer:
                raise OSError(*answer["error"])
        except BaseException:
            connection.close()
            raise
        return connection, answer["result"]

    def _accept(self) -> socket.socket:
        while True:
            with self._accepting:
                try:
                    connection = self._listener.accept()[0]
                except TimeoutError:
                    self.is_lost = True
                    raise ClusterTimeout(
                        f"the privileged Pod on {self.node} does not call back: it needs the image "
                        f"{IMAGE}, and to reach --hub-address"
                    ) from None
            connection.settimeout(_CALL_SECONDS)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            with suppress(OSError, ValueError, TypeError):
                if hmac.compare_digest(agent.receive(connection), self._token[:32]):
                    return connection
            connection.close()


class RemotePath(PurePosixPath):
    """A plugin's path on a real node, whose `Path` methods run there through `NodeAccess`.

    Each node has a subclass, so that derived paths stay on their node.
    """

    machine: ClassVar[Any]

    def __fspath__(self) -> str:
        raise TypeError(f"{self} is on a node, and not on this machine")

    def __getattr__(self, name: str) -> Any:
        if name not in _METHODS:
            raise AttributeError(name)
        return partial(self._call, name)

    def read_bytes(self) -> bytes:
        """Read a file in pieces, so that no call to a busy node comes near its timeout."""
        content = bytearray()
        while True:
            piece = self.on_node("read_at", len(content), _PIECE_BYTES)
            content += piece
            if len(piece) < _PIECE_BYTES:
                return bytes(content)

    def stat(self) -> os.stat_result:
        """Return the file's status, following symbolic links."""
        return os.stat_result(self._call("stat"))

    def lstat(self) -> os.stat_result:
        """Return the file's status, without following a symbolic link."""
        return os.stat_result(self._call("lstat"))

    def symlink_to(self, target: object) -> None:
        """Make this a symbolic link."""
        self.on_node("symlink", str(target))

    def iterdir(self) -> Iterator[Self]:
        """Yield a folder's entries."""
        return (self / name for name in self._call("iterdir"))

    def rglob(self, pattern: str) -> Iterator[Self]:
        """Yield what is below a folder and matches, tolerating concurrent deletion."""
        return (self / name for name in self.on_node("below", pattern))

    def on_node(self, operation: str, *args: Any) -> Any:
        """Run one of `agent.Operations` on this path."""
        return self.machine.access.call(operation, self.machine.locate(self), *args)

    def _call(self, method: str, *args: Any, **named: Any) -> Any:
        return self.on_node("path", method, args, named)


observe.walk.register(RemotePath, lambda root: root.rglob("*"))
observe.remove_tree.register(RemotePath, lambda root: root.on_node("remove"))
observe.overwrite.register(RemotePath, lambda file, *what: file.on_node("write_at", *what))
observe.copy_tree.register(
    RemotePath, lambda root, copy: root.on_node("copy_tree", root.machine.locate(copy))
)
