"""The Kubernetes client's in-cluster configuration."""

import subprocess
import sys
from pathlib import Path

import pytest

from gpustack_delivery.api_types.resources import CONFIG_MAPS
from gpustack_delivery.errors import ConfigurationError, UnreachableError
from gpustack_delivery.httpd.certificates import Authority
from gpustack_delivery.kube.identity import ServiceAccount
from tests.unit.fakes import refusing_address
from tests.unit.kube.test_client import OBJECT, Api


def test_in_cluster_requests_bypass_the_proxy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Requests to the API server ignore HTTPS_PROXY, which is meant for the model hubs."""
    monkeypatch.delenv("NO_PROXY", raising=False)
    monkeypatch.delenv("no_proxy", raising=False)
    api = Api()
    with api.server, refusing_address() as proxy:
        monkeypatch.setenv("HTTPS_PROXY", f"http://{proxy}")
        kube = api.service_account(tmp_path, "token")
        assert kube.get(CONFIG_MAPS, "a", "ns") == OBJECT
        kube.close()


def test_a_server_that_the_pods_authority_did_not_certify_is_refused(tmp_path: Path) -> None:
    api = Api()
    with api.server:
        kube = api.service_account(tmp_path, "token")
        (tmp_path / "ca.crt").write_text(Authority("other").certificate_pem)
        with pytest.raises(UnreachableError):
            kube.get(CONFIG_MAPS, "a", "ns")
        kube.close()
    assert not api.requests


@pytest.fixture
def account(tmp_path: Path) -> Path:
    (tmp_path / "token").write_text("token")
    (tmp_path / "ca.crt").write_text(Authority("cluster").certificate_pem)
    return tmp_path


ADDRESS = {"KUBERNETES_SERVICE_HOST": "::1", "KUBERNETES_SERVICE_PORT": "443"}


def test_an_ipv6_address_gets_brackets(account: Path) -> None:
    assert ServiceAccount(account, ADDRESS).server == "https://[::1]:443"


@pytest.mark.parametrize("name", ["token", "ca.crt"])
def test_an_empty_file_of_the_account_is_named(account: Path, name: str) -> None:
    (account / name).write_text("")
    with pytest.raises(ConfigurationError) as caught:
        ServiceAccount(account, ADDRESS)
    assert caught.value.detail.endswith(f": {account / name}")


def test_the_plugin_in_a_pod_imports_neither_kubernetes_nor_rich(account: Path) -> None:
    """They would cost memory on every node."""
    program = f"""
import sys, pathlib, gpustack_delivery.node.process
from gpustack_delivery.kube.client import connect
connect(account=pathlib.Path({str(account)!r}), environment={ADDRESS!r})
print(sorted({{"kubernetes", "rich", "urllib3"}} & sys.modules.keys()))
"""
    output = subprocess.check_output([sys.executable, "-c", program], text=True)  # noqa: S603
    assert output == "['urllib3']\n"
