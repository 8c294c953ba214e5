"""Printer columns of built-in kinds, as `kubectl get` shows them."""

from collections.abc import Callable, Sequence
from datetime import datetime
from typing import Any

from emulator.contracts import Json
from emulator.kinds.kind import PrinterColumn

NAME_TEXT = (
    "Name must be unique within a namespace. Is required when creating resources, although some "
    "resources may allow a client to request the generation of an appropriate name automatically. "
    "Name is primarily intended for creation idempotence and configuration definition. Cannot be "
    "updated. More info: "
    "https://kubernetes.io/docs/concepts/overview/working-with-objects/names#names"
)
CREATED_TEXT = (
    "CreationTimestamp is a timestamp representing the server time when this object was created. "
    "It is not guaranteed "
    "to be set in happens-before order across separate operations. Clients may not set this "
    "value. It is represented "
    "in RFC3339 form and is in UTC.\n\nPopulated by the system. Read-only. Null for lists. More "
    "info: "
    "https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md#metadata"
)


def age(since: str | None, now: float) -> str:
    """Return how long ago a time was, in the server's short form."""
    if not since:
        return "<unknown>"
    seconds = int(now - datetime.fromisoformat(since).timestamp())
    return _short(max(seconds, 0))


def _short(seconds: int) -> str:
    """Format a duration in one unit, or in two if one would be too imprecise."""
    minutes = seconds // 60
    hours = seconds // 3600
    days = seconds // 86400
    years = days // 365
    formats = (
        (seconds < 120, f"{seconds}s"),
        (minutes < 10, _two_units(minutes, "m", seconds % 60, "s")),
        (hours < 3, f"{minutes}m"),
        (hours < 8, _two_units(hours, "h", minutes % 60, "m")),
        (hours < 48, f"{hours}h"),
        (days < 8, _two_units(days, "d", hours % 24, "h")),
        (days < 730, f"{days}d"),
        (years < 8, _two_units(years, "y", days % 365, "d")),
    )
    for applies, text in formats:
        if applies:
            return text
    return f"{years}y"


def _two_units(whole: int, unit: str, rest: int, smaller_unit: str) -> str:
    if rest:
        return f"{whole}{unit}{rest}{smaller_unit}"
    return f"{whole}{unit}"


def _created(object_: Json, now: float) -> str:
    return age(object_["metadata"].get("creationTimestamp"), now)


NAME = PrinterColumn(
    "Name", "string", lambda object_, _: object_["metadata"].get("name", ""), "name", NAME_TEXT
)
AGE = PrinterColumn("Age", "string", _created, description=CREATED_TEXT)
CREATED_AT = PrinterColumn(
    "Created At",
    "date",
    lambda object_, _: object_["metadata"].get("creationTimestamp"),
    description=CREATED_TEXT,
)
PLAIN = (NAME, CREATED_AT)


def _text(
    name: str, cell: Callable[[Json], Any], priority: int = 0, description: str = ""
) -> PrinterColumn:
    return PrinterColumn(
        name, "string", lambda object_, _: cell(object_), description=description, priority=priority
    )


def _spec(object_: Json) -> Json:
    found: Json = object_.get("spec") or {}
    return found


def _status(object_: Json) -> Json:
    found: Json = object_.get("status") or {}
    return found


def _pod_status(pod: Json) -> str:
    status = _status(pod)
    reason = status.get("reason") or status.get("phase", "")
    for container in status.get("containerStatuses", []):
        state = container.get("state", {})
        for kind in ("waiting", "terminated"):
            if state.get(kind, {}).get("reason"):
                reason = state[kind]["reason"]
    if pod["metadata"].get("deletionTimestamp"):
        if status.get("reason") == "NodeLost":
            return "Unknown"
        return "Terminating"
    return str(reason)


def _pod_ready(pod: Json) -> str:
    ready = sum(1 for one in _status(pod).get("containerStatuses", []) if one.get("ready"))
    return f"{ready}/{len(_spec(pod).get('containers', []))}"


def _restarts(pod: Json) -> str:
    return str(sum(one.get("restartCount", 0) for one in _status(pod).get("containerStatuses", [])))


def _node_status(node: Json) -> str:
    conditions = {one["type"]: one["status"] for one in _status(node).get("conditions", [])}
    if "Ready" not in conditions:
        status = "Unknown"
    elif conditions["Ready"] == "True":
        status = "Ready"
    else:
        status = "NotReady"
    if _spec(node).get("unschedulable"):
        status += ",SchedulingDisabled"
    return status


