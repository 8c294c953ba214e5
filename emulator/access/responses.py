"""Helpers for the responses of resources that are not stored: reviews and token requests."""

from typing import Any

from emulator.contracts import (
    Caller,
    Clock,
    FieldWrite,
    Json,
    Resource,
    Target,
    WriteOptions,
)
from emulator.patches import FieldPatcher
from emulator.timestamps import time


def omit_empty(value: Any) -> Any:
    """Return a copy without nulls and empty values, like Go's omitempty."""
    if isinstance(value, dict):
        items = {key: omit_empty(item) for key, item in value.items()}
        return {key: item for key, item in items.items() if item not in (None, "", {}, [])}
    if isinstance(value, list):
        return [omit_empty(item) for item in value]
    return value


def user_info(caller: Caller) -> Json:
    """Return a caller as reviews and admission requests show it."""
    info: Json = {"username": caller.name}
    if caller.uid:
        info["uid"] = caller.uid
    if caller.groups:
        info["groups"] = list(caller.groups)
    if caller.extra:
        info["extra"] = {key: list(values) for key, values in sorted(caller.extra.items())}
    return info


class FieldTracker:
    """Adds managedFields to responses that are not stored, as the real server does."""

    def __init__(self, patcher: FieldPatcher, clock: Clock) -> None:
        self._patcher = patcher
        self._clock = clock

    @property
    def now(self) -> float:
        return self._clock.now()

    def track(
        self,
        body: Json,
        resource: Resource,
        caller: Caller,
        options: WriteOptions,
        subresource: str = "",
    ) -> None:
        """Set the managedFields of `body` in place."""
        manager = options.field_manager or caller.manager
        write = FieldWrite(manager, "Update", time(self.now), subresource)
        self._patcher.track(Target(resource, subresource=subresource), None, body, write)
