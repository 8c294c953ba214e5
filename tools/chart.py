"""Draws the README's bar chart from the stored output of the benchmark."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from html import escape
from typing import Any, Final

# By measurement: the row that is drawn, the panel's title, and its method.
PANELS: Final = {
    "far shards": (
        "8 x 192 MiB",
        "A sharded model from a far hub",
        "8 × 192 MiB, 100 ms away, 8 connections of 30 MiB/s",
    ),
    "one file of 1 GiB, https": (
        "one file of 1 GiB, https",
        "One file from a near hub",
        "1 GiB over https on loopback",
    ),
    "fleet": (
        "8 nodes at once",
        "Eight nodes want one model at once",
        "256 MiB; nodes and hub have links of 100 Mbit/s",
    ),
}
MIN_ROUNDS: Final = 3
"""A panel is drawn only if each of its bars was measured this often."""
_OURS: Final = "gpustack-delivery"
# The label of each baseline, by the beginning of its name.
_OTHERS: Final = {
    "aria2c": "aria2c with checksums",
    "huggingface_hub": "huggingface_hub, unverified",
    "curl |": "curl, tee and openssl",
    "curl": "curl, unverified",
    "s5cmd": "s5cmd, unverified",
    "the first": "ours, for the first revision",
    "one node": "ours, on a single node",
}
# The chart is as narrow as a phone, with each label on its bar, so that its text is never shrunk.
_WIDTH: Final = 400
_MARGIN: Final = 12
_LONGEST_BAR: Final = 320


def draw(stored: Mapping[str, Any]) -> str:
    """Return the chart as SVG. Each panel has a scale of its own, from zero."""
    shapes = []
    descriptions = []
    top = 28
    for name, (_, title, method) in PANELS.items():
        if rounds(stored, name) < MIN_ROUNDS:
            continue
        bars = sorted(_bars(drawn_rows(stored, name)), key=lambda bar: bar[1])
        descriptions.append(
            f"{title}: " + ", ".join(f"{label} {value:.1f} s" for label, value in bars)
        )
        shapes += [
            f'<text x="{_MARGIN}" y="{top}" font-size="16" font-weight="600">{title}</text>',
            _note(method, top + 19),
        ]
        top += 28
        for label, value in bars:
            shapes += _bar(label, value, longest=bars[-1][1], top=top)
            top += 26
        top += 28
    cores = stored["machine"].partition(" of ")[0]
    shapes += [
        _note("Shorter is better.", top - 6),
        _note(f"Version {stored['version'].partition('+')[0]}, {cores}, emulated hub.", top + 10),
    ]
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {_WIDTH} {top + 24}" '
        f'width="{_WIDTH}" font-family="system-ui, sans-serif" font-size="14" fill="#1f2328">',
        f"<desc>{escape('. '.join(descriptions))}.</desc>",
        '<rect width="100%" height="100%" rx="8" fill="#fff"/>',
    )
    return "\n".join((*head, *shapes, "</svg>\n"))


def drawn_rows(stored: Mapping[str, Any], measurement: str) -> list[Mapping[str, Any]]:
    """Return the rows of a measurement that its panel of the chart shows."""
    name = PANELS[measurement][0]
    rows = stored["measurements"][measurement]["rows"]
    return [row for row in rows if row["row"].partition(", first byte")[0] == name]


def rounds(stored: Mapping[str, Any], measurement: str) -> int:
    """Return the fewest rounds that any bar of a measurement's panel has."""
    return min((row["rounds"] for row in drawn_rows(stored, measurement)), default=0)


def _bar(label: str, seconds: float, *, longest: float, top: int) -> list[str]:
    length = round(_LONGEST_BAR * seconds / longest)
    colour = "#e1e5ea"
    weight = 400
    if label == _OURS:
        colour = "#aab6f5"
        weight = 600
    text = f'y="{top + 16}" font-weight="{weight}"'
    return [
        f'<rect x="{_MARGIN}" y="{top}" width="{length}" height="22" fill="{colour}"/>',
        f'<text x="{_MARGIN + 6}" {text}>{escape(label)}</text>',
        f'<text x="{_WIDTH - _MARGIN}" {text} text-anchor="end">{seconds:.1f} s</text>',
    ]


def _note(text: str, baseline: int) -> str:
    return f'<text x="{_MARGIN}" y="{baseline}" fill="#59636e" font-size="12">{text}</text>'


def _bars(rows: Sequence[Mapping[str, Any]]) -> Iterator[tuple[str, float]]:
    yield _OURS, rows[0]["ours"]
    for row in rows:
        yield baseline_label(row["peer"]), row["theirs"]


def baseline_label(baseline: str) -> str:
    """Return a readable name for the tool or limit with which a benchmark compares us."""
    for start, label in _OTHERS.items():
        if baseline.startswith(start):
            return label
    return baseline
