"""The APIService kind."""

from collections.abc import Sequence

from emulator.contracts import Json, condition_of, new_condition
from emulator.kinds.builtin import Builtin
from emulator.kinds.columns import AGE, NAME
from emulator.kinds.kind import PrinterColumn


class ApiServices(Builtin):
    """The APIService kind. One without a backing Service is Available from its creation."""

    def prepare_for_create(self, object_: Json) -> None:
        """Reset the status, and mark an APIService without a backing Service as Available."""
        super().prepare_for_create(object_)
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


def _service(api_service: Json, _: float) -> str:
    service = api_service["spec"].get("service")
    if service:
        return f"{service['namespace']}/{service['name']}"
    return "Local"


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
