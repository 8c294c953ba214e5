"""node-store#the-resource: the worker writes the object too, so a status write can conflict."""

from __future__ import annotations

import pytest

from emulator.faults import Conflict
from spec_tests.scenario import World


@pytest.mark.rule("NS-RES-04")
def test_a_status_is_written_again_after_a_conflict(world: World) -> None:
    """observedGeneration follows the spec although the first write of it is answered with 409."""
    faults = world.backend.cluster.faults
    world.until(world.node.observed, "the first spec is applied", within_seconds=30)
    # A patch without a resourceVersion never conflicts, so only an update is refused.
    faults.add(Conflict(), verb="update", resource="nodemodelstores/status", times=1)
    world.reconfigure(lambda spec: spec["watermarks"].update(highPercent=75))
    world.until(world.node.observed, "the changed spec is applied", within_seconds=30)
