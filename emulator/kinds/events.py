"""Events, which two API groups serve in two shapes from one store: core/v1 and events.k8s.io/v1.

The store keeps the core shape. The two differ in what they demand: core takes nearly anything,
the newer group wants a controller, an action and a time.
"""

import copy
from collections.abc import Iterator, Mapping

from emulator.contracts import Json
from emulator.errors import Cause, invalid_value, required
from emulator.kinds.builtin import Builtin
from emulator.kinds.metadata import qualified_errors

_RENAMED = {
    "regarding": "involvedObject",
    "note": "message",
    "reportingController": "reportingComponent",
    "deprecatedSource": "source",
    "deprecatedFirstTimestamp": "firstTimestamp",
    "deprecatedLastTimestamp": "lastTimestamp",
    "deprecatedCount": "count",
}
_CORE_NAMES = {core: newer for newer, core in _RENAMED.items()}
_ALWAYS: Json = {
    "source": {},
    "firstTimestamp": None,
    "lastTimestamp": None,
    "eventTime": None,
    "reportingComponent": "",
    "reportingInstance": "",
}


def _complete(event: Json, names: Mapping[str, str]) -> None:
    for part, empty in _ALWAYS.items():
        event.setdefault(names.get(part, part), copy.copy(empty))
    event.setdefault(names.get("involvedObject", "involvedObject"), {})


class CoreEvents(Builtin):
    """Events as core/v1 serves them."""

    def prepare_for_create(self, object_: Json) -> None:
        super().prepare_for_create(object_)
        _complete(object_, {})

    def prepare_for_update(self, object_: Json, old: Json, subresource: str) -> None:
        super().prepare_for_update(object_, old, subresource)
        _complete(object_, {})

    def validate_fields(self, object_: Json, old: Json | None, subresource: str) -> Iterator[Cause]:
        namespace = object_["metadata"].get("namespace", "")
        about = object_["involvedObject"].get("namespace", "")
        if about != namespace and (about or namespace != "default"):
            yield invalid_value("involvedObject.namespace", about, "does not match event.namespace")


class Events(Builtin):
    """Events as events.k8s.io/v1 serves them."""

    def store_form(self, object_: Json) -> Json:
        renamed = {_RENAMED.get(name, name): part for name, part in object_.items()}
        return {**_ALWAYS, **renamed, "apiVersion": "v1"}

    def convert(self, object_: Json) -> Json:
        renamed = {_CORE_NAMES.get(name, name): part for name, part in object_.items()}
        return {**renamed, "apiVersion": self.resource.api_version}

    def prepare_for_create(self, object_: Json) -> None:
        super().prepare_for_create(object_)
        _complete(object_, _CORE_NAMES)

    def prepare_for_update(self, object_: Json, old: Json, subresource: str) -> None:
        super().prepare_for_update(object_, old, subresource)
        _complete(object_, _CORE_NAMES)

    def validate_fields(self, object_: Json, old: Json | None, subresource: str) -> Iterator[Cause]:
        if old is not None:
            return
        controller = object_.get("reportingController", "")
        if not object_.get("eventTime"):
            yield required("eventTime")
        if not controller:
            yield required("reportingController")
        for error in qualified_errors(controller):
            yield invalid_value("reportingController", controller, error)
        for part in ("reportingInstance", "action", "reason"):
            if not object_.get(part):
                yield required(part)
            elif len(object_[part]) > 128:
                yield invalid_value(part, "", "can have at most 128 characters")
        if object_.get("type") not in ("Normal", "Warning"):
            kind = object_.get("type", "")
            yield invalid_value("type", kind, f"has invalid value: {kind}")
        if len(object_.get("note", "")) > 1024:
            yield invalid_value("note", "", "can have at most 1024 characters")
        namespace = object_["metadata"].get("namespace", "")
        about = object_["regarding"].get("namespace", "")
        if about != namespace and (about or namespace not in ("default", "kube-system")):
            yield invalid_value("regarding.namespace", about, "does not match event.namespace")
