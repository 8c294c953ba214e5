"""Tracks kubelet's calls while gRPC carries them, which `idle` cannot see.

On a busy machine gRPC sometimes leaves work queued until one of its own timers ends, after about
15 ms of real time. No thread is runnable meanwhile, so a manual clock would skip ahead.

An open call must not stop the clock altogether, because the plugin may be waiting for time to pass.
Only the plugin's server can tell the two apart, so calls are tracked only for servers that report.
"""

import threading
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import grpc

_CALL_KEY: Final = "emulator-call"
"""The metadata key by which a handler is matched with kubelet's call."""


class Transit:
    """The calls between one node's kubelet and the plugins in this process. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._sockets: list[Path] = []
        self._open: set[str] = set()
        self._handlers: dict[str, grpc.ServicerContext] = {}
        self.interceptor = _Interceptor(self._handling)
        """Reports that a call has reached its handler, which may then wait for the clock."""

    def busy(self) -> bool:
        """Return whether a request, a response or a cancellation is on its way."""
        with self._lock:
            if self._open - self._handlers.keys():
                return True
            abandoned = [one for call, one in self._handlers.items() if call not in self._open]
        return any(context.is_active() for context in abandoned)

    @contextmanager
    def serving(self, *sockets: Path) -> Iterator[None]:
        """Track the calls to these sockets.

        A server whose handlers may wait needs `interceptor`, or the clock would wait for them.
        """
        with self._lock:
            self._sockets.extend(sockets)
        try:
            yield
        finally:
            with self._lock:
                for socket in sockets:
                    self._sockets.remove(socket)

    @contextmanager
    def calling(self, socket: Path) -> Iterator[tuple[tuple[str, str], ...]]:
        """Enclose one call of kubelet, and yield the metadata that it must send."""
        with self._lock:
            tracked = socket in self._sockets
        if tracked:
            with self.underway() as call:
                yield ((_CALL_KEY, call),)
        else:
            yield ()

    @contextmanager
    def underway(self) -> Iterator[str]:
        """Count as busy, except while a handler works on the identifier that this yields."""
        call = uuid.uuid4().hex
        with self._lock:
            self._open.add(call)
        try:
            yield call
        finally:
            with self._lock:
                self._open.remove(call)

    def _handling(self, call: str, handle: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a handler, so that its call is not in transit while it runs."""

        def reported(request: Any, context: grpc.ServicerContext) -> Any:
            with self._lock:
                self._handlers[call] = context
            try:
                return handle(request, context)
            finally:
                with self._lock:
                    del self._handlers[call]

        return reported


class _Interceptor(grpc.ServerInterceptor):  # type: ignore[misc]
    """Wraps the handlers of kubelet's tracked calls, all of which are unary."""

    def __init__(self, wrap: Callable[[str, Callable[..., Any]], Callable[..., Any]]) -> None:
        self._wrap = wrap

    def intercept_service(self, continuation: Callable[..., Any], handler_call_details: Any) -> Any:
        handler = continuation(handler_call_details)
        call = dict(handler_call_details.invocation_metadata).get(_CALL_KEY)
        if handler is None or call is None:
            return handler
        return grpc.unary_unary_rpc_method_handler(
            self._wrap(call, handler.unary_unary),
            request_deserializer=handler.request_deserializer,
            response_serializer=handler.response_serializer,
        )
