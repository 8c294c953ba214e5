"""Finds the server name that a TLS client asks for, before the handshake begins.

Whether a server requests a client certificate is fixed when its socket is wrapped, and
`sni_callback` cannot change that. So the ClientHello is only peeked at, and given to a scratch
handshake that ends as soon as OpenSSL has read the name.
"""

import socket
import ssl
from contextlib import suppress
from typing import Final

_HANDSHAKE_RECORD: Final = b"\x16"
_RECORD_HEADER_BYTES: Final = 5


def peek_server_name(sock: socket.socket) -> str | None:
    """Return the SNI name in the client's first TLS record, or None, without consuming a byte.

    Raises:
        OSError: the connection failed, or the socket's timeout passed.
    """
    if _peek(sock, 1) != _HANDSHAKE_RECORD:
        return None
    length = int.from_bytes(_peek(sock, _RECORD_HEADER_BYTES)[3:])
    incoming = ssl.MemoryBIO()
    incoming.write(_peek(sock, _RECORD_HEADER_BYTES + length))
    names: list[str | None] = []

    def note(_socket: object, name: str | None, _context: object) -> int:
        names.append(name)
        return ssl.ALERT_DESCRIPTION_USER_CANCELLED

    scratch = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    scratch.sni_callback = note
    with suppress(ssl.SSLError):
        scratch.wrap_bio(incoming, ssl.MemoryBIO(), server_side=True).do_handshake()
    return names[0] if names else None


def _peek(sock: socket.socket, count: int) -> bytes:
    """Wait for `count` bytes and return them unconsumed; fewer if the client disconnected."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, count)
    try:
        return sock.recv(count, socket.MSG_PEEK)
    finally:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
