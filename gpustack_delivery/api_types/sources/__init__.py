"""The kinds of source: how a spec names each, where it is reached, and its Secrets' format."""

from gpustack_delivery.api_types.sources.kinds import HOST_ALIASES, RemoteSource, SourceKind
from gpustack_delivery.api_types.sources.uploads import UploadedSource

__all__ = ["HOST_ALIASES", "CachedSource", "RemoteSource", "SourceKind", "UploadedSource"]

CachedSource = RemoteSource | UploadedSource
"""The sources whose models the plugin caches and mounts."""
