"""`World`, the API of the spec tests: namespaces, artifacts, Pods, nodes, a hub and a clock.

    artifact = world.artifact()
    call = world.node.call(artifact)
    assert world.node.publish(call).code == "ABORTED"
    world.advance(1)
    assert world.node.publish(call).ok

A world runs with the implementation's own worker, or the suite stands in for it and writes what it
would have written (docs/decisions/0006-stand-in-for-the-worker.md). Either way a test says
`world.artifact()` and gets one that is resolved.
"""

import base64
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Final

from emulator.cluster import Cluster
from emulator.contracts import DeleteOptions, Json
from emulator.errors import ApiError
from emulator.hubs import HuggingFaceHub, LfsRule
from spec_tests import contract, evidence, judging, leaks
from spec_tests.access import AccessWorld
from spec_tests.assertions import comparison
from spec_tests.contract import ExpectedTree
from spec_tests.history import History
from spec_tests.nodes import SpecNode
from spec_tests.pods import Artifact, Pod, pod_manifest
from spec_tests.stand_in import StandIn
from spec_tests.strict_dict import StrictDict
from spec_tests.waiting import SOON_SECONDS, WaitTimeout, eventually, timed_out
from spec_tests.witness import Witness
from spec_tests.worlds import TINY, Backend, HubRepository, WorldOptions

_EXTRA_SECONDS: Final = 5
_ELECTION_SECONDS: Final = 180
"""How long a restarted worker may wait for a Lease. That of a Go worker lasts 15 s by default."""
_TO_UNDERSCORES: Final = str.maketrans("/-.", "___")


