"""Shows the progress of `wait` and `pull`: as live bars on a terminal, otherwise as plain lines."""

import sys
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from math import inf
from typing import Final, Protocol

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.spinner import Spinner
from rich.table import Table
from rich.text import Text

from gpustack_delivery.cli.wait.observing import Observation
from gpustack_delivery.decisions.node.reporting import format_size
from gpustack_delivery.decisions.readiness import Stage
from gpustack_delivery.ports import Clock
from gpustack_delivery.terminal import plain, say

_LINE_SECONDS: Final = 10.0
_SILENT_SECONDS: Final = 60.0
"""A log gets a line at least this often, since CI systems end a silent job."""
_SPEED_SECONDS: Final = 60.0


class Display(Protocol):
    """A progress display on standard output."""

    def show(self, seen: Sequence[Observation]) -> None:
        """Show the newest state of all objects."""


@contextmanager
def open_display(clock: Clock) -> Iterator[Display]:
    """Open a progress display: live bars if standard output is a terminal, or else plain lines."""
    console = Console(highlight=False)
    if not sys.stdout.isatty() or console.is_dumb_terminal:
        yield _Lines(clock)
        return
    with Live(console=console, refresh_per_second=8, redirect_stderr=False) as live:
        yield _Bars(clock, live)


class _Figures:
    """Formats each object's progress, speed and remaining time."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._samples: dict[str, deque[tuple[float, int]]] = {}

    def of(self, one: Observation) -> str | None:
        samples = self._samples.setdefault(one.name, deque())
        now = self._clock.monotonic()
        # The byte count is a mean over nodes, so it drops when another node starts. The speed is
        # then measured from scratch.
        if not one.total_bytes or (samples and one.done_bytes < samples[-1][1]):
            samples.clear()
        if not one.total_bytes:
            return None
        samples.append((now, one.done_bytes))
        while samples[0][0] < now - _SPEED_SECONDS:
            samples.popleft()
        percent = 100 * one.done_bytes // one.total_bytes
        text = f"{percent}% of {format_size(one.total_bytes)}"
        began, before = samples[0]
        if now <= began or one.done_bytes <= before:
            return text
        speed = (one.done_bytes - before) / (now - began)
        left = timedelta(seconds=round(max(one.total_bytes - one.done_bytes, 0) / speed))
        return f"{text}, {format_size(round(speed))}/s, {left} left"


class _Lines:
    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._figures = _Figures(clock)
        self._said: dict[str, tuple[str, float]] = {}

    def show(self, seen: Sequence[Observation]) -> None:
        now = self._clock.monotonic()
        for one in seen:
            figures = self._figures.of(one)
            text, at = self._said.get(one.name, ("", -inf))
            pause = _LINE_SECONDS if figures else _SILENT_SECONDS
            if text != one.text or (one.stage is Stage.WAITING and now - at >= pause):
                line = f"{one.name}: {one.text}"
                if figures:
                    line += f" ({figures})"
                say(plain(line))
                self._said[one.name] = one.text, now


class _Bars:
    def __init__(self, clock: Clock, live: Live) -> None:
        self._live = live
        self._figures = _Figures(clock)
        style = "line" if live.console.options.ascii_only else "dots"
        self._spinner = Spinner(style)

    def show(self, seen: Sequence[Observation]) -> None:
        ok = "✔"
        bad = "✘"
        if self._live.console.options.ascii_only:
            ok = "+"
            bad = "x"
        marks: dict[Stage, RenderableType] = {
            Stage.WAITING: self._spinner,
            Stage.READY: Text(ok, style="green"),
            Stage.FAILED: Text(bad, style="bold red"),
        }
        table = Table.grid(padding=(0, 1))
        table.add_column(width=1)
        table.add_column(style="bold", overflow="fold")
        table.add_column(overflow="fold")
        # Ready objects come last, so they are the ones that a short terminal cuts off.
        for one in sorted(seen, key=lambda one: one.stage is Stage.READY):
            lines: list[RenderableType] = [Text(plain(one.text))]
            figures = self._figures.of(one)
            if figures:
                bar = Table.grid(padding=(0, 1))
                bar.add_row(ProgressBar(one.total_bytes, one.done_bytes, width=20), figures)
                lines.append(bar)
            table.add_row(marks[one.stage], Text(plain(one.name)), Group(*lines))
        self._live.update(table, refresh=True)
