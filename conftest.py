"""Loads the specification's plugin for every test, and hands it our implementation.

The suite never imports the implementation that it judges, and gets it here.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Mapping
from importlib.metadata import version
from typing import Any

import pytest

pytest_plugins = ["pytester", "spec_tests.plugin"]


def pytest_configure(config: pytest.Config) -> None:
    """Excuse the one unclosed socket that no caller can close.

    These versions drop a TLS socket that was reset before it was wrapped, and so has no peer:
    https://github.com/python/cpython/issues/113280.
    """
    python = sys.version_info[:3]
    if python < (3, 11, 8) or (3, 12) <= python < (3, 12, 2):
        without_peer = r"unclosed <\S*(SSL|Tls)Socket (?!.*raddr)"
        config.addinivalue_line("filterwarnings", f"ignore:{without_peer}:ResourceWarning")


class Ours:
    """The implementation of this repository, as `spec_tests.targets.Implementation` wants it."""

    name = "gpustack-delivery"
    version = version("gpustack-delivery")
    features = (
        "clock",
        "consumers",
        "expected-digest",
        "modelscope",
        "peer-sync",
        "progress",
        "public-api",
    )

    def __init__(self) -> None:
        """Import it; tests of the emulator and of the house never get here and never wait."""
        self._embedded = importlib.import_module("conformance.embedded")
        self.worker_account: str = self._embedded.WORKER_ACCOUNT
        self.plugin_account: str = self._embedded.PLUGIN_ACCOUNT

    def translate(self, error: OSError) -> Exception:
        """Return what our ports raise for an OSError."""
        fault: Exception = self._embedded.host_fault(error)
        return fault

    def on(self, cluster: Any, values: Mapping[str, Any]) -> Any:
        """Prepare ourselves for one cluster."""
        return self._embedded.Embedded(cluster, values=values)


@pytest.fixture(scope="session")
def implementation() -> Ours:
    """Give the implementation under test."""
    return Ours()
