"""The certificate by which other plugins recognize this one.

It is self-signed, and the node's status has its fingerprint. Only this node's plugin can write that
status, so whoever takes over the plugin's address cannot pass for it.

The key is kept in a file that only the plugin's user can read. A status cannot be written while the
worker is down, so a plugin that restarted with a new key would be lost to its peers until then.
"""

import logging
import ssl
from dataclasses import asdict
from pathlib import Path

from gpustack_delivery.httpd.certificates import KeyPair, self_signed, server_context
from gpustack_delivery.net.pinning import fingerprint_of
from gpustack_delivery.store.files import log_host_error, try_read_record, write_unsynced

_log = logging.getLogger(__name__)


class Identity:
    """A plugin's key and certificate: those in a file, or new ones if it has no usable pair.

    Attributes:
        context: the TLS context of the peer server.
        fingerprint: the certificate's.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._unsaved: KeyPair | None = None
        try:
            self._use(KeyPair(**try_read_record(path) or {}))
        except TypeError, ValueError, AttributeError, ssl.SSLError:
            self._unsaved = self_signed(["localhost", "127.0.0.1"])
            self._use(self._unsaved)

    def save(self) -> None:
        """Keep a new key for the next start. If the disk is full, that start makes another."""
        if self._unsaved:
            _log.info("a new certificate for peers: fingerprint=%s", self.fingerprint)
            with log_host_error("the key for peers is not kept"):
                write_unsynced(self._path, asdict(self._unsaved))

    def _use(self, pair: KeyPair) -> None:
        self.context = server_context(pair)
        self.fingerprint = fingerprint_of(ssl.PEM_cert_to_DER_cert(pair.certificate_pem))
