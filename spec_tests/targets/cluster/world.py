"""A `World` on a real cluster."""

import socket
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from secrets import randbelow
from typing import Any, Final

from emulator.contracts import Json
from emulator.hubs import HuggingFaceHub, ModelScopeHub, ModelScopeQuirks
from spec_tests import evidence, leaks
from spec_tests.contract import ExpectedFile, ExpectedTree
from spec_tests.history import History
from spec_tests.limits import allow
from spec_tests.nodes import SpecNode
from spec_tests.observe import UserClient
from spec_tests.pods import Artifact, Pod
from spec_tests.scenario import World
from spec_tests.targets import Unsupported
from spec_tests.targets.cluster.fake_nodes import ClusterFakeNodes
from spec_tests.targets.cluster.hub import ClusterModelScope
from spec_tests.targets.cluster.installed import within_minutes
from spec_tests.targets.cluster.node import ClusterNode, ClusterPod, Unavailable, container
from spec_tests.targets.cluster.settings_stand_in import reconfigure
from spec_tests.waiting import eventually
from spec_tests.witness import Witness
from spec_tests.worlds import WorldOptions

NO_PEER_PORT: Final = "the test needs peer sync, which is turned off in the installed plugins"
_TIMEOUT_SECONDS: Final = 60
_POLL_SECONDS: Final = 0.2
_CONNECT_SECONDS: Final = 5
_MARKED_BYTES: Final = 8


@dataclass(frozen=True, slots=True)
class MarkedFile(ExpectedFile):
    """A file with a test's original content, but the digest of the copy that the hub serves.

    `ClusterWorld.marked` makes that copy unique, so that no node has it cached from another test.
    """

    world: ClusterWorld

    @property
    def digest(self) -> str:
        """Return what the file must hash to."""
        return ExpectedFile(self.path, self.world.marked(self.content), self.lfs).digest


