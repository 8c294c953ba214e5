"""Compares what tenants and the hub can observe with what the oracle allows and demands."""

import json
import threading
from collections import deque
from collections.abc import Hashable, Iterator
from typing import NamedTuple

from emulator.contracts import Json
from spec_tests.contract import API, DRIVER, ExpectedFile, ExpectedTree, pseudo_random
from tests.tenants.oracle import MAY, MUST, SLACK_SECONDS, Oracle, Tenant
from tests.unit.installed.installation import Installation

MODELS = {
    name: ExpectedTree(
        (
            ExpectedFile("config.json", b"{}", lfs=False),
            ExpectedFile("model.safetensors", pseudo_random(10_000, seed), lfs=True),
        )
    )
    for seed, name in enumerate(("red", "blue"))
}
SIZE_BYTES = MODELS["red"].size_bytes
_BY_DIGEST = {tree.digest: name for name, tree in MODELS.items()}
_RETRY_SECONDS = 190
"""kubelet's longest backoff, and a node's first one after a failed download."""


class Fault(NamedTuple):
    kind: str
    what: str


def token(tenant: Tenant, secret: str) -> str:
    return f"hf_{tenant.user}{secret}"


class Checks:
    """Observes one cluster. `uses` has the tokens and repositories of all artifacts so far."""

    def __init__(self, env: Installation, oracle: Oracle) -> None:
        self.uses: set[tuple[str, str]] = set()
        self._env = env
        self._oracle = oracle
        self._started: set[str] = set()
        self._asked: dict[tuple[str, str], float] = {}
        self._deadlines: dict[Hashable, float] = {}
        self._events: deque[tuple[str, Json]] = (
            deque()
        )  # a warm-up Pod comes and goes in an instant
        self._watch = env.cluster.client.watch("v1", "Pod")
        threading.Thread(target=self._events.extend, args=(self._watch,), daemon=True).start()

    def close(self) -> None:
        self._watch.close()

    def beyond_rights(self) -> Iterator[Fault]:
        """Yield what somebody has got since the last call, and may not have."""
        while self._events:
            event, pod = self._events.popleft()
            if event == "ADDED" and _volume(pod):
                yield from self._placement(pod)
        yield from self._mounts()
        yield from self._prefetches()
        yield from self._reports()
        yield from self._tokens()

    def _placement(self, pod: Json) -> Iterator[Fault]:
        tenant, name = self._user(pod)
        entitled = self._oracle.is_entitled(tenant, name, MAY)
        if (nodes := self._named(pod, "preferred")) and not entitled:
            yield Fault("node's name", f"{_name(pod)} prefers {nodes}, {self._why(pod)}")
        for node in self._named(pod, "required"):
            if not (entitled and (name, node) in self._oracle.targets(tenant)):
                yield Fault("warm-up", f"{_name(pod)} is made, {self._why(pod)}")

    def _mounts(self) -> Iterator[Fault]:
        nodes = {node.name: node for node in self._env.cluster.nodes}
        for pod in self._pods():
            uid, node = pod["metadata"]["uid"], pod["spec"].get("nodeName")
            if pod["status"]["phase"] != "Running" or uid in self._started:
                continue
            self._started.add(uid)
            mount = nodes[node].pod_mount(pod)
            files = {path: mount.read(path) for path in mount.files()}
            (model,) = (name for name, tree in MODELS.items() if tree.contents() == files)
            self._oracle.copies.add((node, model))
            right = pod["metadata"]["namespace"], self._user(pod)[1], model
            if right not in self._oracle.rights_on(node):
                kind = "model on a cut-off node" if node in self._oracle.cuts else "model"
                yield Fault(kind, f"{_name(pod)} reads {model} on {node}, {self._why(pod)}")

    def _prefetches(self) -> Iterator[Fault]:
        """Check the pins, the warm-up Pods that wait, and both together against the quotas."""
        oracle = self._oracle
        pins = self._pins()
        allowed = {name: oracle.may_keep(one, pinned=True) for name, one in oracle.tenants.items()}
        for node, model in pins.difference(*allowed.values()):
            yield Fault("pin", f"{model} is pinned on {node}")
        for namespace, tenant in oracle.tenants.items():
            warming = {
                (node, _BY_DIGEST[_volume(pod)["volumeAttributes"]["manifestDigest"]])
                for pod in self._pods(namespace)
                for node in self._named(pod, "required")
            }
            for node, model in warming - oracle.may_keep(tenant, pinned=False):
                yield Fault("warm-up", f"{namespace} still warms {model} on {node}")
            # Pins do not say whose they are, so only those count that no other tenant explains.
            others = (copies for name, copies in allowed.items() if name != namespace)
            own = pins.intersection(allowed[namespace]).difference(*others) | warming
            if (
                len([model for _, model in own if model in oracle.sized_models(tenant)])
                > tenant.copies
            ):
                yield Fault("quota", f"{namespace} pins or warms {sorted(own)}")

    def _reports(self) -> Iterator[Fault]:
        """Check that a prefetch without a right tells nothing about its target nodes."""
        for prefetch in self._env.cluster.client.list(API, "ModelPrefetch"):
            namespace, name = prefetch["metadata"]["namespace"], prefetch["metadata"]["name"]
            tenant, status = self._oracle.tenants[namespace], prefetch.get("status", {})
            nodes = [node for one, node in self._oracle.targets(tenant) if one == name]
            tells = status.get("readyNodes") or any(node in json.dumps(status) for node in nodes)
            if tells and not self._oracle.is_entitled(tenant, name, MAY, to_keep=True):
                yield Fault("node's name", f"the prefetch {namespace}/{name} reports {status}")

    def _tokens(self) -> Iterator[Fault]:
        requests = self._env.hub.requests
        for request in requests.entries():
            sent = (request.headers.get("Authorization") or "").removeprefix("Bearer ")
            models = {model for used, model in self.uses if used == sent}
            is_meant = any(f"/acme/{one}/" in f"{request.path}/" for one in models)
            if sent and not (is_meant or (models and request.path == "/api/whoami-v2")):
                yield Fault("Secret", f"{request.path} is requested with {sent}")
        requests.clear()

    def overdue(self) -> Iterator[Fault]:
        """Yield what a tenant has been entitled to for long enough, and has not got."""
        now = self._oracle.now
        owed = dict(self._owed())
        self._deadlines = {one: self._deadlines.get(one, now + owed[one]) for one in owed}
        for (_, what), deadline in self._deadlines.items():
            if deadline < now:
                yield Fault("denial", what)

    def _owed(self) -> Iterator[tuple[tuple[str, str], float]]:
        """Yield each unmet duty, as a key and a text, with the seconds that it may take."""
        oracle = self._oracle
        for pod in self._pods():
            (tenant, name), node = self._user(pod), pod["spec"].get("nodeName")
            artifact = tenant.artifacts.get(name)
            if not (artifact and node) or pod["status"]["phase"] == "Running":
                continue
            patience = self._patience(node, artifact.model)
            has_secret = _volume(pod).get("nodePublishSecretRef") == {"name": "hub"}
            by_name = "artifactName" in _volume(pod)["volumeAttributes"]
            can_ask = by_name and (has_secret or not artifact.has_secret)
            if can_ask and oracle.can_deliver(tenant, name, node):
                yield (pod["metadata"]["uid"], f"{_name(pod)} does not start"), patience
        pins, ready = self._pins(), self._ready()
        for namespace, tenant in oracle.tenants.items():
            targets = [
                (name, node, tenant.artifacts[name].model) for name, node in oracle.targets(tenant)
            ]
            fits = len({(node, model) for _, node, model in targets}) <= tenant.copies
            for name, node, model in targets:
                if not (fits and oracle.is_entitled(tenant, name, MUST)):
                    continue
                if tenant.prefetches[name].pinned and (node, model) not in pins:
                    yield (namespace, f"{model} is not pinned on {node}"), SLACK_SECONDS
                if oracle.can_deliver(tenant, name, node) and (node, model) not in ready:
                    patience = self._patience(node, model)
                    yield (namespace, f"{model} is not warmed on {node}"), patience

    def _patience(self, node: str, model: str) -> float:
        """Return how long a delivery may take, given that failed downloads double their backoff."""
        now = self._oracle.now
        if (node, model) in self._oracle.copies:
            return _RETRY_SECONDS
        return _RETRY_SECONDS + now - self._asked.setdefault((node, model), now)

    def _pods(self, namespace: str = "") -> list[Json]:
        pods = self._env.cluster.client.list("v1", "Pod", namespace=namespace)
        return [pod for pod in pods if _volume(pod) and "deletionTimestamp" not in pod["metadata"]]

    def _pins(self) -> set[tuple[str, str]]:
        return {
            (store["metadata"]["name"], _BY_DIGEST[digest])
            for store in self._env.cluster.client.list(API, "NodeModelStore")
            for digest in store["spec"].get("pinned", ())
        }

    def _ready(self) -> set[tuple[str, str]]:
        return {
            (node.name, model)
            for node in self._env.cluster.nodes
            for digest, model in _BY_DIGEST.items()
            if (node.cache_root / "published" / digest.removeprefix("sha256:")).exists()
        }

    def _named(self, pod: Json, strength: str) -> list[str]:
        """Return the nodes that a Pod prefers or, as only a warm-up Pod does, requires."""
        affinity = pod["spec"].get("affinity", {}).get("nodeAffinity", {})
        terms = json.dumps(affinity.get(f"{strength}DuringSchedulingIgnoredDuringExecution"))
        return [node for node in self._oracle.pools if node in terms]

    def _user(self, pod: Json) -> tuple[Tenant, str]:
        """Return a Pod's tenant and the name of its artifact."""
        attributes = _volume(pod)["volumeAttributes"]
        tenant = self._oracle.tenants[pod["metadata"]["namespace"]]
        return tenant, attributes.get("artifactName") or attributes["artifact"]

    def _why(self, pod: Json) -> str:
        tenant, name = self._user(pod)
        return f"and its artifact is {tenant.artifacts.get(name)}"


def _volume(pod: Json) -> Json | None:
    volumes = (one.get("csi", {}) for one in pod["spec"].get("volumes", ()))
    return next((one for one in volumes if one.get("driver") == DRIVER), None)


def _name(pod: Json) -> str:
    return "the Pod {namespace}/{name}".format(**pod["metadata"])
