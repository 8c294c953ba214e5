"""How peers and the worker find and reach a plugin's Pod."""

import hmac
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, Self

from gpustack_delivery.api_types.wire import optional_time

COMPONENT_SELECTOR: Final = "app.kubernetes.io/component=model-manager"
PEER_PORT_NAME: Final = "peer-sync"
# The default port of the metrics and probes (NS-MET-01), and its path for progress (NS-MET-09).
SECURE_PORT: Final = 32444
DOWNLOADS_PATH: Final = "/model/downloads"


def download_id(store_uid: str, digest: str) -> str:
    """Return the name under which `DOWNLOADS_PATH` lists a node's download of a digest.

    That route needs no credential, so it must neither reveal a digest nor confirm a guessed one.
    The key is the UID of the node's NodeModelStore, whose readers see the digest in its status.
    """
    return hmac.new(store_uid.encode(), digest.encode(), "sha256").hexdigest()[:32]


@dataclass(frozen=True, slots=True)
class PluginPod:
    """One plugin's Pod.

    `address` is empty before it has one, `peer_port` 0 when it declares none. `ready` is false as
    soon as the Pod is being deleted. `readiness_changed_at` is the time of its Ready condition.
    `secure_port` serves the metrics and the progress of downloads.
    """

    node: str
    address: str
    peer_port: int
    ready: bool
    terminating: bool = False
    created_at: float | None = None
    readiness_changed_at: float | None = None
    secure_port: int = SECURE_PORT

    @property
    def peer_address(self) -> str | None:
        """Return the `host:port` at which the plugin serves peers, or None if it has none."""
        if ":" in self.address:
            host = f"[{self.address}]"
        else:
            host = self.address
        if host and self.peer_port:
            return f"{host}:{self.peer_port}"
        return None

    @classmethod
    def from_wire(cls, body: Mapping[str, Any]) -> Self:
        """Read a Pod."""
        spec = body.get("spec") or {}
        status = body.get("status") or {}
        conditions = {one["type"]: one for one in status.get("conditions") or ()}
        readiness = conditions.get("Ready", {})
        terminating = bool(body["metadata"].get("deletionTimestamp"))
        return cls(
            node=spec.get("nodeName", ""),
            address=status.get("podIP", ""),
            peer_port=_port(spec, PEER_PORT_NAME, default=0),
            ready=readiness.get("status") == "True" and not terminating,
            terminating=terminating,
            created_at=optional_time(body["metadata"].get("creationTimestamp")),
            readiness_changed_at=optional_time(readiness.get("lastTransitionTime")),
            secure_port=_port(spec, "https", default=SECURE_PORT),
        )


def _port(spec: Mapping[str, Any], name: str, *, default: int) -> int:
    """Return the number of the first container port with this name."""
    for container in spec.get("containers") or ():
        for port in container.get("ports") or ():
            if port.get("name") == name:
                return int(port["containerPort"])
    return default
