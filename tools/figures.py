"""Generates the tables of docs/benchmarks.md and the README's chart from one stored run.

`tools.measure` makes that run. In the page, a line `<!-- figures: NAME -->` begins a generated
block, and `<!-- end -->` ends it.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from tests.performance.scale.process import Cost
from tools import chart

DOCS: Final = Path(__file__).resolve().parents[1] / "docs"
STORED: Final = DOCS / "performance.json"
TABLES: Final = {
    "far": ("far shards", "far file", "far wide", "far streams", "far disk", "trickle", "bucket"),
    "large nodes": tuple(f"large nodes, {part}" for part in ("hub", "line", "one file", "GIL")),
    "fleets": ("fleet", "shared hub", "uneven", "network faults"),
    "large fleets": ("many nodes", "slow node", "cloud fleets", "lookups"),
    "loopback": (
        *("one file of 2 GiB, http", "one file of 1 GiB, https", "30 shards of 64 MiB, http"),
        *("5000 files of 4 KiB, http", "memory", "memory by shape", "resume", "hash"),
        *("first read", "revision", "start"),
    ),
    "pods": ("pods", "early pull", "hits"),
}
"""The benchmark's measurements that each table shows."""
_BLOCK: Final = re.compile(r"(<!-- figures: ([a-z ]+) -->\n).*?(<!-- end -->)", re.DOTALL)
_ABSENT: Final = "it is not part of the stored run"

Json = Mapping[str, Any]


def generated() -> dict[Path, str]:
    """Return the page and the chart, as the stored run makes them."""
    stored = json.loads(STORED.read_text("utf-8"))
    page = DOCS / "benchmarks.md"
    return {
        page: fill(page.read_text("utf-8"), stored),
        DOCS / "pictures/headline.svg": chart.draw(stored),
    }


def fill(page: str, stored: Json) -> str:
    """Return a page with its blocks made anew."""
    blocks = {name: _table(names, stored["measurements"]) for name, names in TABLES.items()}
    version = stored["version"].partition("+")[0]  # the stored output has the commit
    blocks["run"] = [f"They were measured with version {version} on {stored['machine']}."]
    blocks["scale"] = _scale(stored["scale"])
    texts = {name: "\n".join(lines).strip() for name, lines in blocks.items()}
    return _BLOCK.sub(lambda old: f"{old[1]}\n{texts[old[2]]}\n\n{old[3]}", page)


def _table(names: Sequence[str], measurements: Json) -> Iterator[str]:
    """Yield a table of some measurements, and then what is missing from it."""
    absent = {"rows": [], "notRun": [_ABSENT]}
    chosen = {name: measurements.get(name, absent) for name in names}
    if any(each["rows"] for each in chosen.values()):
        yield "| `--only` | row | ours | theirs | ratio | limit | rounds |"
        yield "| --- | --- | --: | --: | --: | --: | --: |"
    omitted: dict[str, list[str]] = {}
    for name, measurement in chosen.items():
        for number, row in enumerate(measurement["rows"]):
            yield _line("" if number else f"`{name}`", *_cells(name, row))
        for reason in measurement["notRun"]:
            omitted.setdefault(reason, []).append(f"`{name}`")
    for reason, of in omitted.items():
        yield f"\nNot measured for {', '.join(of)}: {reason}."


def _cells(measurement: str, row: Json) -> tuple[str, ...]:
    unit = row["unit"]
    compared = row["theirs"] is not None
    name = " / ".join(filter(None, (row["row"].removeprefix(f"{measurement}: "), row["peer"])))
    ours = f"{_number(row['ours'])} {unit}"
    theirs = ""
    ratio = ""
    limit = ""
    if compared:
        theirs = f"{_number(row['theirs'])} {unit}"
        ratio = f"{row['judged']:.2f}"
    if row["atMost"] is not None:
        limit = f"{row['atMost']:g}"
    elif row["atLeast"] is not None:
        limit = f"at least {row['atLeast']:g}"
    return name, ours, theirs, ratio, _marked(limit, met=row["ok"]), str(row["rounds"])


def _scale(report: Json | None) -> Iterator[str]:
    """Yield the tables of `make bench-scale`."""
    if report is None:
        yield f"Not measured: {_ABSENT}."
        return
    small, large = report["clusters"]
    yield f"| {large['nodes']:,} nodes ({small['nodes']:,}) | seconds | requests | CPU seconds |"
    yield "| --- | --: | --: | --: |"
    for phase in large["costs"]:
        costs = (Cost(**cluster["costs"][phase]) for cluster in (large, small))
        columns = zip(*((c.seconds, c.total, c.cpu_seconds) for c in costs), strict=True)
        yield _line(phase, *(f"{_number(many)} ({_number(few)})" for many, few in columns))
    yield "\n| on the large cluster | ours | limit |"
    yield "| --- | --: | --: |"
    for limit in report["limits"]:
        most = _marked(f"{limit['at_most']:g}", met=limit["measured"] <= limit["at_most"])
        yield _line(limit["name"], _number(limit["measured"]), most)


def _marked(limit: str, *, met: bool) -> str:
    return limit if met else f"**{limit}, missed**"


def _number(value: float) -> str:
    """Return about three significant digits, and whole numbers as they are."""
    places = 0 if abs(value) >= 100 or value == int(value) else 1 if abs(value) >= 10 else 2
    return f"{value:,.{places}f}"


def _line(*cells: str) -> str:
    return "| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |"
