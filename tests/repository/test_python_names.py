"""docs/python.md lists the public Python names, each with all of its arguments."""

import functools
import inspect
import pkgutil
import re
from collections.abc import Iterator
from typing import Any, Final

import pytest

from conformance.embedded import Embedded
from emulator import Cluster
from emulator.clock import ManualClock
from emulator.clock_service import ClockService, RemoteClock
from tests.repository.tree import ROOT

_ROW: Final = re.compile(r"^\| `([\w.]+)` \| (`.*) \|$", re.MULTILINE)
LISTED: Final = {
    f"{owner}.{written.partition('(')[0]}": f"{owner}.{written}"
    for owner, cell in _ROW.findall((ROOT / "docs" / "python.md").read_text(encoding="utf-8"))
    for written in re.findall(r"`([^`]+)`", cell)
}
"""Maps each name in docs/python.md to its listed form, such as `node.disk.fill(percent, path)`."""


@pytest.fixture(scope="module")
def objects() -> Iterator[dict[str, Any]]:
    """Yield an object, or just its class, for each variable name that docs/python.md uses."""
    with Cluster() as cluster:
        hub = cluster.add_hub()
        yield {
            "cluster": cluster,
            "node": cluster.add_node("node-a"),
            "hub": hub,
            "relay": cluster.add_relay("link", ("127.0.0.1", int(hub.url.rpartition(":")[2]))),
            "clock": ManualClock,
            "service": ClockService,
            "remote": RemoteClock,
            "embedded": Embedded,
        }


def today(name: str, objects: dict[str, Any]) -> str:
    """Return a dotted name with its current parameters, as docs/python.md should list it."""
    first, *rest = name.split(".")
    found = (
        functools.reduce(getattr, rest, objects[first])
        if first in objects
        else pkgutil.resolve_name(name)
    )
    if not callable(found):
        return name
    words: list[str] = []
    for one in inspect.signature(found).parameters.values():
        if one.kind is one.KEYWORD_ONLY and not any(word[0] == "*" for word in words):
            words.append("*")
        if one.name != "self":
            words.append(str(one.replace(annotation=one.empty, default=one.empty)))
    return f"{name}({', '.join(words)})"


def test_listed_names_match_their_signatures(objects: dict[str, Any]) -> None:
    """Each name in docs/python.md exists, with exactly the parameters that are listed there.

    Add a new parameter to that page. A removed one also needs its replacement in the changelog.
    """
    assert LISTED
    assert {name: today(name, objects) for name in LISTED} == LISTED


def test_what_the_manual_calls_is_listed() -> None:
    """Each emulator call that the manual shows is listed as public in docs/python.md."""
    shown = {
        name
        for page in (ROOT / "docs").glob("*.md")
        for name in re.findall(
            r"(?<![\w.])((?:cluster|node|hub|relay)\.[\w.]+)\(", page.read_text(encoding="utf-8")
        )
    }
    assert {name.replace("cluster.clock.", "clock.") for name in shown} <= LISTED.keys()
