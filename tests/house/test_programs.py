"""How the processes target runs programs: the served clock and idle detection."""

from __future__ import annotations

import os
import subprocess
import sys
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest

from emulator.client import Client
from emulator.clock import ManualClock
from emulator.clock_service import ClockService
from emulator.errors import ApiError
from spec_tests.stand_in import StandIn
from spec_tests.targets import Unsupported
from spec_tests.targets.kubernetes_api import KubernetesClient
from spec_tests.targets.programs import Program
from spec_tests.targets.real_time import RealTime
from spec_tests.waiting import eventually
from tests.house.tree import ROOT

SPIN = (
    "import pathlib, sys\nwhile not pathlib.Path(sys.argv[1]).exists(): pass\nopen(sys.argv[2])\n"
)


def clocked(*argv: str) -> tuple[int, str]:
    """Run `conformance/clocked.py` to its end and return its status and the last line it wrote."""
    command = [sys.executable, str(ROOT / "conformance" / "clocked.py"), *argv]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)  # noqa: S603 - ours
    return done.returncode, done.stderr.splitlines()[-1]


def test_without_a_clock_our_programs_do_not_start(tmp_path: Path) -> None:
    """The socket is named, and nothing falls back to the machine's clock."""
    status, message = clocked(str(tmp_path / "none"), "model-manager")
    assert status == 2
    assert str(tmp_path / "none") in message


def test_a_program_that_cannot_start_leaves_the_clock(tmp_path: Path) -> None:
    """A flag that cannot be used is named as always, and the clock goes on without the program."""
    clock = ManualClock()
    service = ClockService(clock, tmp_path / "clock").start()
    try:
        status, message = clocked(str(tmp_path / "clock"), "model-manager", "--log-level", "loud")
        assert (status, "--log-level" in message) == (2, True)
        clock.advance(1)
        assert clock.monotonic() == 1
        eventually(lambda: not clock.followers, "the program is no guest of the clock any more")
    finally:
        service.stop()


def test_busy_and_idle_programs_are_distinguished(tmp_path: Path) -> None:
    """A spinning program is active, and a blocked one is not."""
    ready, read = tmp_path / "ready", tmp_path / "read"
    os.mkfifo(read)
    program = Program(
        "spin", [sys.executable, "-c", SPIN, str(ready), str(read)], tmp_path / "log", {}
    )
    try:
        eventually(program.was_active, "it works")
        ready.touch()
        eventually(lambda: not program.was_active(), "it waits")
        program.check()
    finally:
        program.kill()


def test_a_long_wait_on_real_time_is_unsupported() -> None:
    """A step longer than --real-seconds is not slept."""
    with pytest.raises(Unsupported, match=r"longer at once than --real-seconds, 10"):
        RealTime(10).advance(3600)


@pytest.mark.parametrize("client", [Client, KubernetesClient])
def test_reconfiguring_a_node_survives_a_conflict(client: type[Client]) -> None:
    """A plugin may write its status between the suite's read and its update."""
    api = Mock()
    api.modify = partial(client.modify, api)
    api.get.side_effect = [{"spec": {}}, {"spec": {}, "status": {}}]
    api.update.side_effect = [
        ApiError({"reason": "Conflict", "code": 409, "message": "modified"}),
        {"spec": {}},
    ]
    StandIn(api, "", ManualClock().now).reconfigure("node-a", lambda spec: spec.update(pinned=[]))
    api.update.assert_called_with({"spec": {"pinned": []}, "status": {}}, subresource="")
