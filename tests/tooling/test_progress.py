"""Long steps of the Makefile's targets show what they do, and short ones stay silent."""

import io
import sys
from pathlib import Path

from tests.progress import Steps, run

# Ends only when it finds its own line in the log.
UNTIL_SHOWN = """
import sys
print("first", "\\x1b[1mlayer 2 of 9", "  a detail", sep="\\n", flush=True)
while "layer 2 of 9" not in open(sys.argv[1]).read():
    pass
"""


def test_a_long_program_shows_its_last_line_while_it_runs(tmp_path: Path) -> None:
    """Control characters are stripped from that line, and the caller still gets the full output."""
    steps = Steps(quiet_seconds=0, pause_seconds=0.01)
    log = tmp_path / "log"
    with log.open("w") as steps.stream:
        command = [sys.executable, "-c", UNTIL_SHOWN, str(log)]
        done = run("building", command, timeout_seconds=60, steps=steps)
    assert log.read_text().endswith(" building: [1mlayer 2 of 9\n")
    assert done.returncode == 0
    assert done.stdout == "first\n\x1b[1mlayer 2 of 9\n  a detail\n"


def test_a_short_step_is_silent() -> None:
    steps = Steps(quiet_seconds=60)
    steps.stream = log = io.StringIO()
    assert run("cat", ["cat"], stdin="given", steps=steps).stdout == "given"
    assert not log.getvalue()
