"""The fixture of a node with a plugin."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.unit.node.harness import NodeHarness


@pytest.fixture
def node() -> Iterator[NodeHarness]:
    """Yield a configured node whose plugin is not started yet."""
    harness = NodeHarness()
    harness.configure()
    yield harness
    harness.close()
