"""`gpustack-delivery worker`: the flags of the worker; `worker.process` runs it."""

import argparse

from gpustack_delivery.httpd import wildcard_address
from gpustack_delivery.kube.leader import LEASE_SECONDS, MAX_LEASE_SECONDS
from gpustack_delivery.ports import Clock
from gpustack_delivery.terminal import add_log_argument, whole_number
from gpustack_delivery.worker.options import MIN_LEASE_SECONDS, TOKEN_FILE
from gpustack_delivery.worker.pod_flags import add_pod_arguments

# --help and usage errors do not wait for this import.
lazy from gpustack_delivery.worker import process


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags."""
    add = parser.add_argument
    add("--namespace", required=True, help="the release namespace")
    add(
        "--model-manager-service-account",
        required=True,
        metavar="NAME",
        help="the node plugin's ServiceAccount in the release namespace",
    )
    add("--kubeconfig", default="", metavar="FILE", help="default: the Pod's service account")
    _add_serving_arguments(parser)
    add(
        "--run-consumers",
        action="store_true",
        help="manage the Pods of ModelDeployments and Instances",
    )
    add(
        "--startup-taint",
        default="",
        metavar="KEY",
        help="remove the taint with this key from each node that can mount models",
    )
    add_pod_arguments(parser)
    add(
        "--complete-volumes",
        action="store_true",
        help="complete Pods' inline volumes that name only their artifact",
    )
    add(
        "--pod-webhook-configuration",
        default="",
        metavar="NAME",
        help="the webhook configuration for Pods' claim names and placement",
    )
    add(
        "--watch-own-secrets",
        action="store_true",
        help="watch Secrets only in the release namespace; read others only when they are needed",
    )
    add(
        "--token-file",
        default=str(TOKEN_FILE),
        metavar="FILE",
        help="the worker's own token, for an API server that serves no SelfSubjectReview",
    )
    add(
        "--lease-seconds",
        type=whole_number(MIN_LEASE_SECONDS, MAX_LEASE_SECONDS),
        default=LEASE_SECONDS,
        metavar="SECONDS",
        help=f"duration of the leader's Lease (default: {LEASE_SECONDS})",
    )
    add_log_argument(parser)


def _add_serving_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags of the webhook and public API servers."""
    add = parser.add_argument
    add(
        "--host",
        default=wildcard_address(),
        metavar="ADDRESS",
        help="listen here (default: all addresses)",
    )
    add(
        "--webhook-port",
        type=whole_number(0, 65535),
        default=9443,
        metavar="PORT",
        help="webhooks, metrics and health (default: 9443)",
    )
    add(
        "--webhook-service",
        default="gpustack-delivery-worker",
        metavar="NAME",
        help="name of the worker's Service and of its leader election Lease",
    )
    add(
        "--webhook-configuration",
        default="",
        metavar="NAME",
        help="name of the webhook configurations whose caBundle the worker maintains",
    )
    add(
        "--public-api-service",
        default="",
        metavar="NAME",
        help="the Service in front of the public API (default: none is served)",
    )
    add(
        "--public-api-port",
        type=whole_number(0, 65535),
        default=9444,
        metavar="PORT",
        help="a second port for the aggregated API, which the webhooks' port serves too; name "
        "that one to open no other (default: 9444)",
    )
    add(
        "--certificate-directory",
        default="",
        metavar="DIR",
        help="serve DIR/tls.crt with DIR/tls.key, read again when they change",
    )


def run(args: argparse.Namespace, clock: Clock | None = None) -> int:
    """Run the worker until a signal stops it; `clock` defaults to the system clock."""
    return process.run(args, clock)
