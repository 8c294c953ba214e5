"""Certificate rotation with several replicas causes no TLS error in a webhook call."""

import base64
import ssl
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

from conformance.embedded import Embedded, host_fault
from emulator.clock import ManualClock
from emulator.cluster import Cluster
from emulator.contracts import WriteOptions
from gpustack_delivery.worker.certificates import generate_identity
from spec_tests.waiting import eventually
from tests.unit.worker.replica import ACCOUNT, NAMESPACE, RELEASE, Replica, tls_secret_data

API = "worker.gpustack.ai/v1alpha1"
SECRET = f"{RELEASE}-webhook"
HOSTS = [f"{ACCOUNT}.{NAMESPACE}.svc", "localhost", "127.0.0.1"]
APART_SECONDS = 25.0
STEP_SECONDS = 15.0
STEPS = 12


class Service:
    """Worker replicas behind one webhook Service, with ways to rotate their certificate."""

    def __init__(self, cluster: Cluster, replicas: list[Replica]) -> None:
        self.cluster = cluster
        self.replicas = replicas

    def call_webhooks(self) -> None:
        """Make the API server call each replica's webhook."""
        for replica in self.replicas:
            replica.serve()
            metadata = {"name": "model", "namespace": "default"}
            spec = {"source": {"huggingFace": {"repository": "org/model"}}}
            artifact = {"apiVersion": API, "kind": "ModelArtifact", "metadata": metadata}
            self.cluster.client.create(
                artifact | {"spec": spec}, options=WriteOptions(dry_run=True)
            )

    def served(self) -> set[str]:
        """Return the certificates that the replicas serve."""
        ports = [int(each.worker.url.rpartition(":")[2]) for each in self.replicas]
        return {ssl.get_server_certificate(("127.0.0.1", port)) for port in ports}

    def stored(self) -> str:
        """Return the certificate in the Secret, "" while there is none."""
        found = self.cluster.client.list("v1", "Secret", namespace=NAMESPACE)
        held = [each["data"] for each in found if each["metadata"]["name"] == SECRET]
        if held:
            return base64.b64decode(held[0]["tls.crt"]).decode()
        return ""

    def delete(self) -> None:
        """Force a new certificate by deleting the Secret."""
        self.cluster.client.delete("v1", "Secret", SECRET, namespace=NAMESPACE)

    def replace(self) -> None:
        """Write another certificate into the Secret."""
        secret = self.cluster.client.get("v1", "Secret", SECRET, namespace=NAMESPACE)
        data = tls_secret_data(generate_identity(HOSTS))
        self.cluster.client.update(secret | {"data": data})

    def join(self) -> None:
        """Delete the certificate Secret and start a third replica, which must issue a new one."""
        self.delete()
        third = Replica(self.cluster, "three")
        self.replicas.append(third)
        third.__enter__()


@pytest.fixture
def service() -> Iterator[Service]:
    """Two replicas on a cluster with a manual clock."""
    clock = ManualClock()
    with Cluster(clock=clock, translate=host_fault) as cluster, ExitStack() as stack:
        Embedded(cluster, values={"publicApi": {"enabled": False}}).install()
        replicas = [Replica(cluster, name) for name in ("one", "two")]
        for replica in replicas:
            stack.enter_context(replica)
            clock.advance(APART_SECONDS)  # they refresh at different times
        eventually(lambda: any(each.worker.leading for each in replicas))
        service = Service(cluster, replicas)
        yield service
        for extra in replicas[2:]:
            extra.__exit__()


@pytest.mark.parametrize(
    "rotate", [Service.delete, Service.replace, Service.join], ids=["deleted", "replaced", "joined"]
)
def test_no_review_fails_while_the_certificate_is_replaced(
    service: Service, rotate: Callable[[Service], None]
) -> None:
    """Every replica responds throughout, and all end up with the new certificate."""
    before = service.stored()
    rotate(service)
    for _ in range(STEPS):
        service.call_webhooks()
        service.cluster.clock.advance(STEP_SECONDS)  # type: ignore[union-attr]  # it is manual
        service.cluster.settle()
    service.call_webhooks()
    assert service.served() == {service.stored()} != {before}
