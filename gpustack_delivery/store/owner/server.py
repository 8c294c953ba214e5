"""The plugin's thread that receives the commands' requests, one at a time.

The socket lies in the cache, whose disk may arrive late, be replaced or be emptied. So the thread
checks the socket's file every two seconds, and binds a new one whenever the plugin holds the lock
and the file is not its own. Mounts do not depend on the socket, so its failures are only logged.
"""

import logging
import os
import select
import socket
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Final

import msgspec

from gpustack_delivery.errors import DeliveryError, NotReadyError
from gpustack_delivery.redaction import describe_defect
from gpustack_delivery.store.owner.handler import Handler
from gpustack_delivery.store.owner.requests import Reply, Request
from gpustack_delivery.store.owner.sockets import abstract_address, file_address, is_trusted

POLL_SECONDS: Final = 2.0
_READ_SECONDS: Final = 10.0
_REQUEST_BYTES: Final = 32 << 20
_log = logging.getLogger(__name__)


class RequestServer:
    """Serves the Unix socket on which `import`, `verify` and `gc` ask the plugin for changes.

    Args:
        problem: returns why the cache cannot be used, or None.
    """

    def __init__(self, handler: Handler, problem: Callable[[], str | None]) -> None:
        self._handler = handler
        self._root = handler.cache.root
        self._problem = problem
        self._listener: socket.socket | None = None
        self._file: os.stat_result | None = None
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="commands", daemon=True)

    def start(self) -> None:
        """Bind the socket if that is possible now, and serve."""
        self._keep_bound()
        self._thread.start()

    def stop(self) -> None:
        """Finish the running request and remove the socket; idempotent, and safe before `start`."""
        self._stopping.set()
        listener = self._listener
        if listener:
            with suppress(OSError):
                listener.shutdown(socket.SHUT_RDWR)  # wakes `_accept`
        if self._thread.ident is not None:
            self._thread.join()
        with suppress(OSError):
            if self._has_file():
                self._root.socket.unlink()
        self._close()

    def _run(self) -> None:
        while not self._stopping.is_set():
            connection = self._accept()
            if connection:
                with suppress(OSError), connection:  # the command may have been killed
                    self._serve(connection)
            if not self._stopping.is_set():
                self._keep_bound()

    def _accept(self) -> socket.socket | None:
        """Return the next connection of a CLI command, or None after `POLL_SECONDS`."""
        try:
            if self._listener:
                # A timeout on the socket would not do, because `shutdown` does not end that wait.
                poll = select.poll()
                poll.register(self._listener, select.POLLIN)
                if not poll.poll(POLL_SECONDS * 1000):
                    return None
                connection, _ = self._listener.accept()
                return connection
        except OSError as error:
            _log.debug("no command accepted: %s", error)
        self._stopping.wait(POLL_SECONDS)
        return None

    def _serve(self, connection: socket.socket) -> None:
        if not is_trusted(connection, self._root):
            return
        connection.settimeout(_READ_SECONDS)
        with connection.makefile("rb") as stream:
            line = stream.readline(_REQUEST_BYTES)
            if line:
                connection.sendall(msgspec.json.encode(self._reply_to(line)) + b"\n")

    def _reply_to(self, line: bytes) -> Reply:
        try:
            request = msgspec.json.decode(line, type=Request)
        except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            return Reply(error="the plugin is of another release: run this command in its Pod")
        problem = self._problem()
        if problem:
            self._handler.changed()  # the cache may have recovered since its last check
            return Reply(error=problem)
        try:
            return self._handler.handle(request)
        except DeliveryError as error:
            _log.warning("a command's request failed: %s detail=%s", error, error.detail)
            return Reply(error=str(error), temporary=isinstance(error, NotReadyError))
        except Exception as error:  # noqa: BLE001 - the thread must keep serving
            _log.error("a command's request met an internal error: %s", describe_defect(error))
            return Reply(error="the plugin had an internal error: see its log")

    def _keep_bound(self) -> None:
        if self._has_file():
            return
        if self._file:
            self._close()
            self._handler.changed()  # the check of the cache restores its folders and its lock
        with suppress(OSError):
            if self._root.is_owned():
                self._bind()

    def _bind(self) -> None:
        try:
            self._root.socket.unlink(missing_ok=True)
            with file_address(self._root) as address:
                self._listen(address)
            self._file = self._root.socket.lstat()
        except OSError as error:
            abstract = abstract_address(self._root)
            if not (self._listener and self._listener.getsockname() == abstract):
                _log.warning("commands reach this plugin only from inside its Pod: %s", error)
                self._listen(abstract)

    def _listen(self, address: str | bytes) -> None:
        with ExitStack() as on_failure:
            listener = on_failure.enter_context(socket.socket(socket.AF_UNIX))
            listener.settimeout(0)
            listener.bind(address)
            listener.listen()
            on_failure.pop_all()
        self._close()
        self._listener = listener

    def _has_file(self) -> bool:
        if self._file is None:
            return False
        with suppress(OSError):
            return os.path.samestat(self._file, self._root.socket.lstat())
        return False

    def _close(self) -> None:
        if self._listener:
            self._listener.close()
        self._listener = None
        self._file = None