class World(AccessWorld):
    """One cluster with a hub, nodes and their plugins."""

    node_class = SpecNode
    searches_files = True
    """Whether `leaks` can read the plugins' files."""
    consumer_specs: Mapping[str, Json] = frozendict()
    """The manifest's specs for ModelDeployments and Instances, where they differ from ours."""
    replaced_rules: Mapping[str, str] = frozendict()
    """What the manifest's version of the contract says in place of some rules."""
    before_setting: Callable[[str, str | None], None] | None = None
    """A callback that gets a Setting's name and value before they are stored."""

    def __init__(self, backend: Backend, options: WorldOptions) -> None:
        """Add the nodes and wait until their plugins are registered."""
        self.backend = backend
        self.options = options
        self.api = Witness(backend.cluster.client)
        self.history = History(backend.cluster)
        self.hub = backend.hub
        self.log = backend.log
        self.stand_in = StandIn(self.api, backend.hub.url, backend.clock.now)
        self.nodes: dict[str, SpecNode] = {}
        self.planted: set[str] = set()
        """The hub tokens given to the programs so far."""
        self._default_repository: HubRepository | None = None
        for name in options.nodes:
            self.nodes[name] = self.node_class(self, backend.add_node(name), backend.start_plugin)
            if options.disk_bytes:
                node = self.nodes[name]
                node.disk.place(node.cache_root, "259:9", options.disk_bytes)
            if not options.worker:
                self.configure(self.nodes[name].name)
            if options.plugins:
                self.nodes[name].start_plugin()
        if options.plugins:
            self.until(self._registered, "the driver is on every CSINode", within_seconds=60)

    @property
    def node(self) -> SpecNode:
        """Return the first node."""
        return self.nodes[self.options.nodes[0]]

    def own(self, name: str) -> str:
        """Return `name` unchanged. Worlds that share a cluster override this to make it unique."""
        return name

    def configure(self, node: str) -> None:
        """Create a node's NodeModelStore with the default configuration, as a worker would."""
        self.stand_in.configure(node)

    def every_node(self) -> Json:
        """Return a selector of the world's nodes."""
        return {}

    @contextmanager
    def worker_stopped(self) -> Iterator[None]:
        """Stop the worker for the block, and wait after it until a new one acts."""
        self.backend.stop_worker()
        yield
        self.backend.start_worker()
        self.wait_for_the_new_worker()

    def wait_for_the_new_worker(self) -> None:
        """Wait until a worker that was just started has written the status of a new artifact.

        A worker serves its webhooks at once, but its controllers may have to wait until the Lease
        of its predecessor expires. The artifact names a claim, so that no hub is asked about it.
        """
        space = self.namespace("worker-probe")
        probe = {
            "apiVersion": contract.API,
            "kind": "ModelArtifact",
            "metadata": {"generateName": "probe-", "namespace": space},
            "spec": {"source": {"persistentVolumeClaim": {"claimName": "absent"}}},
        }
        created = self.api.create(probe)["metadata"]
        name = created["name"]

        def acted() -> bool:
            found = self.api.get(contract.API, "ModelArtifact", name, namespace=space)
            # A status alone proves nothing, because a CRD may give it any default.
            written = found["metadata"]["resourceVersion"] != created["resourceVersion"]
            return written and bool(found.get("status"))

        self.advance(0)
        self.until(
            acted,
            "the restarted worker writes the status of a new artifact",
            within_seconds=_ELECTION_SECONDS,
        )
        self.api.delete(contract.API, "ModelArtifact", name, namespace=space)
        self.advance(0)

    def restart_worker(self) -> None:
        """Restart the worker, and wait until its controllers run again."""
        with self.worker_stopped():
            pass

    @contextmanager
    def watches_interrupted(self, resource: str) -> Iterator[None]:
        """Hide the block's changes from the watches of a resource, which then expire with 410.

        A program learns of those changes only by listing again, for which it may take a minute.
        On a real cluster the suite cannot interrupt a watch, so the changes arrive as usual, and
        the test passes in part.
        """
        cluster = self.backend.cluster
        if not isinstance(cluster, Cluster):
            judging.go_on_without("interrupting a watch")
            yield
            return
        self.advance(0)
        cluster.faults.silence_watches(resource)
        yield
        self.advance(0)
        cluster.api.compact()
        cluster.faults.drop_watches(resource)

    # time

    def advance(self, seconds: float) -> None:
        """Advance the clock and wait until everything is idle."""
        self.backend.advance(seconds)

    def stay_idle(self, seconds: float) -> None:
        """Let time pass in which nothing should happen; if cut short, the test passes in part."""
        most = self.backend.max_advance_seconds
        if seconds > most:
            judging.shortened(f"it watched for {most:g} s (--real-seconds), and asks for longer")
        self.advance(min(seconds, most))

    def come_to_rest(self, seconds: float = 5) -> None:
        """Let the reactions to all earlier events end, so that only the next can wake a program.

        A controller may put them off for `seconds`, which pass only where the suite can skip time.
        """
        if math.isinf(self.backend.max_advance_seconds):
            self.advance(seconds)

    def reconfigure(self, change: Callable[[Json], None]) -> None:
        """Change the node's configuration, and give its plugin time to see and apply it."""
        self.stand_in.reconfigure(self.node.name, change)
        for _ in range(30):  # no rule sets a deadline, so a timeout is no failure
            if self.node.observed():
                return
            self.advance(1)

    def now(self) -> float:
        """Return the world's time, in seconds since the epoch."""
        return float(self.backend.clock.now())

    def until[Found](
        self, probe: Callable[[], Found | None], what: str, *, within_seconds: int = 0
    ) -> Found:
        """Poll until `probe` returns a true value, advancing the clock by up to `within_seconds`.

        Before giving up it advances a few seconds more, for programs that poll on the clock.

        Raises:
            WaitTimeout: the condition never held.
        """
        for _ in range(within_seconds):
            answer = probe()
            if answer:
                return answer
            self.advance(1)
        with suppress(WaitTimeout):
            return eventually(probe, what, timeout_seconds=SOON_SECONDS)
        for _ in range(_EXTRA_SECONDS):
            self.advance(1)
            answer = probe()
            if answer:
                return answer
        with suppress(WaitTimeout):
            return eventually(probe, what)
        raise timed_out(what, within_seconds + _EXTRA_SECONDS, self.seen_by(probe))

    def expect(
        self, what: str, read: Callable[[], object], expected: object, *, within_seconds: int = 60
    ) -> None:
        """Wait until `read` returns what is expected; a timeout says how the two differ."""
        began = self.now()
        try:
            self.until(lambda: read() == expected, what, within_seconds=within_seconds)
        except WaitTimeout:
            waited = self.now() - began
            found = comparison("==", read(), expected)
            raise WaitTimeout(f"{what}, after a wait of {waited:.0f} s: {found}") from None

    def seen_by(self, probe: Callable[[], object]) -> str:
        """Describe, for a timeout's message, the API objects that `probe` reads.

        If it reads none, describe the nodes' statuses and the hub's requests.
        """
        objects = self.api.reads_of(probe)
        if objects:
            return str(objects)
        requests = self.hub_requests()
        hub = f"{len(requests)} requests to the hub"
        if requests:
            last = requests[-1]
            hub += f", the last {last.method} {last.endpoint_path}{last.path}"
        nodes = [node.summary() for node in self.nodes.values()]
        return "; ".join([*nodes, hub])

    # the hub

    def repository(
        self,
        name: str = "acme/tiny",
        tree: ExpectedTree = TINY,
        *,
        private: bool = False,
        gated: bool = False,
    ) -> HubRepository:
        """Put a repository on the hub; a private or gated one has a token that reads it."""
        for file in tree.files:
            # The test and the hub must agree on what LFS is, or every digest would be off.
            assert LfsRule().covers(file.path, len(file.content)) == file.lfs, file.path
        token = ""
        readers = []
        if private or gated:
            token = f"hf_{name.translate(_TO_UNDERSCORES)}_token"
            self.hub.add_token(token, user=name)
            readers.append(name)
        served, tree = self.served(tree)
        found = self.hub.add_repository(
            name, served.contents(), private=private, gated=gated, readers=readers
        )
        return HubRepository(name, found.resolve("main").id, tree, found, token)

    def default_repository(self) -> HubRepository:
        """Return the repository of `TINY`, creating it on first use."""
        if self._default_repository is None:
            self._default_repository = self.repository()
        return self._default_repository

    def another_hub(self, **options: Any) -> HuggingFaceHub:
        """Return a hub beside the first, which serves within its `with` block."""
        hub = HuggingFaceHub(clock=self.backend.clock, **{"host": self.address, **options})
        hub.endpoint_path = self.hub.endpoint_path
        return hub

    def hub_requests(self, path: str = "*", *, host: str = "*") -> list[Any]:
        """Return the hub's log entries whose path and host match, oldest first."""
        return list(self.hub.requests.entries(path, host=host))

    # objects

    def route(self, pod: Json, port: int) -> tuple[str, int]:
        """Return the address at which tests reach a Pod's port. Raises Unsupported."""
        return pod["status"]["podIP"], port

    @property
    def address(self) -> str:
        """Return this machine's address, as the programs reach it."""
        return str(self.hub.address)

    def served(self, tree: ExpectedTree) -> tuple[ExpectedTree, ExpectedTree]:
        """Return the tree for the hub to serve, and the tree for tests to expect.

        Both are `tree` here. `ClusterWorld` alters the content, so that no node has it cached.
        """
        return tree, tree

    def namespace(self, name: str) -> str:
        """Create a namespace if it is not there yet, and return its name."""
        name = self.own(name)
        self.create_if_absent({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}})
        return name

    def secret(self, name: str, token: str, *, namespace: str) -> None:
        """Make or replace a Secret that holds a hub token."""
        self.planted.add(token)
        body = {
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": name, "namespace": namespace},
            "data": {"token": base64.b64encode(token.encode()).decode()},
        }
        if not self.create_if_absent(body):
            self.api.update(body)

    def artifact(
        self,
        name: str = "model",
        *,
        namespace: str = "team-a",
        repository: HubRepository | None = None,
        keep: Sequence[str] = (),
        spec: Json | None = None,
        digest: str = "",
    ) -> Artifact:
        """Create an artifact and wait until it is resolved.

        Args:
            keep: the paths that the patterns in `spec` leave; all of them when empty.
            spec: merged into the artifact's spec, its source included.
            digest: a wrong digest for the status; only without a worker.
        """
        source = repository or self.default_repository()
        tree = source.tree.only(*keep) if keep else source.tree
        artifact = self.unresolved(name, source, namespace=namespace, spec=spec, tree=tree)
        if digest:
            artifact = artifact.with_digest(digest)
        if self.options.worker:
            self.until(
                lambda: self.resolved(artifact).get("manifestDigest"),
                f"{name} is resolved",
                within_seconds=120,
            )
        else:
            self.stand_in.resolve(artifact, source.commit)
            self.advance(0)
        return artifact

    def unresolved(
        self,
        name: str,
        repository: HubRepository,
        *,
        namespace: str = "team-a",
        spec: Json | None = None,
        tree: ExpectedTree | None = None,
    ) -> Artifact:
        """Create an artifact without waiting for its resolution."""
        namespace = self.namespace(namespace)
        source: Json = {"repository": repository.name, "revision": "main"}
        if repository.token:
            source["secretRef"] = {"name": f"{name}-token"}
            self.secret(f"{name}-token", repository.token, namespace=namespace)
        metadata = {"name": name, "namespace": namespace}
        created = self.api.create(
            {
                "apiVersion": contract.API,
                "kind": "ModelArtifact",
                "metadata": metadata,
                "spec": {"source": {"huggingFace": source}, **(spec or {})},
            }
        )
        known = tree or repository.tree
        uid = created["metadata"]["uid"]
        return Artifact(name, namespace, uid, known.digest, known, repository.token)

    def set_resolved(self, artifact: Artifact, status: str | None) -> None:
        """Set an artifact's Resolved condition, and wait until the plugins must have seen it."""
        self.stand_in.set_resolved(artifact, status)
        self.advance(0)

    def stored(self, artifact: Artifact) -> Json:
        """Return an artifact as the API server holds it."""
        found = self.api.get(
            contract.API, "ModelArtifact", artifact.name, namespace=artifact.namespace
        )
        return StrictDict(found, f"ModelArtifact {artifact.name}")

    def resolved(self, artifact: Artifact) -> Json:
        """Return status.resolved of an artifact, or an empty object."""
        none = StrictDict({}, f"status.resolved of ModelArtifact {artifact.name}")
        found: Json = self.stored(artifact).get("status", {}).get("resolved", none)
        return found

    def resolution(self, artifact: Artifact, kind: str = "Resolved") -> tuple[str, str]:
        """Return status and reason of an artifact's condition, empty when it has none."""
        for condition in self.stored(artifact).get("status", {}).get("conditions", []):
            if condition["type"] == kind:
                return condition["status"], condition["reason"]
        return "", ""

    def delete(self, artifact: Artifact) -> None:
        """Delete an artifact."""
        self.api.delete(contract.API, "ModelArtifact", artifact.name, namespace=artifact.namespace)
        self.advance(0)

    def pod(
        self,
        artifact: Artifact,
        *,
        name: str = "consumer",
        namespace: str = "",
        node: SpecNode | None = None,
        attributes: Mapping[str, str] | None = None,
    ) -> Pod:
        """Create a Pod that mounts an artifact."""
        space = self.namespace(namespace or artifact.namespace)
        place = node or self.node
        manifest = pod_manifest(
            artifact, place.name, name=name, namespace=space, attributes=attributes or {}
        )
        return self.run(manifest, place)

    def run(self, manifest: Json, node: SpecNode) -> Pod:
        """Create a Pod from a manifest."""
        return Pod(self, node, manifest)

    def set_setting(self, name: str, value: str | None) -> None:
        """Store a Setting; None restores its default."""
        if self.before_setting:
            self.before_setting(name, value)
        if value is None and name in contract.PROTECTION_DEFAULTS:
            self.set_setting(name, contract.PROTECTION_DEFAULTS[name])
        data: Json = {name: None}
        if value is not None:
            data[name] = base64.b64encode(value.encode()).decode()
        space = contract.OPERATOR_NAMESPACE
        self.api.patch("v1", "Secret", contract.SETTINGS_SECRET, {"data": data}, namespace=space)
        self.advance(0)

    def remove_pod(self, namespace: str, name: str) -> None:
        """Delete a Pod, and wait until it is gone."""
        options = DeleteOptions(grace_period_seconds=0)
        self.api.delete("v1", "Pod", name, namespace=namespace, options=options)
        fields = f"metadata.name={name}"
        self.until(
            lambda: not self.api.list("v1", "Pod", namespace=namespace, fields=fields),
            f"Pod {name} is gone",
            within_seconds=120,
        )

    # after the test

    def evidence(self) -> list[tuple[str, str]]:
        """Return the world's state, for a failure report."""
        return [*evidence.of(self), *evidence.of_disks(self)]

    def leaks(self) -> Mapping[str, list[str]]:
        """Return the leaked secrets, by the rule they break."""
        caches = [node.cache_root for node in self.nodes.values()]
        sockets = [node.kubelet_dir / "plugins" for node in self.nodes.values()]
        return leaks.search(self, [*caches, *sockets, *self.backend.temporary_folders])

    def _registered(self) -> bool:
        return all(self._has_driver(node.name) for node in self.nodes.values())

    def _has_driver(self, name: str) -> bool:
        try:
            found = self.api.get("storage.k8s.io/v1", "CSINode", name)
        except ApiError:
            return False
        drivers = found.get("spec", {}).get("drivers") or []
        return any(driver["name"] == contract.DRIVER for driver in drivers)

    def create_if_absent(self, body: Json) -> bool:
        """Create an object; return False if it already exists."""
        try:
            self.api.create(body)
        except ApiError as error:
            if error.code != 409:
                raise
            return False
        return True


Worlds = Callable[..., World]
"""The type of the `worlds` fixture, which takes the fields of `WorldOptions`."""
