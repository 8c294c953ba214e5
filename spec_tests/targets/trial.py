"""Starts a manifest's programs and mounts one model before any test runs.

    python -m spec_tests.targets.trial MANIFEST

A problem that would fail every test, such as a closed port or a missing permission, is printed
once, with the exit status `TRIAL_FAILED`. It is a separate process because it enters namespaces.
"""

from __future__ import annotations

import sys
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final

from emulator.contracts import Access
from emulator.errors import ApiError
from spec_tests import contract
from spec_tests.scenario import World
from spec_tests.targets.gaps import Gaps
from spec_tests.targets.manifest import MODEL_MANAGER, WORKER, ProgramManifest, load
from spec_tests.targets.preflight import TRIAL_FAILED
from spec_tests.targets.processes import Processes
from spec_tests.worlds import WorldOptions

_MOUNT_TRIES: Final = 20


class Trial:
    """One start of a manifest's programs, with a record of their API requests."""

    def __init__(self, manifest: ProgramManifest) -> None:
        self._manifest = manifest
        self._requests: list[Access] = []
        self._api: Any = None

    def run(self) -> str:
        """Return the problem that would fail every test, or "" if there is none."""
        commands = self._manifest.commands
        options = WorldOptions(worker=WORKER in commands, plugins=MODEL_MANAGER in commands)
        gaps = Gaps()
        try:
            processes = Processes(self._manifest, real_seconds=10, watch=self._watch)
            processes.gaps = gaps
            with closing(processes) as target, target.world(options) as world:
                works = self._mounts(world) if options.plugins else self._resolves(world)
                refused = self._refused()
        except (AssertionError, ApiError) as error:
            causes = [f"the emulator could not serve {gap}" for gap in gaps]
            return "\n".join([*causes, str(error), *self._refused()])
        return "" if works else "\n".join(refused)

    def _watch(self, cluster: Any) -> None:
        self._api = cluster.api
        accounts = {
            contract.service_account_user(account) for account in self._manifest.accounts.values()
        }

        def note(access: Access) -> None:
            if access.caller.name in accounts and access.plural:
                self._requests.append(access)

        cluster.api.add_access_listener(note)

    def _refused(self) -> list[str]:
        """Return the API server's message for each forbidden request of the programs."""
        requests, found = list(self._requests), []
        for access in requests:
            try:
                self._api.authorize(access)
            except ApiError as error:
                found.append(f"a right is missing among `objects`: {error.message}")
        return list(dict.fromkeys(found))

    def _resolves(self, world: World) -> bool:
        """Return whether an artifact is resolved in the end."""
        with suppress(AssertionError):
            return bool(world.artifact())
        return False

    def _mounts(self, world: World) -> bool:
        """Return whether a model is mounted in the end, and its node has a status."""
        with suppress(AssertionError):  # an artifact that is never resolved is for tests to judge
            call = world.node.call(world.artifact())
            for _ in range(_MOUNT_TRIES):
                if world.node.publish(call).ok and world.node.store().get("status"):
                    return True
                world.advance(1)
        return False


if __name__ == "__main__":
    _message = Trial(load(Path(sys.argv[1]))).run()
    sys.stdout.write(_message)
    sys.exit(TRIAL_FAILED if _message else 0)
