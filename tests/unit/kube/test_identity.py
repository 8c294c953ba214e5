"""The Kubernetes client's in-cluster configuration."""

from pathlib import Path

import pytest

from gpustack_delivery.api_types.resources import CONFIG_MAPS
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
