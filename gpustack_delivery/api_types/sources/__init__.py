"""The kinds of hub: how a spec names each, where it is reached, and the format of its Secrets."""

from gpustack_delivery.api_types.sources.kinds import HOST_ALIASES, HubKind, HubSource

__all__ = ["HOST_ALIASES", "HubKind", "HubSource"]
