"""Generates the benchmark's summary, its full tables and the README's chart from stored results.

`tools.measure` stores one for each measurement. In docs/benchmarks.md, a line
`<!-- figures: NAME -->` begins a generated block, and `<!-- end -->` ends it.
"""

import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from tests.performance.scale.process import Cost
from tools import chart

DOCS: Final = Path(__file__).resolve().parents[1] / "docs"
STORED: Final = DOCS / "performance.json"
SCALE: Final = "scale"
TABLES: Final = {
    "full size": tuple(
        f"full size, {case}" for case in ("4 shards", "14 shards", "one file", "no limit", "no SHA")
    ),
    "xet": ("xet, 4 shards", "xet, 14 shards", "xet, one file", "xet, slow disk"),
    "far": ("far shards", "far file", "far wide", "far disk", "trickle", "bucket"),
    "large nodes": tuple(f"large nodes, {part}" for part in ("hub", "chain", "one file", "GIL")),
    "fleets": ("fleet", "fleet shapes", "shared hub", "uneven", "network faults"),
    "large fleets": ("many nodes", "slow node", "cloud fleets", "lookups"),
    "loopback": (
        "one file of 2 GiB, http",
        "one file of 1 GiB, https",
        "30 shards of 64 MiB, http",
        "5000 files of 4 KiB, http",
        "memory",
        "memory by shape",
        "resume",
        "hash",
        "first read",
        "revision",
        "start",
    ),
    "pods": ("pods", "early pull", "hits"),
}
"""The benchmark's measurements that each table shows."""
NAMES: Final = (*(name for table in TABLES.values() for name in table), SCALE)
_HEADINGS: Final = {
    "full size": "Beside hf_xet",
    "xet": "Beside hf_xet, scaled",
    "far": "From a far hub",
    "large nodes": "On large nodes",
    "fleets": "In fleets",
    "large fleets": "In simulated fleets",
    "loopback": "On loopback",
    "pods": "Pods and cache hits",
}
_TITLES: Final = {
    "full size, 4 shards": "A few shards",
    "full size, 14 shards": "Many shards",
    "full size, one file": "One file",
    "full size, no limit": "No limit for a connection, and 5 ms",
    "full size, no SHA": "Our side without SHA extensions",
    "xet, 4 shards": "A few shards",
    "xet, 14 shards": "Many shards",
    "xet, one file": "One file",
    "xet, slow disk": "A slow disk",
    "far shards": "Several shards",
    "far file": "One file",
    "far wide": "Many slow connections",
    "far disk": "A disk that syncs slowly",
    "trickle": "Beside a very slow download",
    "bucket": "An S3 bucket",
    "large nodes, hub": "More streams from the source",
    "large nodes, chain": "More streams between peers",
    "large nodes, one file": "One file between peers",
    "large nodes, GIL": "Python's global interpreter lock",
    "fleet": "Nodes that start together",
    "fleet shapes": "Other models and fleets",
    "shared hub": "A source that limits its rate",
    "uneven": "Uneven nodes and zones",
    "network faults": "One broken link",
    "many nodes": "Hundreds of nodes",
    "slow node": "One slow node",
    "cloud fleets": "Fleets as in a cloud",
    "lookups": "Finding peers",
    "one file of 2 GiB, http": "One file over HTTP",
    "one file of 1 GiB, https": "One file over HTTPS",
    "30 shards of 64 MiB, http": "Many shards",
    "5000 files of 4 KiB, http": "Many small files",
    "memory": "Memory by the model's size",
    "memory by shape": "Memory by the number of files",
    "resume": "Resuming after a kill",
    "hash": "Hashing",
    "first read": "Delivery and a first read",
    "revision": "A second revision",
    "start": "The plugin's start",
    "pods": "Starting Pods",
    "early pull": "Pulling the image early",
    "hits": "Mounting cached models",
}
"""What each measurement is about. Its name follows in the table, for `make bench`."""
_INTRODUCTION: Final = """# Benchmark results

<!-- Made by `make docs` from docs/performance.json; an edit here is lost. -->

These are all [stored results](../performance.json), each with the limit that applied at its commit.
[Benchmarks](../benchmarks.md) has a summary, the scenarios and the method.
The ratio is ours divided by theirs, and if a row has one, the limit applies to it. It is the median
of the rounds' ratios, so it may differ from the quotient of the two columns."""
_BLOCK: Final = re.compile(r"(<!-- figures: ([a-z ]+) -->\n).*?(<!-- end -->)", re.DOTALL)
_ABSENT: Final = "no result is stored"

