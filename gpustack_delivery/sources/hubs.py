"""The factory of hub clients."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from gpustack_delivery.api_types.node_store import HubAccess
from gpustack_delivery.api_types.sources import HubKind
from gpustack_delivery.errors import ConfigurationError
from gpustack_delivery.net.http import Http
from gpustack_delivery.ports import Hub
from gpustack_delivery.sources.buckets.hub import Buckets
from gpustack_delivery.sources.huggingface import HuggingFace
from gpustack_delivery.sources.modelscope import ModelScope
from gpustack_delivery.sources.oci import Registries

_CLIENTS: Final[Mapping[HubKind, Callable[[str, Http], Hub]]] = {
    HubKind.HUGGING_FACE: HuggingFace,
    HubKind.MODEL_SCOPE: ModelScope,
    HubKind.S3: Buckets,
    HubKind.AZURE_BLOB: partial(Buckets, kind=HubKind.AZURE_BLOB),
    HubKind.OCI: Registries,
}
"""The client of each kind of hub. Its first argument is the value of that kind's Setting."""


def new_hub(kind: HubKind, access: HubAccess, http: Http) -> Hub:
    """Return the client of a hub at its configured endpoint.

    Raises:
        ConfigurationError: the endpoint is missing or invalid.
    """
    endpoint = access.endpoint(kind)
    if not endpoint and kind.record.is_model_hub:
        raise ConfigurationError(f"the node's configuration names no {kind.record.title} endpoint")
    return _CLIENTS[kind](endpoint, http)
