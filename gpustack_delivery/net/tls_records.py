"""Decrypts many TLS records in one call, without the GIL.

`SSLSocket.read` returns one record, 16 KiB at most, so a download would take the GIL 65,536 times
per GiB. OpenSSL's buffer filter repeats the read in C until the caller's buffer is full. This
module puts that filter on a connection of the `ssl` module, which still does the handshake and the
verification.

It needs a pointer from a private struct of CPython. That struct is read only on the versions that
are tested, and the pointer is used only if the fields around it hold the expected values. In every
other case, callers read record by record.
"""

import ctypes
import os
import ssl
import sys
import weakref
from ctypes import c_int, c_long, c_ulong, c_void_p
from typing import Any, Final, Self

RECORD_BYTES: Final = 16 << 10

_BIO_C_SET_SSL: Final = 109
_BIO_NOCLOSE: Final = 0
_BIO_FLAGS_SHOULD_RETRY: Final = 0x08
_UNEXPECTED_EOF: Final = 0x0A000126  # SSL_R_UNEXPECTED_EOF_WHILE_READING in ERR_LIB_SSL
_OLDEST_OPENSSL: Final = 0x30000020  # before 3.0.2, freeing a filter may shut its connection down
_NEWEST_PYTHON: Final = (3, 15)
_ssl: Final[Any] = sys.modules.get("_ssl")  # CPython's `ssl` has imported its C module
_SOCKET_TYPE: Final = getattr(_ssl, "_SSLSocket", None)
_SocketFields: Final = c_void_p * 3
"""The start of `PySSLSocket`: a weak reference to the socket, the `SSL *`, and the context."""
_SIGNATURES: Final[dict[str, tuple[Any, ...]]] = {
    "BIO_f_buffer": (c_void_p,),
    "BIO_f_ssl": (c_void_p,),
    "BIO_new": (c_void_p, c_void_p),
    "BIO_ctrl": (c_long, c_void_p, c_int, c_long, c_void_p),
    "BIO_push": (c_void_p, c_void_p, c_void_p),
    "BIO_read": (c_int, c_void_p, c_void_p, c_int),
    "BIO_test_flags": (c_int, c_void_p, c_int),
    "BIO_free_all": (None, c_void_p),
    "ERR_peek_error": (c_ulong,),
    "ERR_clear_error": (None,),
}


def _load() -> Any:
    """Return the OpenSSL that `ssl` is linked with, or None if it cannot be used safely."""
    if sys.implementation.name != "cpython" or sys.version_info[:2] > _NEWEST_PYTHON:
        return None
    if ssl.OPENSSL_VERSION_NUMBER < _OLDEST_OPENSSL:
        return None
    try:
        library: Any = ctypes.PyDLL(_ssl.__file__)  # short calls keep the GIL
        library.BIO_read = ctypes.CDLL(_ssl.__file__, use_errno=True).BIO_read
        for name, (result, *arguments) in _SIGNATURES.items():
            function = getattr(library, name)
            function.restype = result
            function.argtypes = arguments
    except AttributeError, OSError:
        return None
    return library


_openssl: Final = _load()


class TlsRecords:
    """Reads what has arrived on a TLS connection, without waiting; not thread-safe.

    Attributes:
        closed: whether the last read reached the end of the connection.
        failure: what ended it, unless that was the server's EOF.
    """

    def __init__(self, owner: object, pointer: int) -> None:
        self._owner = owner  # keeps the pointer valid after the socket is closed
        self._pointer = pointer
        self.closed = False
        self.failure: OSError | None = None

    @classmethod
    def of(cls, connection: Any) -> Self | None:
        """Return a reader for a TLS socket with a timeout; None if it cannot be read this way."""
        owner = getattr(connection, "_sslobj", None)
        if _openssl is None or type(owner) is not _SOCKET_TYPE or not connection.gettimeout():
            return None
        header_bytes = object.__basicsize__
        if type(owner).__basicsize__ < header_bytes + ctypes.sizeof(_SocketFields):
            return None
        # CPython has no accessor for the `SSL *`. Its neighbours confirm the layout.
        socket, pointer, context = _SocketFields.from_address(id(owner) + header_bytes)
        if (
            not pointer
            or socket != id(weakref.ref(connection))
            or context != id(connection.context)
        ):
            return None
        return cls(owner, pointer)

    def read_into(self, view: memoryview) -> int:
        """Decrypt whole records into a view of more than `RECORD_BYTES`; return the byte count."""
        # The filter keeps surplus bytes only after a read of 4 KiB or less.
        assert len(view) > RECORD_BYTES  # noqa: S101
        tls = _openssl.BIO_new(_openssl.BIO_f_ssl())
        buffered = _openssl.BIO_new(_openssl.BIO_f_buffer())
        chain = _openssl.BIO_push(buffered, tls)
        try:
            if not (tls and buffered):
                raise MemoryError
            _openssl.BIO_ctrl(tls, _BIO_C_SET_SSL, _BIO_NOCLOSE, self._pointer)
            _openssl.ERR_clear_error()
            ctypes.set_errno(0)
            start = ctypes.byref(ctypes.c_char.from_buffer(view))
            count: int = max(0, _openssl.BIO_read(chain, start, len(view)))
            if count < len(view) and not _openssl.BIO_test_flags(chain, _BIO_FLAGS_SHOULD_RETRY):
                self.failure = _last_failure()
                self.closed = True
            return count
        finally:
            _openssl.BIO_free_all(chain)


def _last_failure() -> OSError | None:
    """Return and clear this thread's OpenSSL or socket error, or None if there is none.

    As in `ssl`, an EOF without close_notify is not an error.
    """
    code = _openssl.ERR_peek_error()
    number = ctypes.get_errno()
    _openssl.ERR_clear_error()
    if code == _UNEXPECTED_EOF:
        return None
    if number:
        return OSError(number, os.strerror(number))
    if code:
        return ssl.SSLError(ssl.SSL_ERROR_SSL, f"OpenSSL error {code:08X}")
    return None
