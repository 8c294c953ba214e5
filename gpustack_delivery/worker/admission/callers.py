"""Tells the API server from others who reach the worker's port.

The API server sends webhooks no credential. So the chart gives no path to the webhooks whose
answers name nodes or Pods, and the worker writes a random one into their configuration, which
tenants cannot read. Workers of all releases route by a path's first segment, and serve it too.

This suits only webhooks that fail open. When another fails, its URL is shown to the user. And a
path that is still missing then costs a preference or a warning, but refuses nothing.
"""

import secrets
from collections.abc import Sequence
from typing import Final

from gpustack_delivery.api_types.resources import Json, Resource
from gpustack_delivery.errors import KubeError
from gpustack_delivery.kube.objects import get_or_none
from gpustack_delivery.ports import Kube
from gpustack_delivery.worker.admission.lookups import LookupGroup

_ROUTES: Final = {
    "warm-nodes.pods.worker.gpustack.ai": "placement",
    "modelartifacts-in-use.validate.worker.gpustack.ai": "validate",
}
# Earlier charts name them like this, with fixed paths. A rollback restores those before the Pods.
_NAMES: Final = {
    *_ROUTES,
    "placement.pods.worker.gpustack.ai",
    "modelartifacts-deletion.validate.worker.gpustack.ai",
}


def with_secret_path(webhook: Json) -> Json:
    """Return a webhook with a random path, if it is one that the chart leaves without a path."""
    route = _ROUTES.get(webhook["name"])
    client = webhook["clientConfig"]
    if route is None or "service" not in client or client["service"].get("path"):
        return webhook
    service = client["service"] | {"path": f"/{route}/{secrets.token_hex(16)}"}
    return webhook | {"clientConfig": client | {"service": service}}


class SecretPaths:
    """The paths that the worker's configurations give the webhooks that name nodes or Pods."""

    def __init__(self, configurations: Sequence[tuple[Resource, str]]) -> None:
        self._configurations = configurations
        self._known: frozenset[str] = frozenset()

    def admits(self, path: str, lookups: LookupGroup) -> bool:
        """Return whether a request has such a path; an unknown one may have just been written."""
        if path in self._known:
            return True
        try:
            self._known = known = lookups.submit(self._read)()
        except KubeError:
            return False
        return path in known

    def _read(self, kube: Kube) -> frozenset[str]:
        found = (get_or_none(kube, resource, name) or {} for resource, name in self._configurations)
        return frozenset(
            webhook["clientConfig"].get("service", {}).get("path", "")
            for configuration in found
            for webhook in configuration.get("webhooks") or ()
            if webhook["name"] in _NAMES
        )
