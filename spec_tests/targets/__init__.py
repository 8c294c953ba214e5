"""The targets that the suite runs against, and the protocols of an in-process implementation.

A test asks for a condition, such as a full disk or a killed plugin, and each target creates it in
its own way. docs/specification.md describes the targets.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, Protocol

KINDS: Final = ("in-process", "processes", "cluster")
"""The names that `--target` accepts."""


class Unsupported(Exception):
    """A target cannot set a test up, or the implementation lacks what the test needs.

    It ends the test with the outcome `unsupported`, and its text is the reason in the report.
    """


class Inapplicable(Unsupported):
    """The test is about an optional part, or about something that no program lets the suite see.

    Unlike any other test that was left out, it does not keep a level from being met.
    """

    PREFIX: Final = "does not apply: "

    def __init__(self, reason: str) -> None:
        super().__init__(self.PREFIX + reason)


class EmulatorOnly(Unsupported):
    """No run on a real cluster can create the condition, whatever its options and its duration."""

    SUFFIX: Final = ", which only the emulator allows"

    def __init__(self, reason: str) -> None:
        super().__init__(reason + self.SUFFIX)


WITHOUT_A_STEP: Final = "the test ran without "
"""How the reason begins when a test ran to its end on a cluster or in real time, without one step.

Its rules pass in part. Their level can still be met, because no run there could show more.
"""


class Missing(Unsupported):
    """The implementation lacks a program or a feature that the test needs, which `what` names.

    The skipped test counts only against the conformance levels that require it.
    """

    def __init__(self, what: str, reason: str) -> None:
        super().__init__(reason)
        self.what = what


class ProgramExited(AssertionError):
    """A program under test exited or did not start; the message includes the end of its log."""

    def __init__(self, message: str, log: str = "") -> None:
        super().__init__(message)
        self.log = log or message
        """All that the program wrote."""


class RunningPlugin(Protocol):
    """A plugin that serves one node."""

    @property
    def metrics_url(self) -> str:
        """Return the base URL of its HTTPS port, without a path."""

    def stop(self) -> None:
        """Stop it gracefully, as SIGTERM does, and wait for it."""


class Installation(Protocol):
    """An implementation on one cluster."""

    peer_token_seconds: int
    """How long the peer tokens that it writes are valid."""

    def install(self) -> None:
        """Apply its objects: CRDs, CSIDriver, accounts, rights and, with a worker, webhooks."""

    def start_worker(self) -> None:
        """Start the worker and return when its webhooks respond."""

    def stop_worker(self) -> None:
        """Stop the worker gracefully and wait for it."""

    def start_plugin(self, node: Any) -> RunningPlugin:
        """Start the plugin of an emulated node and its registration with kubelet."""

    def project_peer_token(self, node: str) -> Path:
        """Write a new peer token for a node's plugin, and return its file."""

    def close(self) -> None:
        """Stop everything that still runs."""


class Implementation(Protocol):
    """An implementation that can run as threads on an emulated cluster."""

    name: str
    version: str
    features: tuple[str, ...]
    worker_account: str
    """The worker's ServiceAccount in the operator namespace."""
    plugin_account: str
    """The plugin's ServiceAccount in the operator namespace."""

    def translate(self, error: OSError) -> Exception:
        """Convert an OSError of an emulated disk or mount to this implementation's exception."""

    def on(self, cluster: Any, values: Mapping[str, Any]) -> Installation:
        """Return its `Installation` for an emulated cluster; `values` are the chart's."""
