"""The API server's verbs, without HTTP.

`api_server.ApiServer` and `client.Client` call `authorize` before a verb, so a forbidden request is
rejected before its body is decoded. An apply that creates is authorized again, for create.

A write takes the same steps as in the real server: decoding, patching, defaulting and pruning,
resetting read-only fields, managed fields, mutating admission, validation, validating admission,
storage.
"""

from collections.abc import Callable

from emulator.contracts import (
    ADMIN,
    Access,
    Caller,
    Clock,
    DeleteOptions,
    Json,
    ListOptions,
    ListResult,
    Outcome,
    Patch,
    Resource,
    Target,
    Virtual,
    WriteOptions,
)
from emulator.controllers.definitions import DefinitionController
from emulator.controllers.garbage import GarbageCollector
from emulator.controllers.loop import Loop
from emulator.controllers.namespaces import NamespaceController
from emulator.deletion import Deletion
from emulator.errors import ApiError, not_emulated
from emulator.http_messages import Request
from emulator.kinds import unserved
from emulator.kinds.kind import Kind
from emulator.objects import ObjectStore
from emulator.reads import Reads
from emulator.state import State
from emulator.subresources import PodSubresources, Scales, check_verb
from emulator.watching import ServerWatch
from emulator.writes import Writes

NAMESPACES = ("default", "kube-system", "kube-public", "kube-node-lease")
_CRITICAL = {"system-node-critical": 2_000_001_000, "system-cluster-critical": 2_000_000_000}
_DEFINITIONS = ("apiextensions.k8s.io", "customresourcedefinitions")
_ALL = ListOptions()
_PLAIN_WRITE = WriteOptions()
_PLAIN_DELETE = DeleteOptions()


