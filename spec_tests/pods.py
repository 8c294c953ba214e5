"""Artifacts and Pods as a spec test sees them."""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final, Protocol

from emulator.contracts import Json
from spec_tests import contract
from spec_tests.contract import ExpectedTree

VOLUME: Final = "model"
_RPC_ERROR: Final = re.compile(r"rpc error: code = (?P<code>\w+) desc = (?P<desc>.*)", re.DOTALL)
"""A CSI error as kubelet quotes it in an event."""
_RETRYABLE: Final = {"Aborted", "Unavailable", "DeadlineExceeded"}
"""The gRPC codes after which a retry of the same mount may succeed."""


class PodWorld(Protocol):
    """The part of `World` that nodes and Pods use."""

    @property
    def api(self) -> Any:
        """Return the emulator's client, as cluster admin."""

    @property
    def backend(self) -> Any:
        """Return the target's backend."""

    @property
    def planted(self) -> set[str]:
        """Return the hub tokens given to the programs so far, which must not leak."""

    def own(self, name: str) -> str:
        """Return a namespace's name, made unique if several worlds share a cluster."""

    def advance(self, seconds: float) -> None:
        """Advance the clock and wait until everything is idle."""

    def now(self) -> float:
        """Return the world's time, in seconds since the epoch."""

    def until[Found](
        self, probe: Callable[[], Found | None], what: str, *, within_seconds: int = 0
    ) -> Found:
        """Poll until `probe` returns a true value."""


@dataclass(frozen=True, slots=True)
class Artifact:
    """A ModelArtifact's identity and its expected files."""

    name: str
    namespace: str
    uid: str
    digest: str
    tree: ExpectedTree
    token: str = field(default="", repr=False)

    @property
    def attributes(self) -> dict[str, str]:
        """Return the volume attributes that mount it."""
        return {"artifact": self.name, "artifactUID": self.uid, "manifestDigest": self.digest}

    def with_token(self, token: str) -> Artifact:
        """Return a copy with another token."""
        return replace(self, token=token)

    def with_digest(self, digest: str) -> Artifact:
        """Return a copy with another digest."""
        return replace(self, digest=digest)


class PodNode(Protocol):
    """The part of a node that a Pod uses."""

    @property
    def pods_dir(self) -> Path:
        """Return kubelet's folder of Pods."""


class Pod:
    """A Pod at the API server, run by the emulated kubelet of its node."""

    def __init__(self, world: PodWorld, node: PodNode, manifest: Json) -> None:
        """Create the Pod."""
        self._world = world
        self._node = node
        self._created: Json = world.api.create(manifest)
        self.name: str = manifest["metadata"]["name"]
        self.namespace: str = manifest["metadata"]["namespace"]

    @property
    def uid(self) -> str:
        """Return the Pod's UID."""
        uid: str = self._created["metadata"]["uid"]
        return uid

    @property
    def target(self) -> Path:
        """Return where its volume is mounted on the node."""
        return self._node.pods_dir / self.uid / "volumes/kubernetes.io~csi" / VOLUME / "mount"

    def phase(self) -> str:
        """Return the Pod's phase."""
        pod: Json = self._world.api.get("v1", "Pod", self.name, namespace=self.namespace)
        return str(pod.get("status", {}).get("phase", ""))

    def failed_mounts(self) -> list[str]:
        """Return the messages of the FailedMount events recorded on it."""
        events: list[Json] = self._world.api.list("v1", "Event", namespace=self.namespace)
        return [
            event["message"]
            for event in events
            if event["reason"] == "FailedMount" and event["involvedObject"].get("uid") == self.uid
        ]

    def refusals(self) -> list[str]:
        """Return the messages of the non-retryable CSI errors in its events."""
        answers = (_RPC_ERROR.search(message) for message in self.failed_mounts())
        return [found["desc"] for found in answers if found and found["code"] not in _RETRYABLE]

    def wait_until_running(self, within_seconds: int = 130) -> None:
        """Let time pass until kubelet's retries have brought the Pod up."""
        for _ in range(within_seconds):
            if self.phase() == "Running":
                return
            self._world.advance(1)
        raise AssertionError(
            f"the Pod {self.name} must be Running after {within_seconds} s, but is {self.phase()}; "
            f"its last FailedMount event: {''.join(self.failed_mounts()[-1:]) or 'none'}"
        )

    def is_gone(self) -> bool:
        """Return whether the object is no longer there."""
        fields = f"metadata.name={self.name}"
        return not self._world.api.list("v1", "Pod", namespace=self.namespace, fields=fields)

    def delete(self) -> None:
        """Delete the Pod; kubelet unmounts before the object disappears."""
        self._world.api.delete("v1", "Pod", self.name, namespace=self.namespace)


def pod_manifest(
    artifact: Artifact, node: str, *, name: str, namespace: str, attributes: Mapping[str, str]
) -> Json:
    """Return a hand-written Pod that mounts an artifact."""
    csi: Json = {
        "driver": contract.DRIVER,
        "readOnly": True,
        "volumeAttributes": {**artifact.attributes, **attributes},
    }
    if artifact.token:
        csi["nodePublishSecretRef"] = {"name": f"{artifact.name}-token"}
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "namespace": namespace},
        "spec": {
            "nodeName": node,
            "containers": [
                {
                    "name": "main",
                    "image": "consumer",
                    "volumeMounts": [{"name": VOLUME, "mountPath": "/model", "readOnly": True}],
                }
            ],
            "volumes": [{"name": VOLUME, "csi": csi}],
        },
    }
