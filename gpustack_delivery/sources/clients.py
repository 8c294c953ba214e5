"""The factory of the sources' clients."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from gpustack_delivery.api_types.node_store import SourceAccess
from gpustack_delivery.api_types.sources import SourceKind
from gpustack_delivery.errors import ConfigurationError
from gpustack_delivery.net.http import Http
from gpustack_delivery.ports import SourceClient
from gpustack_delivery.sources.buckets.client import Buckets
from gpustack_delivery.sources.huggingface import HuggingFace
from gpustack_delivery.sources.modelscope import ModelScope
from gpustack_delivery.sources.oci import Registries

_CLIENTS: Final[Mapping[SourceKind, Callable[[str, Http], SourceClient]]] = {
    SourceKind.HUGGING_FACE: HuggingFace,
    SourceKind.MODEL_SCOPE: ModelScope,
    SourceKind.S3: Buckets,
    SourceKind.AZURE_BLOB: partial(Buckets, kind=SourceKind.AZURE_BLOB),
    SourceKind.OCI: Registries,
}
"""The client of each kind of source. Its first argument is the value of that kind's Setting."""


def new_client(kind: SourceKind, access: SourceAccess, http: Http) -> SourceClient:
    """Return the client of a source at its configured endpoint.

    Raises:
        ConfigurationError: the endpoint is missing or invalid.
    """
    endpoint = access.endpoint(kind)
    if not endpoint and kind.is_model_hub:
        raise ConfigurationError(f"the node's configuration names no {kind.record.title} endpoint")
    return _CLIENTS[kind](endpoint, http)
