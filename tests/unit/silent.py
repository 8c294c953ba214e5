"""A TCP server that never responds."""

import socket
import threading
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final, Self

_SYN_SENT: Final = "02"


class SilentServer:
    """A TCP server on loopback that never responds. Use it as a context manager.

    Args:
        accepts: whether to accept connections; if not, clients stay in SYN_SENT.
    """

    def __init__(self, *, accepts: bool = True) -> None:
        self._accepts = accepts
        self._stack = ExitStack()
        self._received = threading.Event()

    def __enter__(self) -> Self:
        """Listen."""
        listener = self._stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        self.port: int = listener.getsockname()[1]
        self.address = f"127.0.0.1:{self.port}"
        if self._accepts:
            thread = threading.Thread(target=self._accept, args=(listener,))
            thread.start()
            self._stack.callback(thread.join)
            self._stack.callback(listener.shutdown, socket.SHUT_RDWR)
        else:  # one pending connection fills the backlog
            self._stack.enter_context(socket.create_connection(listener.getsockname()))
        return self

    def __exit__(self, *_: object) -> None:
        """Close everything."""
        self._stack.close()

    def has_waiting_client(self) -> bool:
        """Return whether a client is waiting for a response or a connection."""
        if self._accepts:
            return self._received.is_set()
        return self._has_syn_sent()

    def _has_syn_sent(self) -> bool:
        remote = f":{self.port:04X}"
        rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
        return any(row[2].endswith(remote) and row[3] == _SYN_SENT for row in rows)

    def _accept(self, listener: socket.socket) -> None:
        with suppress(OSError):
            while True:
                connection, _ = listener.accept()
                self._stack.enter_context(connection)
                if connection.recv(1):
                    self._received.set()
