"""No update is lost to conflicts, restarts or leader changes; `make walk` runs this longer."""

import pytest

from tests.writers.__main__ import main
from tests.writers.mutants import MUTANTS
from tests.writers.walk import Walk

STEPS = 25


@pytest.mark.parametrize("seed", [1, 2])
def test_no_update_is_lost(seed: int) -> None:
    """After each random action or failure, the cluster converges to its desired state."""
    with Walk(seed) as walk:
        for _ in range(STEPS):
            walk.step()


@pytest.mark.parametrize("hours", ["x", "0", "1001", "nan"])
def test_invalid_hours_are_rejected(hours: str, capsys: pytest.CaptureFixture[str]) -> None:
    """The `--hours` flag of `make walk` accepts only numbers in its range."""
    with pytest.raises(SystemExit):
        main([f"--hours={hours}"])
    assert "--hours" in capsys.readouterr().err


def test_every_mutant_can_be_applied(monkeypatch: pytest.MonkeyPatch) -> None:
    """The deliberate bugs that `make walk` injects still find the code that they patch."""
    for apply in MUTANTS.values():
        apply(monkeypatch)
