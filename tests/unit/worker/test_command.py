"""`gpustack-delivery worker`: where its own token comes from."""

from __future__ import annotations

import argparse
from pathlib import Path

import pytest

from gpustack_delivery.redaction import Token
from gpustack_delivery.worker import command, process
from gpustack_delivery.worker.options import WorkerOptions


def options(*flags: str) -> WorkerOptions:
    """Return what the worker is started with."""
    parser = argparse.ArgumentParser()
    command.add_arguments(parser)
    required = ["--namespace", "ns", "--model-manager-service-account", "plugin"]
    return process._options(parser.parse_args([*required, *flags]))


def test_own_token(tmp_path: Path) -> None:
    """It is read from its file when it is needed, and may go meanwhile."""
    file = tmp_path / "token"
    file.write_text("secret\n")
    own_token = options("--token-file", str(file)).own_token
    assert own_token() == Token("secret")
    file.unlink()
    assert own_token() is None


def test_a_token_is_not_needed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Outside a Pod there is none in the usual place, and most API servers never ask for it."""
    for module in (command, process):
        monkeypatch.setattr(module, "TOKEN_FILE", tmp_path / "token")
    assert options().own_token() is None
