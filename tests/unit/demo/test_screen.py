"""The demo's progress bar."""

from io import StringIO

from rich.console import Console

from conformance.demo.screen import Screen


def test_a_bar_ends_with_the_average_speed() -> None:
    """A finished progress bar shows the speed of the whole download, in MiB/s for sizes in MiB."""
    now, output = [100.0], StringIO()
    screen = Screen(Console(file=output, width=100, get_time=lambda: now[0]))
    with screen.progress_bar("node-a") as progress_bar:
        for seconds, mebibytes in ((0, 0), (1, 60), (4, 64)):
            now[0] = 100.0 + seconds
            progress_bar(mebibytes << 20, 64 << 20)
        now[0] = 200.0
    assert output.getvalue().rstrip().endswith("64.0/64.0 MiB 16.0 MiB/s")
