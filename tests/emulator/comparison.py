"""Compares the emulator's responses with those recorded from a real API server.

Uids, resourceVersions and times may differ. A recorded uid or resourceVersion is paired with the
emulator's when it first appears, and that pairing must then hold in both directions. So a write
that should keep its resourceVersion or uid is still checked.
"""

import base64
import json
import re
import uuid
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

_UID = re.compile(r"<uid-\d+>")
_GENERATED = re.compile(r"^(gen-|kube-api-access-)([a-z0-9]{5})$")
_AGE = re.compile(r"^\d+[smhdy](\d+[smh])?$")
_ADDRESS = re.compile(r"^\d+\.\d+\.\d+\.\d+$")
_SHAPES = {
    "<timestamp>": re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ"),
    "<timestamp-micro>": re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}Z"),
    "<pem>": re.compile(r"-----BEGIN [A-Z ]+-----"),
}
_ANY_UID = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}")
_NUMBERS = re.compile(
    r"(current: |record \(|resource version: \d+ \()\d+"  # versions that sentences mention
)
_MIXED = re.compile(r"\[(.*)\]$", re.DOTALL)


class Bindings:
    """Maps the uids and resourceVersions of a recording to those of the emulator."""

    def __init__(self, now: float) -> None:
        self._uids: dict[str, str] = {}
        self._versions: dict[str, str] = {}
        moment = datetime.fromtimestamp(now, UTC)
        self._times = {
            "<timestamp>": moment.strftime("%Y-%m-%dT%H:%M:%SZ"),
            "<timestamp-micro>": moment.strftime("%Y-%m-%dT%H:%M:%S.%fZ"),
        }

    # requests

    def sent(self, value: Any, key: str = "") -> Any:
        """Return recorded request data with the emulator's uids, resourceVersions and times."""
        if isinstance(value, dict):
            return {name: self.sent(item, name) for name, item in value.items()}
        if isinstance(value, list):
            return [self.sent(item) for item in value]
        if key == "resourceVersion" and isinstance(value, str):
            return self._versions.get(value, value)
        return self.sent_text(value) if isinstance(value, str) else value

    def sent_text(self, text: str) -> str:
        """Replace the uid and time placeholders in a recorded text with the emulator's values."""
        for placeholder, moment in self._times.items():
            text = text.replace(placeholder, moment)
        return _UID.sub(lambda found: self._uids.setdefault(found[0], str(uuid.uuid4())), text)

    def parameter(self, name: str, value: str) -> str:
        """Translate a recorded `resourceVersion` or `continue` parameter for the emulator."""
        if name == "resourceVersion":
            return self._versions.get(value, value)
        if name == "continue" and (token := read_token(value)) is not None:
            token["rv"] = int(self._versions.get(str(token["rv"]), token["rv"]))
            raw = json.dumps(token, separators=(",", ":")).encode()
            return base64.urlsafe_b64encode(raw).decode().rstrip("=")
        return value

    # responses

    def uid(self, recorded: str, ours: str) -> bool:
        """Return whether two uids correspond, pairing them if both are new."""
        return _ANY_UID.fullmatch(ours) is not None and self._bound(self._uids, recorded, ours)

    def version(self, recorded: str, ours: str) -> bool:
        """Return whether two resourceVersions correspond, pairing them if both are new."""
        if recorded in ("", "0"):
            return recorded == ours
        return self._bound(self._versions, recorded, ours)

    def _bound(self, table: dict[str, str], recorded: str, ours: str) -> bool:
        if recorded in table:
            return table[recorded] == ours
        if ours in table.values():
            return False
        table[recorded] = ours
        return True

    def same(self, recorded: str, ours: str, key: str) -> bool:
        """Return whether two texts are the same, but for uids, versions, times and addresses."""
        if key == "resourceVersion":
            return self.version(recorded, ours)
        if _UID.fullmatch(recorded):
            return self.uid(recorded, ours)
        if recorded in _SHAPES:
            return _SHAPES[recorded].match(ours) is not None
        if recorded.endswith("m...") and ours.startswith(recorded.removesuffix("...")):
            return True  # the recording shortened it
        return bool(self.plain(recorded) == self.plain(ours))

    def unbound(self, text: str) -> str:
        """Replace the emulator's uids in a text with the recording's placeholders."""
        for placeholder, ours in self._uids.items():
            text = text.replace(ours, placeholder)
        return text

    def plain(self, text: str) -> Any:
        """Normalize the parts of a text that differ between servers."""
        text = _GENERATED.sub(r"\1xxxxx", self.unbound(text))
        text = _NUMBERS.sub(r"\1N", text)
        for placeholder, pattern in _SHAPES.items():
            text = pattern.sub(placeholder, text)
        text = _ADDRESS.sub("<address>", _AGE.sub("<age>", text))
        found = _MIXED.search(text)
        # The order of several errors is that of a Go map, so it is random.
        return (text[: found.start()], sorted(found[1].split(", "))) if found else text


