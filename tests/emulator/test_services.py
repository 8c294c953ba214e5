"""Where a Service's port leads."""

from functools import partial

import pytest

from emulator.client import Client
from emulator.services import Routes, ServiceError, resolve


def test_a_port_leads_to_the_endpoints_port_of_the_same_name(client: Client) -> None:
    common = {"apiVersion": "v1", "metadata": {"name": "web", "namespace": "default"}}
    ports = [{"name": "metrics", "port": 80}, {"name": "https", "port": 443}]
    client.create(common | {"kind": "Service", "spec": {"ports": ports}})
    targets = [{"name": "metrics", "port": 8080}, {"name": "https", "port": 8443}]
    subset = {"addresses": [{"ip": "192.0.2.1"}], "ports": targets}
    client.create(common | {"kind": "Endpoints", "subsets": [subset]})
    resolve_port = partial(resolve, client.api.store, Routes(), "default", "web")
    assert resolve_port(443) == ("192.0.2.1", 8443)
    with pytest.raises(ServiceError, match="no service port 444"):
        resolve_port(444)
