"""Fixtures that the emulator's tests share."""

from collections.abc import Iterator

import pytest

from emulator.client import Client
from emulator.clock import ManualClock
from emulator.cluster import Cluster
from tests.emulator.kubelet_env import KubeletEnv, kubelet_env
from tests.emulator.servers import running
from tests.examples import make_examples_repeatable

make_examples_repeatable()


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
def cluster(clock: ManualClock) -> Iterator[Cluster]:
    """A cluster without nodes, on the manual clock."""
    with Cluster(clock=clock) as started:
        yield started


@pytest.fixture
def client() -> Iterator[Client]:
    """The admin's client of an API server without access control."""
    with running() as opened:
        yield opened


@pytest.fixture
def env() -> Iterator[KubeletEnv]:
    """A node with a registered plugin, its CSIDriver, and an empty call log."""
    with kubelet_env() as built:
        built.add_driver()
        built.plugin.forget()
        yield built
