"""How `gpustack-delivery worker` reads its own token from `--token-file`."""

import argparse
from pathlib import Path

import pytest

from gpustack_delivery.cli.processes import worker as command
from gpustack_delivery.redaction import Token
from gpustack_delivery.worker import process
from gpustack_delivery.worker.options import WorkerOptions


def options(*flags: str) -> WorkerOptions:
    """Parse flags into the worker's options."""
    parser = argparse.ArgumentParser()
    command.add_arguments(parser)
    required = ["--namespace", "ns", "--model-manager-service-account", "plugin"]
    return process._options(parser.parse_args([*required, *flags]))


def test_the_token_file_is_read_on_each_use(tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text("secret\n")
    own_token = options("--token-file", str(file)).own_token
    assert own_token() == Token("secret")
    file.unlink()
    assert own_token() is None


def test_the_default_token_file_is_optional(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A missing ServiceAccount token file, as outside a Pod, gives no token and no error."""
    for module in (command, process):
        monkeypatch.setattr(module, "TOKEN_FILE", tmp_path / "token")
    assert options().own_token() is None
