"""The worker's certificate on the webhook and public API ports."""

import ssl

import pytest

from emulator import Cluster
from gpustack_delivery.httpd.certificates import hosts_of
from gpustack_delivery.worker.certificates import generate_identity
from spec_tests.observe import UserClient
from spec_tests.waiting import eventually
from tests.unit.installed.installation import NAMESPACE, PUBLIC, Installation, installed
from tests.unit.worker.replica import tls_secret_data

SECRET = "gpustack-delivery-webhook"
SERVICES = ("gpustack-delivery-worker", "gpustack-delivery-public-api")


def create_old_secret(cluster: Cluster) -> None:
    """Create the worker's TLS Secret with a certificate that lacks the public API's host name."""
    made = generate_identity([f"{SERVICES[0]}.{NAMESPACE}.svc", "old.example.io"])
    data = tls_secret_data(made)
    metadata = {"name": SECRET, "namespace": NAMESPACE}
    cluster.client.create(
        {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data}
    )


def served_certificates(installation: Installation) -> list[str]:
    """Return the certificates of the webhooks' port and the public API's, as PEM."""
    routes = installation.cluster.webhooks.routes
    return [ssl.get_server_certificate(routes[NAMESPACE, service]) for service in SERVICES]


def both_ports_work(installation: Installation) -> bool:
    """Return whether the public API and the webhook both answer, by posting an invalid artifact."""
    installation.clock.advance(1)
    source = {"huggingFace": {"repository": "a b", "revision": "main"}}
    body = {"apiVersion": PUBLIC, "kind": "ModelArtifact", "metadata": {"name": "x"}}
    path = f"/apis/{PUBLIC}/namespaces/team-a/modelartifacts"
    admin = UserClient(installation.cluster.kubeconfig(), "", {})
    return admin.request("POST", path, {**body, "spec": {"source": source}})[0] == 422


@pytest.mark.parametrize("port", [0, 9444])
def test_an_old_certificate_is_reissued_and_a_new_one_reloaded(port: int) -> None:
    """Both ports serve the Secret's certificate and stay trusted, without a restart."""
    with installed({"publicApi": {"port": port}}, before_start=create_old_secret) as installation:
        eventually(lambda: both_ports_work(installation), "the API server reaches both ports")
        first = served_certificates(installation)
        assert first[0] == first[1]
        names = hosts_of(first[0])
        assert {f"{service}.{NAMESPACE}.svc" for service in SERVICES} < names
        assert "old.example.io" in names

        installation.cluster.client.delete("v1", "Secret", SECRET, namespace=NAMESPACE)

        def replaced() -> bool:
            installation.clock.advance(30)
            now = served_certificates(installation)
            return now[0] == now[1] != first[0]

        eventually(replaced, "both ports show the new certificate")
        eventually(lambda: both_ports_work(installation), "the API server reaches both ports again")
