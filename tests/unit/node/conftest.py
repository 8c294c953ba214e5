"""The fixture of a node with a plugin."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.unit.node.stage import Stage


@pytest.fixture
def node() -> Iterator[Stage]:
    """Yield a configured node whose plugin is not started yet."""
    harness = Stage()
    harness.configure()
    yield harness
    harness.close()