class Api:
    """One API server. Thread-safe.

    `root_ca` is the PEM for every namespace's kube-root-ca.crt, "" for no such ConfigMap.
    `controllers` runs the garbage collector and the namespace and CRD finalizers in the background.
    """

    def __init__(
        self,
        state: State,
        *,
        root_ca: str = "",
        controllers: bool = True,
    ) -> None:
        """Create the default namespaces and PriorityClasses."""
        self._state = state
        self._reads = Reads(self._state)
        self._writes = Writes(self._state)
        self._deletion = Deletion(self._state, self._reads)
        self._pods = PodSubresources(self._state, self._writes, self._deletion)
        self._scales = Scales(self._state, self._writes)
        self._watches: set[ServerWatch] = set()
        self._root_ca = root_ca
        self.gap_listeners: list[Callable[[str], None]] = []
        """Called with a message for each HTTP request that hits an emulator limit or bug."""
        self.error_listeners: list[Callable[[Request, ApiError], None]] = []
        """Called for each HTTP request that the server itself answers with an ApiError."""
        self._namespaces = NamespaceController(self._state, self._writes, self._deletion)
        self._definitions = DefinitionController(self._state, self._writes, self._deletion)
        garbage = GarbageCollector(self._state, self._writes, self._deletion)
        if controllers:
            self._loop = Loop(self._state, (garbage, self._namespaces, self._definitions))
        else:
            self._loop = Loop(self._state, ())
        self._create_defaults()
        self._loop.start()

    def _create_defaults(self) -> None:
        namespaces = self.resource("", "v1", "namespaces")
        for name in NAMESPACES:
            self.create(ADMIN, Target(namespaces), {"metadata": {"name": name}})
        priorities = self.resource("scheduling.k8s.io", "v1", "priorityclasses")
        for name, value in _CRITICAL.items():
            self.create(ADMIN, Target(priorities), {"metadata": {"name": name}, "value": value})
        # A watch from resourceVersion 1 gets 410, as on a real cluster.
        self._state.store.compact()

    def close(self) -> None:
        """End every open watch and the background controllers."""
        self._state.closed = True
        self._loop.close()
        self.drop_watches()
        with self._state.store.lock:
            self._state.store.changed.notify_all()

    def idle(self) -> bool:
        """Return whether the controllers have acted on every change so far."""
        return self._loop.idle()

    def settle(self) -> None:
        """Wait until the controllers have acted on every change, their own included."""
        self._loop.settle()

    @property
    def heartbeat_seconds(self) -> float:
        """The Lease renewal interval, which also scales bookmarks and APIService checks.

        A longer one gives a manual clock fewer deadlines to stop at.
        """
        return self._state.heartbeat_seconds

    @heartbeat_seconds.setter
    def heartbeat_seconds(self, seconds: float) -> None:
        self._state.heartbeat_seconds = seconds

    def compact(self) -> None:
        """Drop the store's change history, so that older resourceVersions get 410 Expired."""
        self._state.store.compact()

    def drop_watches(self) -> None:
        """End every open watch, as a restart of the server would."""
        for watch in tuple(self._watches):
            watch.close()
        self._watches.clear()

    # resources

    @property
    def store(self) -> ObjectStore:
        return self._state.store

    @property
    def clock(self) -> Clock:
        return self._state.clock

    def resource(self, group: str, version: str, plural: str) -> Resource:
        """Return a served resource. Raises ApiError 404 when there is none."""
        return self._state.registry.find(group, version, plural).resource

    def resource_of(self, api_version: str, kind: str) -> Resource:
        """Return the resource of an apiVersion and a kind. Raises ApiError 404, or 501."""
        found = self._state.registry.find_kind(api_version, kind)
        if found is None:
            if (api_version, kind) in unserved.KINDS:
                raise not_emulated(f"{kind} of {api_version}")
            group, _, version = api_version.rpartition("/")
            raise self._state.registry.missing(group, version)
        return found.resource

    def resources(self) -> tuple[Resource, ...]:
        """Return every served resource in every version, built-in ones first."""
        return tuple(kind.resource for kind in self._state.registry.kinds())

    def withdraw(self, group: str, plural: str) -> None:
        """Stop serving a resource, like a server that is too old to have it."""
        self._state.registry.replace(group, plural, ())

    def kind(self, resource: Resource) -> Kind:
        """Return the `Kind` that holds a resource's printer columns. Raises ApiError 404."""
        return self._state.kind(resource)

    def schema(self, resource: Resource) -> Json | None:
        """Return the schema of a custom resource's version; None for a built-in kind."""
        return self._state.kind(resource).schema

    def register(self, resource: Resource, subresource: str, virtual: Virtual) -> None:
        """Register a handler for creates on a resource, or on one of its subresources."""
        key = (resource.group, resource.plural, subresource)
        self._state.virtuals[key] = virtual

    def new_uid(self) -> str:
        return self._state.uid()

    # access

    def authorize(self, access: Access) -> None:
        """Raise ApiError 403 unless the request is authorized."""
        self._state.authorize(access)

    def add_access_listener(self, listener: Callable[[Access], None]) -> None:
        """Call a listener before every authorization from now on."""
        self._state.listeners.append(listener)

    # verbs; each raises ApiError

    def get(self, target: Target, resource_version: str = "") -> Json:
        """Return a stored object, or its scale."""
        self.check_verb(target, "get")
        if self._scales.serves(target):
            return self._scales.get(target)
        return self._reads.get(target, resource_version)

    def list(self, target: Target, options: ListOptions = _ALL) -> ListResult:
        """List one page of a resource's objects; an empty namespace means all namespaces."""
        return self._reads.list(target, options)

    def watch(self, target: Target, options: ListOptions = _ALL) -> ServerWatch:
        """Open a watch. A resourceVersion that is too old yields an ERROR event."""
        watch = ServerWatch(self._state, target, options, self._watches.discard)
        self._watches.add(watch)
        return watch

    def create(
        self, caller: Caller, target: Target, body: Json, options: WriteOptions = _PLAIN_WRITE
    ) -> Outcome:
        """Create an object (code 201). The caller must not reuse `body`, which is modified."""
        resource = target.resource
        virtual = self._state.virtuals.get((*resource.collection, target.subresource))
        if virtual is not None:
            return virtual(caller, target, body, options)
        self.check_verb(target, "create")
        if target.subresource == "binding":
            return self._pods.bind(caller, target, body, options)
        if target.subresource == "eviction":
            return self._pods.evict(caller, target, body, options)
        outcome = self._writes.create(caller, target, body, options)
        if not options.dry_run:
            self._follow_up(target, outcome.object, created=True)
        return outcome

    def update(
        self, caller: Caller, target: Target, body: Json, options: WriteOptions = _PLAIN_WRITE
    ) -> Outcome:
        """Replace an object, its status or its scale. `body` is modified in place."""
        self.check_verb(target, "update")
        if self._scales.serves(target):
            return self._scales.update(caller, target, body, options)
        outcome = self._writes.update(caller, target, body, options)
        self._follow_up(target, outcome.object, created=False)
        return outcome

    def patch(
        self, caller: Caller, target: Target, patch: Patch, options: WriteOptions = _PLAIN_WRITE
    ) -> Outcome:
        """Patch an object, its status or its scale; an apply may create (code 201)."""
        self.check_verb(target, "patch")
        if self._scales.serves(target):
            return self._scales.patch(caller, target, patch, options)
        outcome = self._writes.patch(caller, target, patch, options)
        if not options.dry_run:
            self._follow_up(target, outcome.object, created=outcome.code == 201)
        return outcome

    def delete(
        self, caller: Caller, target: Target, options: DeleteOptions = _PLAIN_DELETE
    ) -> Outcome:
        """Delete an object; return a Status, or the object while it is terminating."""
        self.check_verb(target, "delete")
        outcome = self._deletion.delete(caller, target, options)
        if target.resource.collection == _DEFINITIONS and not options.dry_run:
            self._definitions.serve(target.name)
        return outcome

    def delete_collection(
        self,
        caller: Caller,
        target: Target,
        selection: ListOptions = _ALL,
        options: DeleteOptions = _PLAIN_DELETE,
    ) -> ListResult:
        """Delete the selected objects and return their previous state."""
        return self._deletion.delete_collection(caller, target, selection, options)

    def check_verb(self, target: Target, verb: str) -> None:
        """Raise ApiError 404, 405 or 501 for a subresource or verb that is not served."""
        check_verb(self._state, target, verb)

    def _follow_up(self, target: Target, object_: Json, *, created: bool) -> None:
        """Populate a new namespace or establish a CRD synchronously, so clients need not wait."""
        name = object_["metadata"]["name"]
        if target.subresource:
            return
        if target.resource.collection == ("", "namespaces") and created:
            self._namespaces.populate(name, self._root_ca)
        elif target.resource.collection == _DEFINITIONS:
            self._definitions.establish(name)
