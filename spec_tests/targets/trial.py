"""Starts a manifest's programs and mounts one model before any test runs.

    python -m spec_tests.targets.trial MANIFEST

A problem that would fail every test, such as a closed port or a missing permission, is printed
once, with the exit status `TRIAL_FAILED`. With the status 0, each printed line is a warning.
It is a separate process because it enters namespaces.
"""

import sys
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from emulator.errors import ApiError
from spec_tests.scenario import World
from spec_tests.targets.manifest import MODEL_MANAGER, WORKER, ImplementationManifest, load
from spec_tests.targets.preflight import TRIAL_FAILED
from spec_tests.targets.processes import Processes
from spec_tests.worlds import WorldOptions

_MOUNT_TRIES: Final = 20


def run(manifest: ImplementationManifest) -> tuple[bool, list[str]]:
    """Start the programs, and try to mount a model or, without a plugin, to resolve one.

    Return whether tests can begin, and the errors or warnings to print, with likely causes first.
    """
    try:
        target = Processes(manifest, real_seconds=10)
    except PermissionError as error:
        return False, [f"the suite needs the capabilities SYS_ADMIN and NET_ADMIN: {error}"]
    except AssertionError as error:
        return False, [str(error)]
    commands = manifest.commands
    options = WorldOptions(worker=WORKER in commands, plugins=MODEL_MANAGER in commands)
    try:
        with closing(target), target.world(options) as world:
            if options.plugins:
                works = _mounts(world)
            else:
                works = _resolves(world)
    except (AssertionError, ApiError) as error:
        return False, [*_causes(target), str(error)]
    if not works and target.refusals.requests:
        if options.plugins:
            goal = "no model was mounted and reported"
        else:
            goal = "no artifact resolved"
        return False, [*_causes(target), f"then {goal}"]
    warnings = _causes(target)
    if options.plugins and target.networks.obstacle:
        warnings.append(target.networks.obstacle)
    return True, warnings


def _causes(target: Processes) -> list[str]:
    gaps = [f"the emulator could not serve {gap}" for gap in target.gaps]
    return [*gaps, *target.refusals.requests, *target.refusals.kinds]


def _resolves(world: World) -> bool:
    """Return whether an artifact is resolved in the end."""
    with suppress(AssertionError):
        return bool(world.artifact())
    return False


def _mounts(world: World) -> bool:
    """Return whether a model is mounted in the end, and its node has a status."""
    with suppress(AssertionError):  # an artifact that is never resolved is for tests to judge
        call = world.node.call(world.artifact())
        for _ in range(_MOUNT_TRIES):
            if world.node.publish(call).ok and world.node.store().get("status"):
                return True
            world.advance(1)
    return False


if __name__ == "__main__":
    _can_begin, _lines = run(load(Path(sys.argv[1])))
    sys.stdout.write("\n".join(_lines))
    if not _can_begin:
        sys.exit(TRIAL_FAILED)
