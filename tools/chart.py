"""Draws the README's bar chart from the stored output of the benchmark."""

from collections.abc import Mapping
from dataclasses import dataclass
from html import escape
from typing import Any, Final


@dataclass(frozen=True, slots=True)
class Panel:
    """A comparison in the chart: the stored row that it draws, its title and its method."""

    measurement: str
    row: str
    title: str
    method: str


_FAR_HUB: Final = "Scaled; each connection gets 64 MiB/s after 100 ms"
# Links and disks set these times. A row that depends on the CPU does not belong here.
PANELS: Final = (
    Panel("xet, 14 shards", "60 GB in 14 shards", "60 GB in 14 shards", _FAR_HUB),
    Panel("xet, 4 shards", "17 GB in 4 shards", "17 GB in 4 shards", _FAR_HUB),
    Panel(
        "xet, slow disk",
        "17 GB onto a disk of 125 MiB/s",
        "The same onto a boot disk of 125 MiB/s",
        "We wait for the disk; hf_xet leaves its files in memory",
    ),
    Panel(
        "fleet",
        "8 nodes at once",
        "Eight nodes want one model at once",
        "256 MiB; nodes and hub have links of 100 Mbit/s",
    ),
)
_OURS: Final = "gpustack-delivery"
# The label of each baseline, by the beginning of its name.
_OTHERS: Final = {
    "aria2c": "aria2c with checksums",
    "hf_xet": "hf_xet, unverified",
    "huggingface_hub": "huggingface_hub without Xet, unverified",
    "s5cmd": "s5cmd, unverified",
    "the first": "ours, for the first revision",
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
    for panel in PANELS:
        if panel.measurement not in stored:
            continue
        bars = sorted(_bars(stored, panel), key=lambda bar: bar[1])
        descriptions.append(
            f"{panel.title}: " + ", ".join(f"{label} {value:.1f} s" for label, value in bars)
        )
        shapes += [
            f'<text x="{_MARGIN}" y="{top}" font-size="16" font-weight="600">{panel.title}</text>',
            _note(panel.method, top + 19),
        ]
        top += 28
        for label, value in bars:
            shapes += _bar(label, value, longest=bars[-1][1], top=top)
            top += 26
        top += 28
    shapes.append(_note("Shorter is better. Default values, emulated hub.", top - 6))
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {_WIDTH} {top + 8}" '
        f'width="{_WIDTH}" font-family="system-ui, sans-serif" font-size="14" fill="#1f2328">',
        f"<desc>{escape('. '.join(descriptions))}.</desc>",
        '<rect width="100%" height="100%" rx="8" fill="#fff"/>',
    )
    return "\n".join((*head, *shapes, "</svg>\n"))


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


def _bars(stored: Mapping[str, Any], panel: Panel) -> list[tuple[str, float]]:
    """Return our seconds and the other tool's, from the first stored row with the panel's name."""
    row = next(row for row in stored[panel.measurement]["rows"] if row["row"] == panel.row)
    return [(_OURS, row["ours"]), (baseline_label(row["peer"]), row["theirs"])]


def baseline_label(baseline: str) -> str:
    """Return a readable name for the tool or limit with which a benchmark compares us."""
    for start, label in _OTHERS.items():
        if baseline.startswith(start):
            return label
    return baseline
