"""Makes a missing key or item a failed assertion, not an error of the suite."""

from collections.abc import Iterable, Mapping
from typing import Any


class StrictDict(dict[str, Any]):
    """An API object that raises AssertionError with the path of a missing field."""

    def __init__(self, found: Mapping[str, Any], name: str) -> None:
        super().__init__({key: _strict(value, f"{name}.{key}") for key, value in found.items()})
        self._name = name

    def __missing__(self, key: str) -> Any:
        raise AssertionError(
            f"{self._name} has no {key}; its fields are {', '.join(self) or 'none'}"
        )


def _strict(value: Any, name: str) -> Any:
    if isinstance(value, Mapping):
        return StrictDict(value, name)
    if isinstance(value, list):
        return [_strict(each, f"{name}[{number}]") for number, each in enumerate(value)]
    return value


def plain(value: Any) -> Any:
    """Return a copy of a value in which every `StrictDict` is an ordinary dict."""
    if isinstance(value, Mapping):
        return {key: plain(each) for key, each in value.items()}
    if isinstance(value, list):
        return [plain(each) for each in value]
    return value


def only[Item](items: Iterable[Item], what: str) -> Item:
    """Return the only item, and fail the test if there are none or several."""
    found = list(items)
    if len(found) != 1:
        raise AssertionError(f"expected one {what}, found {len(found)}")
    return found[0]
