"""One replica of the worker on an emulated cluster, as its Deployment would run it."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Self

from emulator.cluster import Cluster
from gpustack_delivery.errors import ConfigurationError
from gpustack_delivery.kube.client import connect
from gpustack_delivery.redaction import Token
from gpustack_delivery.worker.certificates import ServingIdentity
from gpustack_delivery.worker.operator import Worker
from gpustack_delivery.worker.options import WorkerOptions
from tests.unit.fakes import secret_data

NAMESPACE = "gpustack-system"
RELEASE = "gpustack-delivery"
ACCOUNT = f"{RELEASE}-worker"
USER = f"system:serviceaccount:{NAMESPACE}:{ACCOUNT}"


def tls_secret_data(identity: ServingIdentity) -> dict[str, str]:
    """Return the `data` of the replicas' certificate Secret."""
    pair = identity.pair
    return secret_data(
        {"tls.crt": pair.certificate_pem, "tls.key": pair.key_pem, "ca.crt": identity.ca_pem}
    )


class Replica:
    """A context manager that runs a replica and routes the webhook Service to it."""

    def __init__(
        self,
        cluster: Cluster,
        name: str,
        environment: Mapping[str, str] | None = None,
        certificates: Path | None = None,
    ) -> None:
        self.kubeconfig = cluster.kubeconfig(USER)
        self._routes = cluster.webhooks.routes
        self._kube = connect(str(self.kubeconfig))
        options = WorkerOptions(
            namespace=NAMESPACE,
            model_manager_service_account=f"{RELEASE}-model-manager",
            host="127.0.0.1",
            webhook_port=0,
            webhook_service=ACCOUNT,
            webhook_configuration=RELEASE,
            replica=name,
            environment=environment or {},
            certificate_directory=certificates,
            own_token=self._token,
        )
        self.worker = Worker(options, cluster.clock, self._kube)

    def __enter__(self) -> Self:
        """Start the worker, and clean up if that fails."""
        try:
            self.worker.start()
        except ConfigurationError:
            self.__exit__()
            raise
        self.serve()
        return self

    def __exit__(self, *_: object) -> None:
        """Stop the worker gracefully."""
        self.worker.stop()
        self._kube.close()

    def serve(self) -> None:
        """Route the webhook Service to this replica."""
        port = int(self.worker.url.rpartition(":")[2])
        self._routes[NAMESPACE, ACCOUNT] = ("127.0.0.1", port)

    def _token(self) -> Token:
        (user,) = json.loads(self.kubeconfig.read_text("utf-8"))["users"]
        return Token(user["user"]["token"])
