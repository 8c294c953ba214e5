"""A path that cannot be looked up gives a clear error, and only if the command needs it."""

import errno
from unittest.mock import Mock

import pytest

from gpustack_delivery.__main__ import main
from gpustack_delivery.cli.doctor.finding import check
from gpustack_delivery.cli.doctor.node import _kubelet
from gpustack_delivery.errors import HostError
from gpustack_delivery.store.planning import effective_watermarks
from tests.unit.host.test_paths import fail


def test_manifest_names_a_file_that_it_may_not_stat(tmp_path, monkeypatch, capsys):
    """`manifest` fails with the file's name if stat is denied, as after `chmod -R 644`."""
    attributes = tmp_path / "sub/.gitattributes"
    attributes.parent.mkdir()
    attributes.touch()
    fail(monkeypatch, "stat", attributes, errno.EACCES)
    assert main(["manifest", str(tmp_path)]) == 1
    assert "'sub/.gitattributes' cannot be read: Permission denied" in capsys.readouterr().err


def test_doctor_advises_root_if_kubelets_folder_is_unreadable(tmp_path, monkeypatch):
    fail(monkeypatch, "stat", tmp_path / "pods", errno.EACCES)
    finding = check("kubelet directory", lambda: _kubelet(tmp_path))
    assert finding.message == f"{tmp_path} cannot be read: Permission denied"
    assert "as root" in finding.remedy


def test_no_watermarks_are_guessed_without_kubelets_directory(tmp_path, monkeypatch):
    fail(monkeypatch, "stat", tmp_path, errno.EACCES)
    with pytest.raises(HostError, match="kubelet's directory cannot be read: Permission denied"):
        effective_watermarks(Mock(), Mock(), tmp_path, tmp_path / "cache")
