"""The worker's options and their validation."""

import os
import secrets
import socket
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from gpustack_delivery.api_types.resources import DRIVER_NAME
from gpustack_delivery.decisions.addresses import (
    listening_problem,
    require_object_name,
)
from gpustack_delivery.decisions.pods.rendering import NO_ADDITIONS, PodAdditions
from gpustack_delivery.decisions.settings import check_seeds
from gpustack_delivery.errors import ConfigurationError
from gpustack_delivery.httpd import wildcard_address
from gpustack_delivery.kube.client import SERVICE_ACCOUNT
from gpustack_delivery.kube.leader import LEASE_SECONDS
from gpustack_delivery.redaction import Token
from gpustack_delivery.worker.pod_flags import KEY

MIN_LEASE_SECONDS: Final = 5
CERTIFICATE_SECONDS: Final = 60.0
TOKEN_FILE: Final = SERVICE_ACCOUNT / "token"


@dataclass(frozen=True, slots=True)
class WorkerOptions:
    """A worker's options; an invalid name, address or seed raises ConfigurationError.

    Attributes:
        namespace: the operator namespace: Settings, CA bundle, Lease, certificate, the plugin's
            Pods.
        model_manager_service_account: the plugin's ServiceAccount there.
        host: the address to listen on.
        webhook_port: webhooks, metrics and health; 0 takes a free port.
        webhook_service: the Service in front of the worker; also the Lease's name.
        webhook_configuration: the webhook configurations whose `caBundle` to maintain, "" for none.
            If set, replicas share the certificate in the Secret `<name>-webhook`.
        public_api_service: the Service in front of the public API, "" to serve none.
        public_api_port: a port for the public API besides the webhooks'; 0 takes a free port.
        runs_consumers: run the Pods of ModelDeployments and Instances.
        startup_taint: the key of a taint to remove from nodes that can mount, "" for none.
        warm_ups: extra labels, annotations and pull Secrets for warm-up Pods.
        completes_volumes: complete Pods' inline volumes that name only their artifact.
        pod_webhook_configuration: the mutating configuration for claim names and placement, whose
            `caBundle` is maintained with the others; "" for none.
        watches_own_secrets: the worker may list Secrets only in `namespace`.
        certificate_directory: serve the certificate mounted here instead.
        replica: this replica's identity in the leader election.
        lease_seconds: how long the Lease lasts without a renewal before another replica takes it.
        environment: the environment variables, which supply Settings that the Secret lacks.
        own_token: reads the worker's own bearer token, for an API server without SelfSubjectReview.
        certificate_seconds: how often the certificates and the CA bundles are checked.
    """

    namespace: str
    model_manager_service_account: str
    host: str = field(default_factory=wildcard_address)
    webhook_port: int = 9443
    webhook_service: str = "gpustack-delivery-worker"
    webhook_configuration: str = ""
    public_api_service: str = ""
    public_api_port: int | None = None
    runs_consumers: bool = False
    startup_taint: str = ""
    warm_ups: PodAdditions = NO_ADDITIONS
    completes_volumes: bool = False
    certificate_directory: Path | None = None
    replica: str = field(default_factory=lambda: f"{socket.gethostname()}-{secrets.token_hex(4)}")
    lease_seconds: int = LEASE_SECONDS
    environment: Mapping[str, str] = field(default_factory=lambda: dict(os.environ))
    own_token: Callable[[], Token | None] = lambda: None
    pod_webhook_configuration: str = ""
    watches_own_secrets: bool = False
    certificate_seconds: float = CERTIFICATE_SECONDS

    def __post_init__(self) -> None:
        for flag, value in (
            ("--namespace", self.namespace),
            ("--model-manager-service-account", self.model_manager_service_account),
            ("--webhook-service", self.webhook_service),
            ("--webhook-configuration", self.webhook_configuration or "unset"),
            ("--pod-webhook-configuration", self.pod_webhook_configuration or "unset"),
            ("--public-api-service", self.public_api_service or "unset"),
        ):
            require_object_name(flag, value)
        if self.startup_taint and not KEY.fullmatch(self.startup_taint):
            raise ConfigurationError(
                f"--startup-taint must be a taint's key, such as {DRIVER_NAME}/agent-not-ready: "
                f"{self.startup_taint!r}"
            )
        problem = listening_problem(self.host)
        if problem:
            raise ConfigurationError(f"--host {problem}: {self.host!r}")
        check_seeds(self.environment)

    @property
    def own_public_api_port(self) -> int | None:
        """Return the port that only the public API listens on, None if it has none."""
        if self.webhook_port != 0 and self.public_api_port == self.webhook_port:
            return None
        return self.public_api_port

    @property
    def plugin_username(self) -> str:
        """Return the username of the plugin's ServiceAccount."""
        return f"system:serviceaccount:{self.namespace}:{self.model_manager_service_account}"
