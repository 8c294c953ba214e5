"""A world on a real cluster, whose worker and plugins run already; the tests speak to it as to any.

Called by `real_cluster`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from secrets import randbelow
from typing import Any, Final, TypeVar
from urllib.parse import urlsplit

import yaml

from emulator.contracts import Json
from emulator.hubs import HuggingFaceHub, ModelScopeHub, ModelScopeQuirks
from spec_tests import leaks, oracle
from spec_tests.nodes import SpecNode
from spec_tests.observe import ApiAs
from spec_tests.oracle import ExpectedFile, ExpectedTree
from spec_tests.pods import Artifact, Pod
from spec_tests.scenario import World
from spec_tests.targets import Unsupported
from spec_tests.targets.cluster_node import Absent, ClusterNode, container
from spec_tests.targets.kubernetes_api import UserApi
from spec_tests.targets.paper_nodes import PaperNodes
from spec_tests.targets.settings_stand_in import reconfigure
from spec_tests.waiting import eventually
from spec_tests.worlds import TINY, HubRepository, WorldOptions

Found = TypeVar("Found")
_PATIENCE_SECONDS: Final = 60
_LOOK_SECONDS: Final = 0.2
_LOG_LINES: Final = 60
_MARKED_BYTES: Final = 8


@dataclass(frozen=True, slots=True)
class MarkedFile(ExpectedFile):
    """A file as a test gave it, with the digest of what the hub serves."""

    world: ClusterWorld

    @property
    def digest(self) -> str:
        """Return what the file must hash to."""
        return ExpectedFile(self.path, self.world.marked(self.content), self.lfs).digest


class ClusterWorld(World):
    """A world on a real cluster, whose worker and plugins run already."""

    def __init__(self, seat: Any, shape: WorldOptions) -> None:
        """Take the cluster's first nodes for those of the shape, or make nodes without plugins."""
        names = seat.node_names() if shape.plugins else shape.nodes
        if len(names) < len(shape.nodes):
            raise Unsupported(f"the cluster has {len(names)} nodes with a plugin")
        self.seat = seat
        self.shape = replace(shape, worker=True, peer_port=seat.peer_port())
        if shape.peer_port and not self.shape.peer_port:
            raise Unsupported("the plugins are installed without a port for peers")
        self.api = seat.cluster.client
        self.hub = seat.hub
        self.log = seat.log
        self.stand_in: Any = Absent(
            "the cluster's own worker writes this", reconfigure=partial(reconfigure, self)
        )
        self.planted = set()
        self._plays_worker, self._ran = not shape.worker, False
        self._usual = None
        # What a test reads from a single node's port may be there from before.
        self._marks = not (shape.peer_port and len(shape.nodes) == 1)
        self._mark = bytes(randbelow(255) + 1 for _ in range(_MARKED_BYTES))
        self._paper = PaperNodes(self.api, () if shape.plugins else shape.nodes)
        self._hubs = ExitStack()
        seat.cluster.add_model_scope = self._add_model_scope
        self.nodes = {
            name: ClusterNode(self, real) for name, real in zip(shape.nodes, names, strict=False)
        }

    def as_user(self, user: str, extra: Mapping[str, str]) -> ApiAs:
        """Speak to the API server as somebody; an empty name is whom the kubeconfig names."""
        return UserApi(self.seat.url, user, extra)

    def advance(self, seconds: float) -> None:
        """Let time pass."""
        self.seat.advance(seconds)
        self._paper.keep()

    def until(
        self, ask: Callable[[], Found | None], what: str, *, within_seconds: int = 0
    ) -> Found:
        """Ask until the answer is something; time passes by itself."""

        def poll() -> Found | None:
            answer = ask()
            if not answer:
                self._paper.keep()
            return answer

        patience = max(_PATIENCE_SECONDS, within_seconds)
        return eventually(poll, what, patience_seconds=patience, interval_seconds=_LOOK_SECONDS)

    def every_node(self) -> Json:
        """Return a selector of the world's nodes; the cluster may have more."""
        names = [node.name for node in self.nodes.values()]
        host = {"key": "kubernetes.io/hostname", "operator": "In", "values": names}
        return {"matchExpressions": [host]}

    def end(self) -> None:
        """Delete what was made."""
        self._hubs.close()
        self.api.clean()
        self._paper.end()

    def another_hub(self, **options: Any) -> HuggingFaceHub:
        """Refuse.

        Raises:
            Unsupported: always.
        """
        raise Unsupported("nodes of a real cluster reach one hub of the tests alone")

    def _add_model_scope(self, habits: ModelScopeQuirks | None = None) -> ModelScopeHub:
        """Serve a ModelScope beside the hub, and return when the worker knows it.

        Raises:
            Unsupported: nodes would keep what it serves.
        """
        if self.nodes:
            raise Unsupported("nodes keep the models of an earlier test's ModelScope")
        host = urlsplit(self.hub.url).hostname or ""
        hub = ModelScopeHub(host=host, content_host=host, habits=habits)
        self._hubs.enter_context(hub)
        node = self.seat.node_names()[0]
        reconfigure(self, node, lambda spec: spec["hub"].update(modelScopeEndpoint=hub.url))
        return hub

    def namespace(self, name: str) -> str:
        """Make a namespace if it is not there yet, wait until Pods can come, return its name.

        Raises:
            Unsupported: it was there before the tests.
        """
        super().namespace(name)
        if name not in self.api.namespaces:
            raise Unsupported(f"the namespace {name} is the cluster's own")
        account = partial(self.api.list, "v1", "ServiceAccount", namespace=name)
        eventually(account, f"namespace {name} has a ServiceAccount")
        return name

    def repository(
        self, name: str = "acme/tiny", tree: ExpectedTree = TINY, **how: Any
    ) -> HubRepository:
        """Put a repository on the hub; for nodes, which keep what they have, it is a new one."""
        served = (replace(file, content=self.marked(file.content)) for file in tree.files)
        found = super().repository(name, ExpectedTree(tuple(served)), **how)
        known = (MarkedFile(file.path, file.content, file.lfs, self) for file in tree.files)
        return replace(found, tree=ExpectedTree(tuple(known)))

    def marked(self, content: bytes) -> bytes:
        """Return content as this world's nodes have it, or take the mark away again.

        Its last bytes are changed and its size is not.
        """
        if not self.nodes or not self._marks:
            return content
        mark = self._mark[-len(content) :] if content else b""
        end = bytes(one ^ two for one, two in zip(content[-len(mark) :], mark, strict=True))
        return content[: len(content) - len(mark)] + end

    def artifact(self, name: str = "model", *, digest: str = "", **how: Any) -> Artifact:
        """Make an artifact of a repository, the usual one unless told, and have it resolved."""
        source = (how.get("spec") or {}).get("source", {"huggingFace": {}})
        if digest or "huggingFace" not in source:
            raise Unsupported("only a stand-in for the worker gives an artifact this digest")
        artifact = super().artifact(name, **how)
        if self._plays_worker and not self._ran:
            self.hub.requests.clear()  # so far the worker has asked, and no node
        return artifact

    def run(self, manifest: Json, node: SpecNode) -> Pod:
        """Run a Pod whose container shows what is mounted."""
        self._ran = True
        self.namespace(manifest["metadata"]["namespace"])
        manifest["spec"]["containers"][0].update(container())
        manifest["spec"]["terminationGracePeriodSeconds"] = 1
        return Pod(self, node, manifest)

    def remove_pod(self, namespace: str, name: str) -> None:
        """Delete a Pod, and wait until kubelet has let it go."""
        self.api.delete("v1", "Pod", name, namespace=namespace)
        fields = f"metadata.name={name}"
        self.until(
            lambda: not self.api.list("v1", "Pod", namespace=namespace, fields=fields),
            f"Pod {name} is gone",
        )

    def evidence(self) -> list[tuple[str, str]]:
        """Return what the world looks like now, as far as it is seen from outside."""
        found = [("requests to the hub", self.hub.requests.dump())]
        for kind in ("ModelArtifact", "NodeModelStore"):
            items = self.api.list(oracle.API, kind)
            for item in items:
                item["metadata"].pop("managedFields", None)
            found.append((f"every {kind}", yaml.safe_dump_all(items, sort_keys=False)))
        found.append(("the end of the log", "\n".join(self.log.lines[-_LOG_LINES:])))
        return found

    def leaks(self) -> Mapping[str, list[str]]:
        """Return by broken rule where a secret was written that others may read."""
        signatures = [entry.query for entry in self.hub.requests.entries(host="cdn")]
        secrets = {*self.planted, *leaks.signatures(signatures)} - {""}
        said = [
            *leaks.in_text(self.log.text, "the log", secrets),
            *leaks.in_objects(self.api, secrets),
        ]
        return leaks.broken(said, [])
