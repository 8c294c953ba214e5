"""Types and interfaces that the parts of the API server share.

Objects are plain JSON dicts. Those that `Api` returns are shared with the store and must not be
changed: use `copied`, or `client.Client`, which copies.
"""

import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol, cast

import msgspec

Json = dict[str, Any]


def copied[Value: Any](value: Value) -> Value:
    """Return a deep copy of JSON data; faster than `copy.deepcopy`."""
    return cast(Value, msgspec.json.decode(msgspec.json.encode(value)))


def new_condition(kind: str, status: str, reason: str, message: str, since: str) -> Json:
    """Return a status condition; `since` is its lastTransitionTime."""
    return {
        "type": kind,
        "status": status,
        "lastTransitionTime": since,
        "reason": reason,
        "message": message,
    }


def condition_of(object_: Json, kind: str) -> Json:
    """Return a condition from an object's status. A missing one has the status ""."""
    status = object_.get("status") or {}
    conditions: list[Json] = status.get("conditions") or []
    for condition in conditions:
        if condition["type"] == kind:
            return condition
    return {"status": ""}


class Clock(Protocol):
    """Tells the time and waits."""

    def now(self) -> float:
        """Return seconds since the epoch, UTC."""

    def monotonic(self) -> float:
        """Return the seconds of a monotonic clock."""

    def wait(self, condition: threading.Condition, seconds: float | None) -> None:
        """Wait on a held condition until it is notified or `seconds` passed; may return early."""


@dataclass(frozen=True, slots=True)
class Caller:
    """An authenticated user."""

    name: str
    groups: tuple[str, ...] = ()
    uid: str = ""
    extra: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    user_agent: str = ""

    @property
    def manager(self) -> str:
        """Return the field manager that this caller has when its request names none."""
        return self.user_agent.split("/", 1)[0] or "unknown"


ADMIN = Caller("kubernetes-admin", ("system:masters", "system:authenticated"))
"""The cluster administrator."""


@dataclass(frozen=True, slots=True)
class Resource:
    """One served resource in one version, as discovery shows it."""

    group: str
    version: str
    plural: str
    kind: str
    namespaced: bool = True
    singular: str = ""
    list_kind: str = ""
    short_names: tuple[str, ...] = ()
    categories: tuple[str, ...] = ()
    verbs: tuple[str, ...] = (
        "create",
        "delete",
        "deletecollection",
        "get",
        "list",
        "patch",
        "update",
        "watch",
    )
    subresources: frozenset[str] = frozenset()
    custom: bool = False

    @property
    def api_version(self) -> str:
        """Return what objects of this resource carry as apiVersion."""
        if self.group:
            return f"{self.group}/{self.version}"
        return self.version

    @property
    def collection(self) -> tuple[str, str]:
        """Return the store's key of the collection, the same for every version."""
        return (self.group, self.plural)

    @property
    def qualified(self) -> str:
        """Return `plural.group` as messages name it; the bare plural in the core group."""
        if self.group:
            return f"{self.plural}.{self.group}"
        return self.plural


@dataclass(frozen=True, slots=True)
class Target:
    """What a request is about: a collection (no name), an object, or a subresource of it."""

    resource: Resource
    namespace: str = ""
    name: str = ""
    subresource: str = ""


@dataclass(frozen=True, slots=True)
class Access:
    """The attributes of one authorization request.

    Either a resource (group, version, plural, subresource, namespace, name) or, when `path` is
    set, a path outside the resources, with the HTTP method in lower case as its verb.
    """

    caller: Caller
    verb: str
    group: str = ""
    version: str = ""
    plural: str = ""
    subresource: str = ""
    namespace: str = ""
    name: str = ""
    path: str = ""
    field_selector: str = ""  # of list and watch, as sent

    @classmethod
    def to(cls, target: Target, caller: Caller, verb: str, field_selector: str = "") -> Access:
        """Return the authorization attributes for a caller's verb on an object or collection."""
        resource = target.resource
        return cls(
            caller=caller,
            verb=verb,
            group=resource.group,
            version=resource.version,
            plural=resource.plural,
            subresource=target.subresource,
            namespace=target.namespace,
            name=target.name,
            field_selector=field_selector,
        )


