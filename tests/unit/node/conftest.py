"""The fixture of a node with a plugin."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from gpustack_delivery.node import report_trigger
from tests.unit.node.harness import NodeHarness


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Iterator[NodeHarness]:
    """Yield a configured node whose plugin is not started yet."""
    # The clock stands still, so a burst that is used up would end all reports.
    monkeypatch.setattr(report_trigger, "BURST", 200)
    harness = NodeHarness()
    harness.configure()
    yield harness
    harness.close()
