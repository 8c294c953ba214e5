"""A small, strict, threaded HTTP/1.1 server, plain or TLS, and the certificates for it."""

from gpustack_delivery.httpd.messages import (
    FileSlice,
    Handler,
    Headers,
    HttpError,
    Request,
    Response,
    ServerLimits,
)
from gpustack_delivery.httpd.server import Server, wildcard_address

__all__ = [
    "FileSlice",
    "Handler",
    "Headers",
    "HttpError",
    "Request",
    "Response",
    "Server",
    "ServerLimits",
    "wildcard_address",
]
