"""No update is lost among conflicting writers, restarts and leader changes; `make walk` goes on."""

from __future__ import annotations

import pytest

from tests.writers.walk import Walk

STEPS = 25


@pytest.mark.parametrize("seed", [1, 2])
def test_no_update_is_lost(seed: int) -> None:
    """After every step the cluster converges to its desired state."""
    with Walk(seed) as walk:
        for _ in range(STEPS):
            walk.step()
