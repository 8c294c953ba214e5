"""Fixtures of the artifact tests."""

import pytest

from spec_tests.scenario import World, Worlds


@pytest.fixture
def world(worlds: Worlds) -> World:
    """Give a world with a worker and no nodes."""
    return worlds(nodes=(), worker=True)
