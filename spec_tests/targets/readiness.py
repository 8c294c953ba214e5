"""Waits until a worker's controllers run. Its port may open long before its caches are ready."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from emulator.errors import ApiError
from spec_tests import contract
from spec_tests.waiting import WaitTimeout, eventually

_NAME: Final = "is-the-worker-ready"
_NAMESPACE: Final = "default"
_PROMPT_SECONDS: Final = 0.5
"""How long to wait for a worker in real time before advancing the simulated clock."""


class Readiness:
    """Waits until the controllers of a newly started worker run.

    A worker is ready when it has admitted an artifact and written to it. The artifact names a
    claim, so that no hub is asked about it. A worker that never does so is left for the tests to
    judge, and is waited for only once.
    """

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._was_ever_ready = False
        self._has_waited = False

    def wait(self, client: Any, pass_a_second: Callable[[], None]) -> None:
        """Wait for a worker that has just begun to listen."""
        if self._has_waited and not self._was_ever_ready:
            return
        self._has_waited = True
        probe = _Probe(client)
        if self._until(probe.was_written, pass_a_second):
            self._was_ever_ready = True
        if probe.delete():
            self._until(probe.is_gone, pass_a_second)

    def _until(self, holds: Callable[[], bool], pass_a_second: Callable[[], None]) -> bool:
        with suppress(WaitTimeout):
            return eventually(holds, timeout_seconds=_PROMPT_SECONDS, interval_seconds=0.01)
        for _ in range(round(self._seconds)):
            pass_a_second()
            if holds():
                return True
        return False


class _Probe:
    """A temporary artifact that shows whether a worker's controllers run."""

    def __init__(self, client: Any) -> None:
        self._client = client
        self._first_version = ""

    def was_written(self) -> bool:
        """Try to create the probe artifact; once it exists, return whether it has changed."""
        if not self._first_version:
            artifact = {
                "apiVersion": contract.API,
                "kind": "ModelArtifact",
                "metadata": {"name": _NAME, "namespace": _NAMESPACE},
                "spec": {"source": {"persistentVolumeClaim": {"claimName": "absent"}}},
            }
            with suppress(ApiError):
                self._first_version = self._client.create(artifact)["metadata"]["resourceVersion"]
            return False
        return self._version() != self._first_version

    def delete(self) -> bool:
        """Delete the artifact; return False if it was never admitted, or may not be deleted."""
        try:
            self._client.delete(contract.API, "ModelArtifact", _NAME, namespace=_NAMESPACE)
        except ApiError:
            return False
        return True

    def is_gone(self) -> bool:
        return not self._version()

    def _version(self) -> str:
        try:
            found = self._client.get(contract.API, "ModelArtifact", _NAME, namespace=_NAMESPACE)
        except ApiError:
            return ""
        return str(found["metadata"]["resourceVersion"])
