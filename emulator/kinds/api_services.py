"""The APIService kind."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from emulator.contracts import Json, condition_of, new_condition
from emulator.errors import Cause, invalid_value, required
from emulator.kinds.builtin import Builtin
from emulator.kinds.columns import AGE, NAME
from emulator.kinds.kind import PrinterColumn


class ApiServices(Builtin):
    """A local APIService is available from its creation."""

    def begin(self, object_: Json) -> None:
        """Reset status; what this server serves itself needs no check."""
        super().begin(object_)
        if object_.get("spec", {}).get("service"):
            return
        condition = new_condition(
            "Available",
            "True",
            "Local",
            "Local APIServices are always available",
            object_["metadata"]["creationTimestamp"],
        )
        object_["status"] = {"conditions": [condition]}

    def own_faults(self, object_: Json, old: Json | None, subresource: str) -> Iterator[Cause]:
        spec, name = object_.get("spec", {}), object_["metadata"].get("name", "")
        wanted = f"{spec.get('version', '')}.{spec.get('group', '')}"
        if name != wanted:
            text = f'must be `spec.version+"."+spec.group`: "{wanted}"'
            yield invalid_value("metadata.name", name, text)
        for field, most in (("groupPriorityMinimum", 20000), ("versionPriority", 1000)):
            if not 0 < spec.get(field, 0) <= most:
                text = f"must be positive and less than {most}"
                yield invalid_value(f"spec.{field}", spec.get(field, 0), text)
        service = spec.get("service")
        if service is None:
            for field in ("caBundle", "insecureSkipTLSVerify"):
                if spec.get(field):
                    text = "local APIServices may not have this set"
                    yield invalid_value(f"spec.{field}", spec[field], text)
            return
        for field in ("namespace", "name"):
            if not service.get(field):
                yield required(f"spec.service.{field}")
        if spec.get("insecureSkipTLSVerify") and spec.get("caBundle"):
            text = "may not be true if caBundle is present"
            yield invalid_value("spec.insecureSkipTLSVerify", True, text)  # noqa: FBT003 - the value shown


def _service(api_service: Json, _: float) -> str:
    service = api_service["spec"].get("service")
    return f"{service['namespace']}/{service['name']}" if service else "Local"


def _available(api_service: Json, _: float) -> str:
    condition = condition_of(api_service, "Available")
    if condition["status"] in ("", "True"):
        return condition["status"] or "Unknown"
    return f"{condition['status']} ({condition['reason']})"


COLUMNS: Sequence[PrinterColumn] = (
    NAME,
    PrinterColumn(
        "Service",
        "string",
        _service,
        description="The reference to the service that hosts this API endpoint.",
    ),
    PrinterColumn(
        "Available", "string", _available, description="Whether this service is available."
    ),
    AGE,
)
