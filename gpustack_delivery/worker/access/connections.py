"""Tells how each source is reached now, and notices when the CA bundle's content changes."""

from collections.abc import Callable
from typing import Final

from gpustack_delivery.api_types.node_store import SourceAccess, ca_bundle_of
from gpustack_delivery.api_types.resources import CONFIG_MAPS
from gpustack_delivery.api_types.sources import RemoteSource, SourceKind
from gpustack_delivery.decisions.artifacts.connection_changes import (
    WEIGHTS_PROVED,
    fingerprint,
    proxy_variables,
)
from gpustack_delivery.decisions.node.configuration import source_access
from gpustack_delivery.errors import SourceError
from gpustack_delivery.kube.informer import Key
from gpustack_delivery.kube.objects import get_or_none
from gpustack_delivery.sources.api import named_endpoint
from gpustack_delivery.worker.controllers import ControllerContext, Reconciler
from gpustack_delivery.worker.identity import own_uid

_POLL_SECONDS: Final = 30.0
_KEY: Final = ("", "ca-bundle")


class Connections(Reconciler):
    """Polls the CA bundle's ConfigMap, which the worker may not watch, and makes fingerprints.

    Args:
        on_change: called when the bundle has been read for the first time, or has changed.
    """

    def __init__(self, context: ControllerContext, on_change: Callable[[], None]) -> None:
        super().__init__(context, "connections", threads=1, initial_keys=lambda: [_KEY])
        self._on_change = on_change
        self.ca_bundle: tuple[str, str | None] = ("", None)
        """The name and the content of the bundle that was read last."""
        self._variables = proxy_variables(self._settings.environment)
        self._salt = None if "@" in "".join(self._variables) else ""  # None until it is read
        self._settings.subscribe(lambda: self._controller.enqueue(_KEY))

    def of(self, source: RemoteSource) -> str | None:
        """Return the fingerprint of a source's connection; None until all of it has been read."""
        values = self._settings.values()
        access = source_access(values)
        name, ca_pem = self.ca_bundle
        if name != access.ca_bundle_config_map or self._salt is None:
            return None
        hashes = fingerprint(_endpoint(access, source), values, ca_pem, self._variables, self._salt)
        return f"{hashes} {WEIGHTS_PROVED}" if source.kind.is_model_hub else hashes

    def _reconcile(self, _key: Key) -> float | None:
        if self._salt is None:
            self._salt = own_uid(self._kube) or ""
            self._on_change()
        name = source_access(self._settings.values()).ca_bundle_config_map
        config_map = None
        if name:
            config_map = get_or_none(self._kube, CONFIG_MAPS, name, self._settings.namespace)
        bundle = name, ca_bundle_of(config_map or {})
        if bundle != self.ca_bundle:
            self.ca_bundle = bundle
            self._on_change()
        return _POLL_SECONDS if name else None


def server_of(source: RemoteSource) -> tuple[SourceKind, str]:
    """Return a source's kind, and the name of its server if that kind can have several."""
    return source.kind, "" if source.kind.is_model_hub else source.repository.partition("/")[0]


def _endpoint(access: SourceAccess, source: RemoteSource) -> str:
    """Return a source's own entry of its endpoint Setting, so that others can change freely."""
    endpoint = access.endpoint(source.kind)
    if source.kind.is_model_hub:
        return endpoint or "none"
    try:
        return str(named_endpoint(source.kind, endpoint, server_of(source)[1]))
    except SourceError:
        return "none"
