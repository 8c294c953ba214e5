"""Gives a worker the time that the contract allows it for applying a Setting.

Most Settings show in the nodes' specs, where a test waits for them. The others show only in what
the worker makes of a new object, so the test's next object is created when that time has passed.
"""

import base64
import math
from typing import Any, Final

from emulator.contracts import Json
from spec_tests import contract
from spec_tests.scenario import World
from spec_tests.targets.manifest import ImplementationManifest

_OF_THE_WORKER: Final = frozenset(
    {
        contract.HUB_ENDPOINT_SETTING,
        "model-artifact-delivery-mode",
        "model-artifact-modelscope-endpoint",
        "model-artifact-revalidate-interval",
    }
)
"""The Settings that the worker itself uses for artifacts and their consumers."""


class SlowSettings:
    """Delays a test's next object until the worker has had time to apply a changed Setting."""

    def __init__(
        self, manifest: ImplementationManifest, backend: Any, changed_at: float = -math.inf
    ) -> None:
        """Set up the tracking of Setting changes for one test's world.

        Args:
            changed_at: when the worker's Settings last changed, if it is older than this world.
        """
        self._manifest = manifest
        self._backend = backend
        self._changed_at = changed_at
        self.has_changed = False

    def follow(self, world: World) -> None:
        """Hook into a world, to see the Settings that it stores and the objects that it creates."""
        world.api.before_create = self.before_create
        world.before_setting = self.before_change

    def before_change(self, name: str, value: str | None) -> None:
        """Note that a Setting is about to be stored."""
        if name in _OF_THE_WORKER and value != self._current(name):
            self._changed_at = self._backend.clock.monotonic()
            self.has_changed = True

    def before_create(self, body: Json) -> None:
        """Wait until the worker has had time to apply the last changed Setting.

        Only objects of the contract's API group wait.
        """
        if not str(body.get("apiVersion")).startswith(contract.GROUP):
            return
        left = self._changed_at + self._manifest.settings_seconds - self._backend.clock.monotonic()
        if left <= 0:
            return
        if math.isinf(self._backend.max_advance_seconds):
            self._backend.advance(left)
        else:
            for _ in range(math.ceil(left)):  # `--real-seconds` does not limit such short steps.
                self._backend.advance(1)

    def _current(self, name: str) -> str | None:
        """Return a Setting's stored value, or else that of its GPUSTACK_ environment variable."""
        secrets = self._backend.cluster.client.list(
            "v1",
            "Secret",
            namespace=contract.OPERATOR_NAMESPACE,
            fields=f"metadata.name={contract.SETTINGS_SECRET}",
        )
        for secret in secrets:
            stored = (secret.get("data") or {}).get(name)
            if stored:
                return base64.b64decode(stored).decode()
        return self._manifest.environment.get("GPUSTACK_" + name.upper().replace("-", "_"))