@dataclass(frozen=True, slots=True)
class Decision:
    """An authorizer's result; `reason` goes into the forbidden message or the review's status."""

    allowed: bool
    reason: str = ""


class Authorizer(Protocol):
    """Decides whether a caller may make a request."""

    def decide(self, access: Access) -> Decision:
        """Authorize one request; never raises."""


@dataclass(frozen=True, slots=True)
class WriteOptions:
    """Query parameters of create, update and patch."""

    dry_run: bool = False
    field_manager: str = ""
    field_validation: str = "Warn"  # Ignore, Warn or Strict
    force: bool = False  # server-side apply only
    field_errors: tuple[str, ...] = ()  # duplicate fields in the body

    def to_wire(self, kind: str) -> Json:
        """Return the CreateOptions or UpdateOptions object that an admission request carries."""
        wire: Json = {"kind": kind, "apiVersion": "meta.k8s.io/v1"}
        if self.dry_run:
            wire["dryRun"] = ["All"]
        if self.field_manager:
            wire["fieldManager"] = self.field_manager
        if self.field_validation != "Warn":
            wire["fieldValidation"] = self.field_validation
        return wire


@dataclass(frozen=True, slots=True)
class DeleteOptions:
    """Options of a delete; `grace_period_seconds` applies to Pods only."""

    dry_run: bool = False
    uid: str = ""
    resource_version: str = ""
    propagation_policy: str = ""  # "", Foreground, Background or Orphan
    grace_period_seconds: int | None = None
    wire: Json = field(default_factory=dict)  # the options as sent, for admission


@dataclass(frozen=True, slots=True)
class ListOptions:
    """Query parameters of list, watch and deletecollection, as sent."""

    label_selector: str = ""
    field_selector: str = ""
    limit: int = 0
    continue_token: str = ""
    resource_version: str = ""
    resource_version_match: str = ""
    timeout_seconds: float | None = None
    allow_watch_bookmarks: bool = False
    send_initial_events: bool | None = None


@dataclass(frozen=True, slots=True)
class ListResult:
    """One page of a list response. `items` are shared with the store and must not be changed."""

    items: Sequence[Json]
    resource_version: str
    continue_token: str = ""
    remaining: int | None = None


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a write: the object or Status, the HTTP code, and warnings."""

    object: Json
    code: int = 200
    warnings: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Attributes:
    """The attributes of one admission request.

    `object` is the object after defaulting, reset and pruning (None for DELETE); `old_object` is
    what is stored (None for CREATE). `options` is the wire form of CreateOptions, UpdateOptions,
    PatchOptions or DeleteOptions.
    """

    caller: Caller
    operation: str  # CREATE, UPDATE, DELETE or CONNECT
    target: Target  # name is resolved, except for deletecollection, where it is empty
    object: Json | None
    old_object: Json | None
    options: Json
    dry_run: bool = False


class Admission(Protocol):
    """Mutating and validating admission; both may raise `errors.ApiError` to refuse."""

    def mutate(self, attributes: Attributes, warn: Callable[[str], None]) -> Json | None:
        """Return the changed object, or None to leave it.

        `attributes.object` is private to this write and may be changed in place. Runs before
        validation, and not for DELETE.
        """

    def validate(self, attributes: Attributes, warn: Callable[[str], None]) -> None:
        """Raise ApiError to deny the write. This runs after validation and the version check."""


@dataclass(frozen=True, slots=True)
class Patch:
    """A patch: its media type without parameters, and its decoded document."""

    type: str
    body: Any


@dataclass(frozen=True, slots=True)
class FieldWrite:
    """How a write is recorded in managedFields. `schema` is the CRD's, None if built in."""

    manager: str
    operation: str  # Update or Apply
    time: str  # RFC 3339, seconds
    subresource: str = ""
    force: bool = False
    schema: Json | None = None


type Virtual = Callable[[Caller, Target, Json, WriteOptions], Outcome]
"""Handles an authorized create that stores nothing, such as a review or a TokenRequest."""
