"""Random writes by other clients, and random API server faults."""

import random
from collections.abc import Callable
from typing import Any, Final

from emulator.cluster import Cluster
from emulator.contracts import DeleteOptions
from emulator.errors import ApiError
from emulator.faults import Conflict, Hangup, Refuse
from emulator.faults.effects import Effect
from tests.writers.invariants import API, DRIVER, TEAM

Json = dict[str, Any]

NODES: Final = ("node-a", "node-b", "node-c")
MODELS: Final = ("one", "two")
PREFETCHES: Final = ("x", "y", "z")
BINDING: Final[Json] = {
    "storeRefs": [{"name": "pool"}],
    "quota": {"bytes": "1Gi"},
    "allowPinned": True,
}
_WRITTEN: Final = ("nodemodelstores", "model*/status", "pods", "leases")
_PHASES: Final = ("Running", "Succeeded", "Failed")
_STATES: Final = ("Downloading", "Ready", "Failed")


class RandomActions:
    """Makes random API writes, which admission may deny, and injects API server faults."""

    def __init__(self, cluster: Cluster, rng: random.Random) -> None:
        self._cluster = cluster
        self._client = cluster.client
        self._rng = rng
        self._actions: list[Callable[[], object]] = [
            self._put_prefetch,
            self._put_prefetch,
            self._drop_prefetch,
            self._toggle_artifact,
            self._toggle_binding,
            self._report,
            self._report,
            self._end_pods,
            self._drop_pod,
            self._label_node,
            self._toggle_registration,
            self._toggle_driver,
            self._drop_store,
            self._overwrite_store,
            self._overwrite_store,
            self._break_requests,
            self._break_watches,
        ]

    def act(self) -> str:
        """Perform a random action and return its name."""
        act = self._rng.choice(self._actions)
        name = getattr(act, "__name__", "").strip("_").replace("_", " ")
        try:
            act()
        except ApiError as error:
            return f"{name}: {error.code}"
        return name

    def remove_terminating_pods(self) -> None:
        """Finish the deletion of Pods, as kubelet does."""
        for pod in self._client.list("v1", "Pod", namespace=TEAM):
            metadata = pod["metadata"]
            if "deletionTimestamp" in metadata:
                force = DeleteOptions(grace_period_seconds=0)
                self._client.delete("v1", "Pod", metadata["name"], namespace=TEAM, options=force)

    def _put_prefetch(self) -> None:
        pool = self._rng.choice([{}, {"matchLabels": {"pool": "gpu"}}])
        self._put(
            "ModelPrefetch",
            self._rng.choice(PREFETCHES),
            {
                "artifactRef": {"name": self._rng.choice(MODELS)},
                "bindingRef": {"name": "binding"},
                "placement": {"nodeSelector": pool},
                "retention": {"pinned": self._rng.random() < 0.8},
            },
        )

    def _drop_prefetch(self) -> None:
        self._client.delete(API, "ModelPrefetch", self._rng.choice(PREFETCHES), namespace=TEAM)

    def _toggle_artifact(self) -> None:
        name = self._rng.choice(MODELS)
        if self._exists("ModelArtifact", name) and self._rng.random() < 0.4:
            self._client.delete(API, "ModelArtifact", name, namespace=TEAM)
        else:
            self._put("ModelArtifact", name, {"source": source(name)})

    def _toggle_binding(self) -> None:
        if self._exists("ModelStoreBinding", "binding") and self._rng.random() < 0.4:
            self._client.delete(API, "ModelStoreBinding", "binding", namespace=TEAM)
        else:
            self._put("ModelStoreBinding", "binding", BINDING)

    def _report(self) -> None:
        """Write random models to a random NodeModelStore's status, as a plugin would."""
        digests = [
            item["status"]["resolved"]["manifestDigest"]
            for item in self._client.list(API, "ModelArtifact", namespace=TEAM)
            if "resolved" in item.get("status", {})
        ]
        cached = [digest for digest in digests if self._rng.random() < 0.7]
        models = [{"digest": digest, "state": self._rng.choice(_STATES)} for digest in cached]
        patch = {"status": {"models": models}}
        node = self._rng.choice(NODES)
        self._client.patch(API, "NodeModelStore", node, patch, subresource="status")

    def _end_pods(self) -> None:
        phase = self._rng.choice(_PHASES)
        for pod in self._client.list("v1", "Pod", namespace=TEAM):
            self._client.update_status(pod | {"status": pod["status"] | {"phase": phase}})

    def _drop_pod(self) -> None:
        pods = self._client.list("v1", "Pod", namespace=TEAM)
        if pods:
            name = self._rng.choice(pods)["metadata"]["name"]
            self._client.delete("v1", "Pod", name, namespace=TEAM)

    def _label_node(self) -> None:
        pool = self._rng.choice(["gpu", None])
        patch = {"metadata": {"labels": {"pool": pool}}}
        self._client.patch("v1", "Node", self._rng.choice(NODES), patch)

    def _toggle_registration(self) -> None:
        """Register or unregister the driver on a node, as kubelet does."""
        name = self._rng.choice(NODES)
        drivers = [{"name": DRIVER, "nodeID": name, "topologyKeys": None}]
        found = drivers if self._rng.random() < 0.7 else None
        patch = {"spec": {"drivers": found}}
        self._client.patch("storage.k8s.io/v1", "CSINode", name, patch)

    def _toggle_driver(self) -> None:
        kind = ("storage.k8s.io/v1", "CSIDriver")
        existing = self._client.list(*kind)
        if existing and self._rng.random() < 0.3:
            self._client.delete(*kind, DRIVER)
        else:
            metadata = {"name": DRIVER}
            spec = {"attachRequired": False}
            body = {"apiVersion": kind[0], "kind": kind[1], "metadata": metadata, "spec": spec}
            self._client.apply(body)

    def _drop_store(self) -> None:
        self._client.delete(API, "NodeModelStore", self._rng.choice(NODES))

    def _overwrite_store(self) -> None:
        """Overwrite a field that the worker owns: pins, configuration or owners."""
        name = self._rng.choice(NODES)
        patch: Json = self._rng.choice(
            [
                {"spec": {"pinned": []}},
                {"spec": {"pinned": ["sha256:" + "a" * 64]}},
                {"spec": {"download": {"concurrency": 63}}},
                {"metadata": {"ownerReferences": None}},
            ]
        )
        self._client.patch(API, "NodeModelStore", name, patch)

    def _break_requests(self) -> None:
        """Make the worker's next writes fail or lose their response, and trigger some."""
        effects: list[Effect] = [Conflict(), Refuse(500), Hangup(), Hangup(done=True)]
        chosen = self._rng.choice(effects)
        times = self._rng.randint(1, 4)
        self._cluster.faults.add(
            chosen, verb="write", resource=self._rng.choice(_WRITTEN), times=times
        )
        self._rng.choice([self._put_prefetch, self._drop_store, self._report, self._label_node])()

    def _break_watches(self) -> None:
        faults = self._cluster.faults
        if self._rng.random() < 0.5:
            faults.forget_history()
        faults.drop_watches(reset=self._rng.random() < 0.5)

    def _exists(self, kind: str, name: str) -> bool:
        found = self._client.list(API, kind, namespace=TEAM)
        return any(item["metadata"]["name"] == name for item in found)

    def _put(self, kind: str, name: str, spec: Json) -> None:
        metadata = {"name": name, "namespace": TEAM}
        self._client.apply({"apiVersion": API, "kind": kind, "metadata": metadata, "spec": spec})


def source(name: str) -> Json:
    """Return a model's `spec.source`."""
    return {"huggingFace": {"repository": f"org/{name}"}}
