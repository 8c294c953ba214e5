"""One world before any test, so that what would fail in each of them is said once.

    python -m spec_tests.targets.trial MANIFEST

It starts every program of the manifest and has a model mounted. What no test could do without ends
it with status 2 and one message: a program that does not start, a port that does not open, a right
that the account lacks. How well the programs do their work is for the tests to say.

It runs in a process of its own, as a world needs namespaces. Called by `preflight.try_once`.
"""

from __future__ import annotations

import sys
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final

from emulator.contracts import Access
from emulator.errors import ApiError
from spec_tests import oracle
from spec_tests.scenario import World
from spec_tests.targets.manifest import MODEL_MANAGER, WORKER, ProgramManifest, load
from spec_tests.targets.preflight import CANNOT_BEGIN
from spec_tests.targets.processes import Processes
from spec_tests.worlds import WorldOptions

_MOUNT_TRIES: Final = 20


class Trial:
    """The programs of a manifest in their first world, and what the API server refused them."""

    def __init__(self, manifest: ProgramManifest) -> None:
        """Prepare to start them."""
        self._manifest = manifest
        self._asked: list[Access] = []
        self._api: Any = None

    def run(self) -> str:
        """Return what no test could do without and is not there, empty when all is there."""
        commands = self._manifest.commands
        shape = WorldOptions(worker=WORKER in commands, plugins=MODEL_MANAGER in commands)
        try:
            processes = Processes(self._manifest, real_seconds=10, watch=self._watch)
            with closing(processes) as target, target.world(shape) as world:
                works = not shape.plugins or self._mounts(world)
                refused = self._refused()
        except (AssertionError, ApiError) as error:
            return "\n".join([str(error), *self._refused()])
        return "" if works else "\n".join(refused)

    def _watch(self, cluster: Any) -> None:
        self._api = cluster.api
        accounts = {
            oracle.service_account_user(account) for account in self._manifest.accounts.values()
        }

        def note(access: Access) -> None:
            if access.caller.name in accounts and access.plural:
                self._asked.append(access)

        cluster.api.tell_access(note)

    def _refused(self) -> list[str]:
        """Return in the API server's words which requests of the programs it refuses."""
        asked, found = list(self._asked), []
        for access in asked:
            try:
                self._api.authorize(access)
            except ApiError as error:
                found.append(f"a right is missing among `objects`: {error.message}")
        return list(dict.fromkeys(found))

    def _mounts(self, world: World) -> bool:
        """Say whether a model is mounted in the end, and its node has a status."""
        with suppress(AssertionError):  # an artifact that is never resolved is for tests to judge
            call = world.node.call(world.artifact())
            for _ in range(_MOUNT_TRIES):
                if world.node.publish(call).ok and world.node.store().get("status"):
                    return True
                world.advance(1)
        return False


if __name__ == "__main__":
    _said = Trial(load(Path(sys.argv[1]))).run()
    sys.stdout.write(_said)
    sys.exit(CANNOT_BEGIN if _said else 0)
