"""Writes the objects that a plugin needs, in worlds without a worker.

See docs/decisions/0006-stand-in-for-the-worker.md.
"""

from collections.abc import Callable
from copy import deepcopy
from datetime import UTC, datetime
from typing import Any

from emulator.contracts import Json
from spec_tests import contract
from spec_tests.pods import Artifact


class StandIn:
    """Writes ModelArtifact statuses and NodeModelStore specs in place of a worker."""

    def __init__(self, api: Any, endpoint: str, now: Callable[[], float]) -> None:
        """Write through a client; `endpoint` is the hub's URL, `now` the world's time."""
        self._api = api
        self._endpoint = endpoint
        self._now = now

    def configure(self, node: str) -> None:
        """Create a node's NodeModelStore with the default configuration."""
        owner = self._api.get("v1", "Node", node)
        self._api.create(
            {
                "apiVersion": contract.API,
                "kind": "NodeModelStore",
                "metadata": {
                    "name": node,
                    "ownerReferences": [
                        {
                            "apiVersion": "v1",
                            "kind": "Node",
                            "name": node,
                            "uid": owner["metadata"]["uid"],
                            "controller": True,
                        }
                    ],
                },
                "spec": {
                    "watermarks": {"highPercent": 80, "lowPercent": 70},
                    "download": {"concurrency": 8, "bytesPerSecond": 0},
                    "hub": {"huggingFaceEndpoint": self._endpoint},
                },
            }
        )

    def reconfigure(self, node: str, change: Callable[[Json], None]) -> None:
        """Update the spec of a node's NodeModelStore; `change` edits it in place."""
        self._api.modify(contract.API, "NodeModelStore", node, lambda store: change(store["spec"]))

    def resolve(self, artifact: Artifact, commit: str) -> None:
        """Write the status of a successful resolution."""
        stored = self._api.get(
            contract.API, "ModelArtifact", artifact.name, namespace=artifact.namespace
        )
        now = self._time()
        stored["status"] = {
            "observedGeneration": stored["metadata"]["generation"],
            "resolved": {
                "revision": commit,
                "manifestDigest": artifact.digest,
                "digestSource": "Hub",
                "fileCount": len(artifact.tree.files),
                "sizeBytes": artifact.tree.size_bytes,
                "resolvedTime": now,
                "lastValidatedTime": now,
            },
            "conditions": [
                self.condition("Resolved", "True", "Resolved"),
                self.condition("Degraded", "False", "Healthy"),
            ],
        }
        self._api.update_status(stored)

    def set_resolved(self, artifact: Artifact, status: str | None) -> None:
        """Set or remove the Resolved condition, keeping status.resolved."""
        stored = self._api.get(
            contract.API, "ModelArtifact", artifact.name, namespace=artifact.namespace
        )
        conditions = deepcopy(stored["status"]["conditions"])
        kept = [condition for condition in conditions if condition["type"] != "Resolved"]
        if status is not None:
            reason = {"True": "Resolved", "False": "AccessDenied"}.get(status, "Resolving")
            kept.append(self.condition("Resolved", status, reason))
        stored["status"]["conditions"] = kept
        self._api.update_status(stored)

    def condition(self, kind: str, status: str, reason: str) -> Json:
        """Return a status condition whose lastTransitionTime is now."""
        return {
            "type": kind,
            "status": status,
            "reason": reason,
            "message": "",
            "lastTransitionTime": self._time(),
        }

    def _time(self) -> str:
        moment = datetime.fromtimestamp(int(self._now()), UTC)
        return moment.isoformat().replace("+00:00", "Z")
