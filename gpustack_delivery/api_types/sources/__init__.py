"""The kinds of source: how a spec names each, where it is reached, and its Secrets' format."""

from gpustack_delivery.api_types.sources.kinds import HOST_ALIASES, RemoteSource, SourceKind

__all__ = ["HOST_ALIASES", "RemoteSource", "SourceKind"]
