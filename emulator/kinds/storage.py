"""CSIDrivers, CSINodes and Leases."""

from collections.abc import Iterator

from emulator.contracts import Json
from emulator.errors import Cause, duplicate, invalid_value, not_supported, required
from emulator.kinds.builtin import Builtin

_IMMUTABLE = "field is immutable"


class CsiDrivers(Builtin):
    """CSIDrivers, whose attachRequired and volumeLifecycleModes are immutable."""

    def bumps_generation(self, object_: Json, old: Json) -> bool:
        """Return whether the spec has changed. A CSIDriver has no generation until then."""
        return bool(object_["spec"] != old["spec"])

    def validate_fields(self, object_: Json, old: Json | None, subresource: str) -> Iterator[Cause]:
        spec = object_["spec"]
        for mode in spec.get("volumeLifecycleModes", []):
            if mode not in ("Persistent", "Ephemeral"):
                yield not_supported("spec.volumeLifecycleModes", mode, ("Persistent", "Ephemeral"))
        policies = ("File", "None", "ReadWriteOnceWithFSType")
        if spec.get("fsGroupPolicy") not in policies:
            yield not_supported("spec.fsGroupPolicy", spec.get("fsGroupPolicy"), policies)
        audiences: set[str] = set()
        for index, request in enumerate(spec.get("tokenRequests", [])):
            audience = request.get("audience", "")
            if audience in audiences:
                yield duplicate(f"spec.tokenRequests[{index}].audience", audience)
            audiences.add(audience)
        if old is None:
            return
        if spec.get("attachRequired") != old["spec"].get("attachRequired"):
            yield invalid_value("spec.attachedRequired", spec.get("attachRequired"), _IMMUTABLE)
        if spec.get("volumeLifecycleModes") != old["spec"].get("volumeLifecycleModes"):
            yield invalid_value(
                "spec.volumeLifecycleModes", spec.get("volumeLifecycleModes"), _IMMUTABLE
            )

    def warnings(self, object_: Json) -> list[str]:
        """Return a warning if tokenRequests is set and serviceAccountTokenInSecrets is unset."""
        spec = object_["spec"]
        if not spec.get("tokenRequests") or "serviceAccountTokenInSecrets" in spec:
            return []
        return [
            "spec.serviceAccountTokenInSecrets is unset; if supported by this CSI driver, set to "
            "true to prevent possible logging of tokens in volume attributes"
        ]


class CsiNodes(Builtin):
    """CSINodes, whose driver entries can be added and removed but not changed."""

    def set_defaults(self, object_: Json) -> None:
        super().set_defaults(object_)
        spec = object_.setdefault("spec", {})
        spec["drivers"] = spec.get("drivers") or []

    def prepare_for_create(self, object_: Json) -> None:
        """Store an empty list of drivers as null, like the real server."""
        super().prepare_for_create(object_)
        object_["spec"]["drivers"] = object_["spec"]["drivers"] or None

    def prepare_for_update(self, object_: Json, old: Json, subresource: str) -> None:
        """Store an empty list of drivers as null, like the real server."""
        super().prepare_for_update(object_, old, subresource)
        object_["spec"]["drivers"] = object_["spec"]["drivers"] or None

    def validate_fields(self, object_: Json, old: Json | None, subresource: str) -> Iterator[Cause]:
        names: set[str] = set()
        before = {}
        if old is not None:
            before = {driver["name"]: driver for driver in old["spec"].get("drivers") or ()}
        for index, driver in enumerate(object_["spec"]["drivers"] or ()):
            field = f"spec.drivers[{index}]"
            if not driver.get("name"):
                yield required(f"{field}.name")
            if not driver.get("nodeID"):
                yield required(f"{field}.nodeID")
            if driver.get("name") in names:
                yield duplicate(f"{field}.name", driver["name"])
            names.add(driver.get("name", ""))
            stored = before.get(driver.get("name", ""))
            if stored is not None and _identity(stored) != _identity(driver):
                yield invalid_value("spec.drivers", _go_form(driver), _IMMUTABLE)


def _identity(driver: Json) -> tuple[object, ...]:
    return (driver.get("nodeID"), sorted(driver.get("topologyKeys") or ()))


def _go_form(driver: Json) -> Json:
    return {
        "Name": driver["name"],
        "NodeID": driver.get("nodeID", ""),
        "TopologyKeys": driver.get("topologyKeys"),
        "Allocatable": driver.get("allocatable"),
    }


class Leases(Builtin):
    def validate_fields(self, object_: Json, old: Json | None, subresource: str) -> Iterator[Cause]:
        spec = object_.get("spec", {})
        if spec.get("leaseDurationSeconds", 1) <= 0:
            yield invalid_value(
                "spec.leaseDurationSeconds", spec["leaseDurationSeconds"], "must be greater than 0"
            )
        if spec.get("leaseTransitions", 0) < 0:
            yield invalid_value(
                "spec.leaseTransitions",
                spec["leaseTransitions"],
                "must be greater than or equal to 0",
            )
