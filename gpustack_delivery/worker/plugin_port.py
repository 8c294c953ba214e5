"""The client of a plugin's `/model/downloads` endpoint.

The request holds neither a credential nor a digest, and the response only raises a displayed count
of bytes. The client therefore does not verify the plugin's self-signed certificate. It uses no
proxy.
"""

import http.client
import ssl
from contextlib import closing
from typing import Final

from gpustack_delivery.api_types.plugin_pods import DOWNLOADS_PATH
from gpustack_delivery.errors import HostError
from gpustack_delivery.net.deadlines import DeadlineResponse, deadline_in

MAX_BYTES: Final = 1 << 20
_PIECE_BYTES: Final = 1 << 16


class PluginPort:
    """An HTTPS client that asks plugins for download progress; a `ports.PluginDownloads`."""

    def __init__(self) -> None:
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._tls.check_hostname = False
        self._tls.verify_mode = ssl.CERT_NONE

    def read(self, address: str, port: int, *, timeout_seconds: float) -> bytes:
        """GET a plugin's list of running downloads, and return the undecoded JSON.

        Raises:
            HostError: the request failed or timed out, or the response is too large.
        """
        connection = http.client.HTTPSConnection(
            address, port, timeout=timeout_seconds, context=self._tls
        )
        connection.response_class = DeadlineResponse
        try:
            with closing(connection), deadline_in(timeout_seconds):
                connection.request("GET", DOWNLOADS_PATH, headers={"Accept": "application/json"})
                response = connection.getresponse()
                if response.status != 200:
                    raise HostError(f"the plugin answered {response.status}")
                return _body(response)
        except (OSError, http.client.HTTPException) as error:
            raise HostError("the plugin does not answer", detail=type(error).__name__) from None


def _body(response: http.client.HTTPResponse) -> bytes:
    body = b""
    while piece := response.read1(_PIECE_BYTES):
        body += piece
        if len(body) > MAX_BYTES:
            raise HostError("the plugin's answer is too large")
    return body
