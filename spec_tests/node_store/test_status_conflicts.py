"""node-store#the-resource: the worker writes the object too, so a status write can conflict."""

import pytest

from emulator.faults import Conflict, Refuse
from spec_tests.scenario import World


@pytest.mark.rule("NS-RES-04")
def test_a_status_is_written_again_after_a_conflict(world: World) -> None:
    """The spec changes twice, and the API server refuses the status write once with 409 and once
    with 500. The plugin writes again, so that observedGeneration follows the spec.
    """
    faults = world.backend.cluster.faults
    world.until(world.node.observed, "the first spec is applied", within_seconds=30)
    # A patch without a resourceVersion never conflicts, so only an update is refused.
    faults.add(Conflict(), verb="update", resource="nodemodelstores/status", times=1)
    world.reconfigure(lambda spec: spec["watermarks"].update(highPercent=75))
    world.until(world.node.observed, "observedGeneration follows after a 409", within_seconds=30)
    faults.add(Refuse(500), verb="write", resource="nodemodelstores/status", times=1)
    world.reconfigure(lambda spec: spec["watermarks"].update(highPercent=76))
    world.until(world.node.observed, "observedGeneration follows after a 500", within_seconds=301)