def _roles(node: Json) -> str:
    prefix = "node-role.kubernetes.io/"
    roles = sorted(
        key.removeprefix(prefix)
        for key in node["metadata"].get("labels", {})
        if key.startswith(prefix)
    )
    return ",".join(roles) or "<none>"


def _address(node: Json, kind: str) -> str:
    addresses: list[dict[str, str]] = _status(node).get("addresses", [])
    for one in addresses:
        if one["type"] == kind:
            return one["address"]
    return "<none>"


def _info(field: str) -> Callable[[Json], str]:
    return lambda node: _status(node).get("nodeInfo", {}).get(field) or "<unknown>"


def _event_object(event: Json) -> str:
    about = event.get("involvedObject") or event.get("regarding") or {}
    return f"{str(about.get('kind', '')).lower()}/{about.get('name', '')}"


def _last_seen(event: Json, now: float) -> str:
    for name in ("lastTimestamp", "deprecatedLastTimestamp", "eventTime", "firstTimestamp"):
        if event.get(name):
            return age(event[name], now)
    return age(None, now)


DATA_TEXT = (
    "Data contains the configuration data. Each key must consist of alphanumeric characters, '-', "
    "'_' or '.'. Values with non-UTF-8 byte sequences must use the BinaryData field. The keys "
    "stored in Data must not overlap with the keys in the BinaryData field, this is enforced "
    "during validation process."
)
HOLDER_TEXT = (
    "holderIdentity contains the identity of the holder of a current lease. If Coordinated "
    "Leader Election is used, "
    "the holder identity must be equal to the elected LeaseCandidate.metadata.name field."
)

PODS: Sequence[PrinterColumn] = (
    NAME,
    _text("Ready", _pod_ready),
    _text("Status", _pod_status),
    _text("Restarts", _restarts),
    AGE,
    _text("IP", lambda pod: _status(pod).get("podIP") or "<none>", 1),
    _text("Node", lambda pod: _spec(pod).get("nodeName") or "<none>", 1),
    _text("Nominated Node", lambda pod: _status(pod).get("nominatedNodeName") or "<none>", 1),
    _text("Readiness Gates", lambda _: "<none>", 1),
)
NODES: Sequence[PrinterColumn] = (
    NAME,
    _text("Status", _node_status),
    _text("Roles", _roles),
    AGE,
    _text("Version", _info("kubeletVersion")),
    _text("Internal-IP", lambda node: _address(node, "InternalIP"), 1),
    _text("External-IP", lambda node: _address(node, "ExternalIP"), 1),
    _text("OS-Image", _info("osImage"), 1),
    _text("Kernel-Version", _info("kernelVersion"), 1),
    _text("Container-Runtime", _info("containerRuntimeVersion"), 1),
)
NAMESPACES: Sequence[PrinterColumn] = (
    NAME,
    _text("Status", lambda one: _status(one).get("phase", "")),
    AGE,
)
CONFIG_MAPS: Sequence[PrinterColumn] = (
    NAME,
    _text(
        "Data",
        lambda one: len(one.get("data", {})) + len(one.get("binaryData", {})),
        description=DATA_TEXT,
    ),
    AGE,
)
SECRETS: Sequence[PrinterColumn] = (
    NAME,
    _text("Type", lambda one: one.get("type", "")),
    _text("Data", lambda one: len(one.get("data", {}))),
    AGE,
)
EVENTS: Sequence[PrinterColumn] = (
    PrinterColumn("Last Seen", "string", _last_seen),
    _text("Type", lambda one: one.get("type", "")),
    _text("Reason", lambda one: one.get("reason", "")),
    _text("Object", _event_object),
    _text("Message", lambda one: (one.get("message") or one.get("note") or "").strip()),
    PrinterColumn("Name", "string", NAME.cell, "name", NAME_TEXT, 1),
)
LEASES: Sequence[PrinterColumn] = (
    NAME,
    _text("Holder", lambda one: _spec(one).get("holderIdentity") or "", description=HOLDER_TEXT),
    AGE,
)
CSI_NODES: Sequence[PrinterColumn] = (
    NAME,
    _text("Drivers", lambda one: len(_spec(one).get("drivers") or ())),
    AGE,
)
