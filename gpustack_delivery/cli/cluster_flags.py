"""kubectl's `--kubeconfig`, `--context` and `--namespace` flags, with the same defaults."""

import argparse
import os
from pathlib import Path

from gpustack_delivery.decisions.addresses import object_name_problem
from gpustack_delivery.errors import ConfigurationError
from gpustack_delivery.host.paths import exists
from gpustack_delivery.kube.client import SERVICE_ACCOUNT, KubeClient, connect


def add_cluster_arguments(
    parser: argparse.ArgumentParser, namespace: str = "the context's, then `default`"
) -> None:
    """Add --namespace, --context and --kubeconfig; `namespace` is the default that help shows."""
    add = parser.add_argument
    add("-n", "--namespace", default=None, help=f"default: {namespace}")
    add("--context", default="", metavar="NAME", help="default: the kubeconfig's current context")
    add_kubeconfig_argument(parser)


def add_kubeconfig_argument(parser: argparse.ArgumentParser) -> None:
    """Add `--kubeconfig`, which `kubeconfig_of` reads."""
    parser.add_argument(
        "--kubeconfig",
        default="",
        metavar="FILE",
        help="default: $KUBECONFIG, then the Pod's service account, then ~/.kube/config",
    )


def open_cluster(args: argparse.Namespace) -> tuple[KubeClient, str]:
    """Return a client of the cluster that the flags name, and the namespace to work in.

    Raises:
        ConfigurationError: a flag or the kubeconfig cannot be used.
    """
    if args.namespace is not None:
        problem = object_name_problem(args.namespace)
        if problem:
            raise ConfigurationError(f"--namespace {problem}")
    kubeconfig = kubeconfig_of(args)
    if args.context and not kubeconfig:
        raise ConfigurationError("--context needs a kubeconfig: name one with --kubeconfig")
    kube = connect(kubeconfig, context=args.context)
    return kube, args.namespace or kube.namespace


def kubeconfig_of(args: argparse.Namespace) -> str | None:
    """Return the kubeconfig's path; None means the Pod's service account."""
    named = args.kubeconfig or os.environ.get("KUBECONFIG", "")
    if named:
        return named
    home = Path.home() / ".kube" / "config"
    if exists(SERVICE_ACCOUNT, if_unknown=False) or not exists(home, if_unknown=True):
        return None
    return str(home)
