"""`gpustack-delivery free-artifacts`: removes the worker's finalizer from every ModelArtifact.

After an uninstall no worker removes the finalizer, which would block the deletion of artifacts and
their namespaces. Helm runs this command after deleting the release. A running worker would add the
finalizer again.
"""

import argparse
from contextlib import closing, suppress
from typing import Final

from gpustack_delivery.api_types.artifact import FINALIZER
from gpustack_delivery.api_types.metadata import Metadata
from gpustack_delivery.api_types.resources import MODEL_ARTIFACTS
from gpustack_delivery.cli.cluster_flags import add_cluster_arguments, open_cluster
from gpustack_delivery.errors import ConflictError, NotFoundError
from gpustack_delivery.kube.objects import list_all
from gpustack_delivery.ports import Kube
from gpustack_delivery.terminal import say

EXAMPLES: Final = """\
  gpustack-delivery free-artifacts              # in all namespaces, after an uninstall
  gpustack-delivery free-artifacts -n team-a    # in one namespace
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags."""
    add_cluster_arguments(parser, namespace="all namespaces")


def run(args: argparse.Namespace) -> int:
    """Remove the worker's finalizer from the ModelArtifacts, and print how many had it."""
    kube, _ = open_cluster(args)
    with closing(kube):
        freed = free(kube, args.namespace or "")
    say(f"{freed} ModelArtifacts freed")
    return 0


def free(kube: Kube, namespace: str = "") -> int:
    """Remove the worker's finalizer in one namespace or in all; return how many artifacts had it.

    Raises:
        KubeError: the API server is unreachable or denies the request.
    """
    try:
        artifacts = [
            Metadata.from_wire(body) for body in list_all(kube, MODEL_ARTIFACTS, namespace)
        ]
    except NotFoundError:
        return 0  # the CRD is not installed
    return sum(_free(kube, artifact) for artifact in artifacts)


def _free(kube: Kube, artifact: Metadata) -> bool:
    namespace, name = artifact.key
    with suppress(NotFoundError):
        while FINALIZER in artifact.finalizers:
            others = [other for other in artifact.finalizers if other != FINALIZER]
            change = {"finalizers": others, "resourceVersion": artifact.resource_version}
            try:
                kube.merge_patch(MODEL_ARTIFACTS, name, {"metadata": change}, namespace)
                return True
            except ConflictError:
                artifact = Metadata.from_wire(kube.get(MODEL_ARTIFACTS, name, namespace))
    return False