class ClusterWorld(World):
    """A world on a real cluster, whose worker and plugins run already."""

    searches_files = False
    _fake_plugin_address = "127.0.0.1"
    """The IP of fake plugin Pods, because a worker may expect a ready Pod to have one."""

    def __init__(self, backend: Any, options: WorldOptions) -> None:
        """Use the cluster's first nodes, or fake nodes if the test wants no plugins."""
        self.backend = backend
        names = self._real_nodes(len(options.nodes)) if options.plugins else options.nodes
        self.options = replace(options, worker=True, peer_port=backend.peer_port())
        if options.peer_port and not self.options.peer_port:
            raise Unsupported(NO_PEER_PORT)
        self.api = Witness(backend.cluster.client)
        self.history = History(backend.cluster)
        self.hub = backend.hub
        self.log = backend.log
        self.stand_in: Any = Unavailable(
            "the test has to write objects that the installed worker manages",
            reconfigure=partial(reconfigure, self),
        )
        self.planted = set()
        self._hide_worker_requests = not options.worker
        self._pod_started = False
        self._default_repository = None
        # Tests of a single node's peer port expect the unmarked digest.
        self._marks = not (options.peer_port and len(options.nodes) == 1)
        self._mark = bytes(randbelow(255) + 1 for _ in range(_MARKED_BYTES))
        fake_names = () if options.plugins else options.nodes
        self._fake_nodes = ClusterFakeNodes(self.api, fake_names, self._fake_plugin_address)
        self._hubs = ExitStack()
        backend.cluster.add_model_scope = self._add_model_scope
        self.nodes = dict(zip(options.nodes, map(self._node, names), strict=True))

    def _real_nodes(self, count: int) -> list[str]:
        names: list[str] = self.backend.node_names()
        if len(names) < count:
            raise Unsupported(f"the test needs {count} nodes with a plugin, and found {len(names)}")
        return names[:count]

    def _node(self, name: str) -> ClusterNode:
        return ClusterNode(self, name)

    def as_user(self, user: str, extra: Mapping[str, str]) -> UserClient:
        """Return a client that impersonates a user; "" is the kubeconfig's own user."""
        client: UserClient = self.api.as_user(user, extra)
        return client

    def advance(self, seconds: float) -> None:
        """Let time pass."""
        self.backend.advance(seconds)
        self._fake_nodes.sync()

    def until[Found](
        self, probe: Callable[[], Found | None], what: str, *, within_seconds: int = 0
    ) -> Found:
        """Poll in real time until `probe` returns a true value."""

        def poll() -> Found | None:
            answer = probe()
            if not answer:
                self._fake_nodes.sync()
            return answer

        timeout = max(_TIMEOUT_SECONDS, within_seconds)
        allow(timeout)
        return eventually(
            poll,
            what,
            instead=lambda: self.seen_by(probe),
            timeout_seconds=timeout,
            interval_seconds=_POLL_SECONDS,
        )

    @contextmanager
    def worker_stopped(self) -> Iterator[None]:
        """Stop the worker for the block, and start a new one on a real node after it."""
        try:
            self.backend.stop_worker()
            yield
        finally:
            with self._fake_nodes.cordoned():
                self.backend.start_worker()
        self.wait_for_the_new_worker()

    def every_node(self) -> Json:
        """Return a selector of the world's nodes; the cluster may have more."""
        names = [node.name for node in self.nodes.values()]
        host = {"key": "kubernetes.io/hostname", "operator": "In", "values": names}
        return {"matchExpressions": [host]}

    def close(self) -> None:
        """Delete the test's objects."""
        with closing(self._fake_nodes):
            self._hubs.close()
            self.api.clean()

    def another_hub(self, **options: Any) -> HuggingFaceHub:
        raise Unsupported(
            "the test needs a second hub, and the installed plugins are given only one"
        )

    def _add_model_scope(self, quirks: ModelScopeQuirks | None = None) -> ModelScopeHub:
        """Serve a ModelScope beside the hub, and return when the worker knows it."""
        hub = ClusterModelScope(self.address, self.backend.hub.artifacts, quirks=quirks)
        self._hubs.enter_context(hub)
        node = self.backend.node_names()[0]
        reconfigure(self, node, lambda spec: spec["hub"].update(modelScopeEndpoint=hub.url))
        return hub

    def route(self, pod: Json, port: int) -> tuple[str, int]:
        """Return where a Pod's port is reached: through its node, or else directly.

        Raises:
            Unsupported: this machine is outside the Pods' network or their policy.
        """
        address = pod["status"]["podIP"], port
        access = self.backend.access(pod["spec"]["nodeName"])
        if access:
            local: tuple[str, int] = self._hubs.enter_context(access.tunnel(address))
            return local
        try:
            # A Pod that refuses is reached, and the test judges that it does not listen.
            with suppress(ConnectionRefusedError):
                socket.create_connection(address, _CONNECT_SECONDS).close()
        except OSError:
            raise Unsupported(
                "this machine does not reach the plugins' peer port: it has no route to Pods, or "
                "their NetworkPolicy shuts it out"
            ) from None
        return address

    def namespace(self, name: str) -> str:
        """Create a namespace if needed, wait for its ServiceAccount, and return its name.

        Raises:
            Unsupported: it was there before the tests.
        """
        if name not in self.api.namespaces:
            ending = f"metadata.name={name},status.phase=Terminating"
            within_minutes(
                lambda: not self.api.list("v1", "Namespace", fields=ending),
                f"an earlier run's namespace {name} is gone",
            )
        super().namespace(name)
        if name not in self.api.namespaces:
            raise Unsupported(f"the test needs the namespace {name}, which is already in use")
        account = partial(self.api.list, "v1", "ServiceAccount", namespace=name)
        within_minutes(account, f"namespace {name} has a ServiceAccount")
        return name

    def served(self, tree: ExpectedTree) -> tuple[ExpectedTree, ExpectedTree]:
        """Return a tree with unique content for the hub, and the tree for tests to expect.

        Real nodes keep the trees of earlier tests, so the same content would be a cache hit.
        """
        served = (replace(file, content=self.marked(file.content)) for file in tree.files)
        known = (MarkedFile(file.path, file.content, file.lfs, self) for file in tree.files)
        return ExpectedTree(tuple(served)), ExpectedTree(tuple(known))

    def marked(self, content: bytes) -> bytes:
        """Make content unique to this world, by XORing its last bytes with a random key.

        A second call undoes it. Worlds without nodes, and those that test a single node's peer
        port, leave the content unchanged.
        """
        if not self.nodes or not self._marks or not content:
            return content
        mark = self._mark[-len(content) :]
        tail = bytes(one ^ two for one, two in zip(content[-len(mark) :], mark, strict=True))
        return content[: len(content) - len(mark)] + tail

    def artifact(self, name: str = "model", *, digest: str = "", **how: Any) -> Artifact:
        """Create an artifact and wait until the cluster's worker has resolved it."""
        source = (how.get("spec") or {}).get("source", {"huggingFace": {}})
        if digest or "huggingFace" not in source:
            raise Unsupported(
                "the test has to set an artifact's digest, which the installed worker "
                "resolves itself"
            )
        artifact = super().artifact(name, **how)
        if self._hide_worker_requests and not self._pod_started:
            self.hub.requests.clear()  # only the worker has sent requests so far
        return artifact

    def run(self, manifest: Json, node: SpecNode) -> Pod:
        """Create a Pod whose container logs its mount and a tar archive of the mounted files."""
        self._pod_started = True
        self.namespace(manifest["metadata"]["namespace"])
        manifest["spec"]["containers"][0].update(container())
        manifest["spec"]["terminationGracePeriodSeconds"] = 1
        return ClusterPod(self, node, manifest)

    def remove_pod(self, namespace: str, name: str) -> None:
        """Delete a Pod and wait until it is gone."""
        self.api.delete("v1", "Pod", name, namespace=namespace)
        fields = f"metadata.name={name}"
        self.until(
            lambda: not self.api.list("v1", "Pod", namespace=namespace, fields=fields),
            f"Pod {name} is gone",
        )

    def evidence(self) -> list[tuple[str, str]]:
        """Return the hub's requests, the objects and the log for a failure report."""
        return evidence.of(self, namespaces=self.api.namespaces)

    def leaks(self) -> Mapping[str, list[str]]:
        """Return the secrets found in logs and objects, by the rule they break."""
        return leaks.search(self, folders=())