Json = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class _Highlight:
    """A row of the summary: its title, and the names that find its stored row."""

    title: str
    measurement: str
    row: str
    baseline: str = ""
    """A prefix of the name of the tool that we are compared with, such as `aria2c`."""

    def find(self, stored: Json) -> Json | None:
        """Return the stored row, or None if there is none."""
        for row in stored.get(self.measurement, {}).get("rows", ()):
            if row["row"] == self.row and row["peer"].startswith(self.baseline):
                return row
        return None


_SUMMARY: Final = (
    _Highlight("17 GB in 4 shards, scaled", "xet, 4 shards", "17 GB in 4 shards"),
    _Highlight("60 GB in 14 shards, scaled", "xet, 14 shards", "60 GB in 14 shards"),
    _Highlight(
        "17 GB onto a disk of 125 MiB/s, scaled", "xet, slow disk", "17 GB onto a disk of 125 MiB/s"
    ),
    _Highlight(
        "5,000 files of 4 KiB, on loopback",
        "5000 files of 4 KiB, http",
        "5000 files of 4 KiB, http",
        "aria2c",
    ),
    _Highlight(
        "512 MiB from an S3 bucket, at 400 Mbit/s",
        "bucket",
        "4 files of 128 MiB from MinIO",
        "s5cmd",
    ),
    _Highlight("256 MiB to one node, at 100 Mbit/s", "fleet", "one node", "huggingface_hub"),
    _Highlight(
        "The same to eight nodes, which share the hub's 100 Mbit/s",
        "fleet",
        "8 nodes at once",
        "huggingface_hub",
    ),
    _Highlight(
        "What the hub sends to those eight nodes",
        "fleet",
        "8 nodes at once: sent by the hub",
        "huggingface_hub",
    ),
    _Highlight(
        "What the hub sends for a revision that changes one small file",
        "revision",
        "a revision with one other small file, 2 GiB: sent by the hub",
    ),
    _Highlight("Mounting a cached model, median", "hits", "mount of a hit, p50"),
    _Highlight(
        "The plugin's peak memory for one file of 2 GiB",
        "one file of 2 GiB, http",
        "one file of 2 GiB, http: peak memory of the plugin",
    ),
)


def generated() -> dict[Path, str]:
    """Return the content of each file that is generated from the stored results."""
    stored = json.loads(STORED.read_text("utf-8"))
    page = DOCS / "benchmarks.md"
    return {
        page: fill(page.read_text("utf-8"), stored),
        DOCS / "reference/benchmarks.md": all_results(stored),
        DOCS / "pictures/headline.svg": chart.draw(stored),
    }


def fill(page: str, stored: Json) -> str:
    """Return the text of docs/benchmarks.md with its generated blocks made anew."""
    summarized = [highlight.measurement for highlight in _SUMMARY]
    blocks = {"run": _origin(stored, summarized), "summary": "\n".join(_summary(stored))}
    return _BLOCK.sub(lambda old: f"{old[1]}\n{blocks[old[2]]}\n\n{old[3]}", page)


def all_results(stored: Json) -> str:
    """Return the reference page that has every stored row."""
    parts = [_INTRODUCTION]
    for table, names in TABLES.items():
        rows = "\n".join(_table(names, stored)).strip()
        parts += [f"## {_HEADINGS[table]}", _origin(stored, names), rows]
    if SCALE in stored:
        rows = "\n".join(_scale(stored[SCALE]))
        parts += ["## One worker, thousands of nodes", _origin(stored, [SCALE]), rows]
    return "\n\n".join(filter(None, parts)) + "\n"


def missed(result: Json) -> list[str]:
    """Return the names of the rows of one measurement that have missed their limits."""
    limits = result.get("limits", ())
    names = [limit["name"] for limit in limits if limit["measured"] > limit["at_most"]]
    return names + [row["row"] for row in result.get("rows", ()) if not row["ok"]]


