"""Which cluster a command acts on."""

from argparse import Namespace
from pathlib import Path

from gpustack_delivery.cli.cluster_flags import kubeconfig_of
from gpustack_delivery.kube.client import SERVICE_ACCOUNT


def test_a_pods_own_kubeconfig_comes_before_its_service_account(tmp_path, monkeypatch):
    """A CI job in one cluster often has the kubeconfig of another, which kubectl would use."""
    monkeypatch.delenv("KUBECONFIG", raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    exists = Path.exists
    monkeypatch.setattr(Path, "exists", lambda path: path == SERVICE_ACCOUNT or exists(path))
    assert kubeconfig_of(Namespace(kubeconfig="")) == ""
    own = tmp_path / ".kube" / "config"
    own.parent.mkdir()
    own.touch()
    assert kubeconfig_of(Namespace(kubeconfig="")) == str(own)
