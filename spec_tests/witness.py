"""An API client wrapper that adds the objects involved to the messages of failed tests."""

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

from emulator.contracts import Json
from emulator.errors import ApiError
from spec_tests.assertions import abridged

_SHOWN_OBJECTS: Final = 4
_DIGEST_CHARACTERS: Final = 15
_LEFT_OUT: Final = {"conditions", "observedGeneration"}


class Witness:
    """Wraps an API client to improve failure messages.

    It notes on an ApiError which write was refused, and can list the objects that a wait polls.
    """

    def __init__(self, client: Any) -> None:
        self._client = client
        self._seen: dict[str, str] | None = None
        self.before_create: Callable[[Json], None] = lambda _: None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)

    def get(self, api_version: str, kind: str, name: str, **where: str) -> Any:
        """Return one object."""
        try:
            found = self._client.get(api_version, kind, name, **where)
        except ApiError as error:
            if self._seen is not None and error.code == 404:
                self._seen[f"{kind} {name}"] = "not found"
            raise
        if self._seen is not None:
            self._seen[f"{kind} {name}"] = summary(kind, found)
        return found

    def list(self, api_version: str, kind: str, **where: str) -> Any:
        """Return the objects of a kind."""
        found = self._client.list(api_version, kind, **where)
        if self._seen is not None:
            named = {f"{kind} {each['metadata']['name']}": summary(kind, each) for each in found}
            self._seen |= named or {kind: "none"}
        return found

    def create(self, body: Json, **how: Any) -> Any:
        """Create an object."""
        self.before_create(body)
        with _noting(f"creating {_described(body)}"):
            return self._client.create(body, **how)

    def update(self, body: Json, **how: Any) -> Any:
        """Replace an object."""
        with _noting(f"updating {_described(body)}"):
            return self._client.update(body, **how)

    def modify(self, api_version: str, kind: str, name: str, change: Any, **how: Any) -> Any:
        """Read an object, change it and write it back."""
        with _noting(f"the test's update of {kind} {name}"):
            return self._client.modify(api_version, kind, name, change, **how)

    def patch(self, api_version: str, kind: str, name: str, patch: Any, **how: Any) -> Any:
        """Patch an object."""
        shown = "new data" if kind == "Secret" else patch
        with _noting(f"patching {kind} {name} with {shown}"):
            return self._client.patch(api_version, kind, name, patch, **how)

    def reads_of(self, probe: Callable[[], object]) -> str:
        """Run a probe, and return the objects that it read in one line; "" if it read none."""
        seen: dict[str, str] = {}
        self._seen = seen
        try:
            probe()
        finally:
            self._seen = None
        lines = [f"{name}: {text}" for name, text in seen.items()]
        return abridged(lines, _SHOWN_OBJECTS)


@contextmanager
def _noting(write: str) -> Iterator[None]:
    try:
        yield
    except ApiError as error:
        error.add_note(write)
        raise


def _described(body: Json) -> str:
    name = body.get("metadata", {}).get("name", "")
    return f"{body.get('kind')} {name} with the spec {body.get('spec')}"


def summary(kind: str, found: Json) -> str:
    """Return an object's state in a few words."""
    status = found.get("status") or {}
    spec = found.get("spec") or {}
    parts = []
    if found["metadata"].get("deletionTimestamp"):
        parts.append("terminating")
    if kind == "Event":
        return f"{found.get('reason')} ({found.get('message')})"
    if kind == "Pod":
        images = ", ".join(each.get("image", "") for each in spec["containers"])
        where = spec.get("nodeName", "no node")
        return ", ".join([*parts, f"{status.get('phase')} on {where}", images])
    parts += [
        f"{each.get('type')}={each.get('status')} {each.get('reason', '')}".strip()
        for each in status.get("conditions") or ()
    ]
    if kind == "NodeModelStore":
        for model in status.get("models") or ():
            entry = {key: _brief(key, value) for key, value in model.items()}
            parts.append(_compact(entry))
        if status:
            if not status.get("models"):
                parts.append("no models")
            parts.append(f"capacity {_compact(status.get('capacity', {}))}")
        return ", ".join([*(parts or ["no status"]), f"spec {_compact(spec)}"])
    parts += [f"{key}={_compact(value)}" for key, value in status.items() if key not in _LEFT_OUT]
    return ", ".join(parts) or "no status"


def _brief(key: str, value: Any) -> Any:
    if key == "digest":
        return f"{value[:_DIGEST_CHARACTERS]}…"
    return value


def _compact(value: Any) -> str:
    text = json.dumps(value, ensure_ascii=False)
    if isinstance(value, (Mapping, str)):
        return text.replace('"', "")
    return text