def _origin(stored: Json, names: Iterable[str]) -> str:
    """Return a sentence for each commit and machine from which the named measurements come."""
    groups: dict[str, list[str]] = {}
    for name in dict.fromkeys(names):
        if result := stored.get(name):
            origin = f"with version {result['version']} on {result['machine']}"
            groups.setdefault(origin, []).append(f"`{name}`")
    if len(groups) == 1:
        return f"Measured {next(iter(groups))}."
    return "\n".join(f"- {', '.join(of)}: measured {origin}." for origin, of in groups.items())


def _summary(stored: Json) -> Iterator[str]:
    yield "| what was measured | ours | compared with | theirs | rounds |"
    yield "| --- | --: | --- | --: | --: |"
    for highlight in _SUMMARY:
        row = highlight.find(stored)
        if row is None:
            yield _line(highlight.title, "not measured", "", "", "")
            continue
        ours = _quantity(row["ours"], row["unit"])
        theirs = _quantity(row["theirs"], row["unit"])
        baseline = chart.baseline_label(row["peer"])
        yield _line(highlight.title, ours, baseline, theirs, str(row["rounds"]))


def _table(names: Sequence[str], measurements: Json) -> Iterator[str]:
    """Yield a table of the named measurements, and then a note on those that were not made."""
    absent = {"rows": [], "notRun": [_ABSENT]}
    chosen = {name: measurements.get(name, absent) for name in names}
    if any(each["rows"] for each in chosen.values()):
        yield "| scenario | measured | ours | compared with | theirs | ratio | limit | rounds |"
        yield "| --- | --- | --: | --- | --: | --: | --: | --: |"
    omitted: dict[str, list[str]] = {}
    for name, measurement in chosen.items():
        first_cell = f"{_TITLES[name]} (`{name}`)"
        for row in measurement["rows"]:
            yield _line(first_cell, *_cells(name, row))
            first_cell = ""
        for reason in measurement["notRun"]:
            omitted.setdefault(reason, []).append(f"`{name}`")
    for reason, of in omitted.items():
        yield f"\nNot measured for {', '.join(of)}: {reason}."


def _cells(measurement: str, row: Json) -> tuple[str, ...]:
    name = row["row"].removeprefix(f"{measurement}: ")
    peer = row["peer"].replace("huggingface_hub.snapshot_download", "huggingface_hub without Xet")
    ours = _quantity(row["ours"], row["unit"])
    theirs = _quantity(row["theirs"], row["unit"])
    ratio = ""
    if theirs:
        ratio = f"{row['judged']:.2f}"
    limit = ""
    if row["atMost"] is not None:
        limit = f"{row['atMost']:g}"
    elif row["atLeast"] is not None:
        limit = f"at least {row['atLeast']:g}"
    return name, ours, peer, theirs, ratio, _marked(limit, met=row["ok"]), str(row["rounds"])


def _scale(report: Json) -> Iterator[str]:
    """Yield the tables of `make bench-scale`."""
    small, large = report["clusters"]
    yield f"| {large['nodes']:,} nodes ({small['nodes']:,}) | seconds | requests | CPU seconds |"
    yield "| --- | --: | --: | --: |"
    for phase in large["costs"]:
        many = Cost(**large["costs"][phase])
        few = Cost(**small["costs"][phase])
        yield _line(
            phase,
            f"{_number(many.seconds)} ({_number(few.seconds)})",
            f"{_number(many.total)} ({_number(few.total)})",
            f"{_number(many.cpu_seconds)} ({_number(few.cpu_seconds)})",
        )
    yield "\n| on the large cluster | ours | limit |"
    yield "| --- | --: | --: |"
    for limit in report["limits"]:
        most = _marked(f"{limit['at_most']:g}", met=limit["measured"] <= limit["at_most"])
        yield _line(limit["name"], _number(limit["measured"]), most)


def _marked(limit: str, *, met: bool) -> str:
    return limit if met else f"**{limit}, missed**"


def _quantity(value: float | None, unit: str) -> str:
    if value is None:
        return ""
    return f"{_number(value)} {unit}"


def _number(value: float) -> str:
    """Format a number with about three significant digits, or without decimals if it is whole."""
    if abs(value) >= 100 or value == int(value):
        return f"{value:,.0f}"
    if abs(value) >= 10:
        return f"{value:.1f}"
    return f"{value:.2f}"


def _line(*cells: str) -> str:
    return "| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |"
