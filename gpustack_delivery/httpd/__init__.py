"""A small, strict, threaded HTTP/1.1 server, plain or TLS, and the certificates for it."""

from gpustack_delivery.httpd.messages import (
    Body,
    FileSlice,
    Handler,
    Headers,
    Request,
    Response,
    ServerLimits,
)
from gpustack_delivery.httpd.server import Server, wildcard_address

__all__ = [
    "Body",
    "FileSlice",
    "Handler",
    "Headers",
    "Request",
    "Response",
    "Server",
    "ServerLimits",
    "wildcard_address",
]
