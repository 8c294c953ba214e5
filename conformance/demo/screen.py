"""The demo's terminal output."""

import textwrap
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, Protocol

from rich.cells import cell_len, set_cell_size
from rich.console import Console
from rich.progress import BarColumn, DownloadColumn, Progress, ProgressColumn, Task, TextColumn
from rich.text import Text


class ProgressBar(Protocol):
    """A running progress bar."""

    def __call__(self, done_bytes: int, total_bytes: int) -> None:
        """Show how far a download is."""


class Screen:
    """Prints headings, checks, progress bars and tables."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._headings = 0

    def heading(self, title: str) -> None:
        """Print a numbered heading."""
        self._headings += 1
        self._console.print()
        self._console.print(Text(f"{self._headings}. {title}", style="bold"))

    def say(self, text: str) -> None:
        """Print one line of text without interpreting markup."""
        self._console.print(Text(f"   {text}".rstrip()), soft_wrap=True)

    def paragraph(self, text: str) -> None:
        """Print a long text, broken between words."""
        for line in textwrap.wrap(text, max(self._console.width - 4, 20), break_on_hyphens=False):
            self.say(line)

    def warn(self, text: str) -> None:
        """Print one line that must not be overlooked."""
        self._console.print(Text(text, style="yellow"), soft_wrap=True)

    @contextmanager
    def waiting(self, text: str) -> Iterator[None]:
        """On a terminal, show what is being waited for while the block runs."""
        with self._console.status(Text(text)):
            yield

    def check(self, text: str, *, ok: bool) -> None:
        """Print a check and whether it passed."""
        if ok:
            mark = ("✔", "green")
        else:
            mark = ("✘", "bold red")
        self._console.print(Text.assemble("   ", mark, " ", text), soft_wrap=True)

    @contextmanager
    def progress_bar(self, label: str, *, transient: bool = False) -> Iterator[ProgressBar]:
        """Show a progress bar while the block runs; a transient one only on a terminal."""
        columns = (
            TextColumn("   {task.description}"),
            BarColumn(bar_width=30),
            DownloadColumn(binary_units=True),
            _AverageSpeed(),
        )
        hidden = transient and not self._console.is_terminal
        progress = Progress(*columns, console=self._console, transient=transient)
        with ExitStack() as stack:
            if not hidden:
                stack.enter_context(progress)
            task = progress.add_task(label, total=None)

            def show(done_bytes: int, total_bytes: int) -> None:
                progress.update(task, completed=done_bytes, total=total_bytes or None)

            yield show

    def table(self, table: Mapping[str, Any]) -> None:
        """Draw a `meta.k8s.io/v1` Table as kubectl would: columns of priority 0, no frame."""
        columns = table["columnDefinitions"]
        shown = [index for index, column in enumerate(columns) if not column["priority"]]
        titles = [columns[index]["name"].upper() for index in shown]
        rows = []
        for row in table["rows"]:
            rows.append([_cell(row["cells"][index]) for index in shown])
        self.rows(titles, rows)

    def rows(self, titles: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
        """Draw a plain table without truncating cells, like kubectl."""
        lines = [titles, *rows] if titles else rows
        widths = [max(map(cell_len, column)) for column in zip(*lines, strict=True)]
        for line in lines:
            cells = (set_cell_size(*cell) for cell in zip(line, widths, strict=True))
            # Trailing blanks get in the way when lines are pasted.
            self.say("   ".join(cells).rstrip())


class _AverageSpeed(ProgressColumn):
    """A progress column that shows the average speed since the bar appeared."""

    def render(self, task: Task) -> Text:
        seconds = task.finished_time or task.elapsed
        if not seconds or not task.completed:
            return Text("")
        return Text(f"{task.completed / seconds / (1 << 20):.1f} MiB/s")


def format_size(size_bytes: int) -> str:
    """Return a size in the largest binary unit that it fills."""
    for unit, shift in (("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)):
        if size_bytes >> shift:
            return f"{size_bytes / (1 << shift):.1f} {unit}"
    return f"{size_bytes} B"


def _cell(value: object) -> str:
    if value is None or value == "":
        return "<none>"
    return str(value)