def read_token(token: str) -> dict[str, Any] | None:
    """Decode a continue token. Return None if the text is not such a token."""
    try:
        found = json.loads(base64.urlsafe_b64decode(token + "=" * (-len(token) % 4)))
    except ValueError:
        return None
    return found if isinstance(found, dict) else None


def differences(recorded: Any, ours: Any, bindings: Bindings) -> list[str]:
    """Return one line for each place where two responses differ."""
    return list(_Comparison(bindings).lines(recorded, ours, ""))


class _Comparison:
    """Recursively compares a recorded JSON value with the emulator's."""

    def __init__(self, bindings: Bindings) -> None:
        self._bindings = bindings

    def lines(self, recorded: Any, ours: Any, path: str) -> Iterator[str]:
        """Yield a line for each difference at or below a path."""
        if isinstance(recorded, dict) and isinstance(ours, dict):
            yield from self._objects(recorded, ours, path)
        elif isinstance(recorded, list) and isinstance(ours, list):
            yield from self._lists(recorded, ours, path)
        elif not self._same(recorded, ours, path.rpartition(".")[2]):
            yield f"{path}: recorded {_short(recorded)}, got {_short(ours)}"

    def _lists(self, recorded: list[Any], ours: list[Any], path: str) -> Iterator[str]:
        if path.rpartition(".")[2] in ("causes", "managedFields"):
            # Their order is that of a Go map, so it is random.
            recorded = sorted(recorded, key=self._order)
            ours = sorted(ours, key=self._order)
        if len(recorded) != len(ours):
            counts = f"recorded {len(recorded)}, got {len(ours)}"
            yield f"{path}: {counts}: {_short(recorded)} and {_short(ours)}"
        for index, (left, right) in enumerate(zip(recorded, ours, strict=False)):
            yield from self.lines(left, right, f"{path}[{index}]")

    def _order(self, value: Any) -> str:
        return str(self._bindings.plain(json.dumps(value, sort_keys=True)))

    def _objects(self, recorded: Any, ours: Any, path: str) -> Iterator[str]:
        ours = {self._bindings.unbound(name): item for name, item in ours.items()}
        for name in sorted({*recorded, *ours}):
            where = f"{path}.{name}"
            if name not in ours:
                yield f"{where}: recorded {_short(recorded[name])}, got nothing"
            elif name not in recorded:
                yield f"{where}: recorded nothing, got {_short(ours[name])}"
            else:
                yield from self.lines(recorded[name], ours[name], where)

    def _same(self, recorded: Any, ours: Any, key: str) -> bool:
        if isinstance(recorded, float) and isinstance(ours, float):
            return ours <= recorded  # how long something took
        if not isinstance(recorded, str):
            return type(recorded) is type(ours) and bool(recorded == ours)
        if not isinstance(ours, str):
            return False
        if key == "continue":
            return self._same_token(recorded, ours)
        return self._bindings.same(recorded, ours, key)

    def _same_token(self, recorded: str, ours: str) -> bool:
        left = read_token(recorded)
        right = read_token(ours)
        if left is None or right is None:
            return recorded == ours
        versions = (str(left.pop("rv")), str(right.pop("rv")))
        if versions[0] == "-1":
            return versions[1] == "-1" and left == right
        return self._bindings.version(*versions) and left == right


def _short(value: Any) -> str:
    text = json.dumps(value, ensure_ascii=False)
    return text if len(text) < 400 else f"{text[:400]}..."
