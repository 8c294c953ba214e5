"""`gpustack-delivery volume ARTIFACT -n NAMESPACE`: the volume by which a Pod mounts an artifact.

It prints an entry for a Pod's `volumes`, by default in the contract's form, with the artifact's
UID. If the artifact cannot be mounted, it fails with the reason from the Resolved condition.
"""

import argparse
import re
from contextlib import closing
from typing import Final

from gpustack_delivery.api_types.artifact import ATTRIBUTE_DIGEST, RESOLVED, ModelArtifact
from gpustack_delivery.api_types.conditions import find
from gpustack_delivery.cli.cluster_flags import add_cluster_arguments, open_cluster
from gpustack_delivery.decisions.addresses import object_name_problem
from gpustack_delivery.decisions.pods.consuming import mounted
from gpustack_delivery.decisions.pods.volumes import ATTRIBUTE_NAME
from gpustack_delivery.errors import ConfigurationError
from gpustack_delivery.kube.objects import get_artifact
from gpustack_delivery.ports import Kube
from gpustack_delivery.terminal import add_output_argument, write_data

# A volume's name is a DNS label.
_LABEL: Final = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")

EXAMPLES: Final = """\
  gpustack-delivery volume qwen -n team-a --by-name    # to paste below a Pod's `volumes`
  gpustack-delivery volume qwen -n team-a --pin        # the same, for today's files only
  gpustack-delivery volume qwen --name weights -o json
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags."""
    add = parser.add_argument
    add("artifact", metavar="ARTIFACT", help="the ModelArtifact's name")
    add("--name", default="model", help="what to call the volume (default: model)")
    add(
        "--by-name",
        action="store_true",
        help="print artifactName, which holds in any cluster, in place of the UID and the digest",
    )
    add("--pin", action="store_true", help="like --by-name, but keep the digest")
    add_output_argument(parser)
    add_cluster_arguments(parser)


def run(args: argparse.Namespace) -> int:
    """Print the volume, by default as YAML."""
    problem = object_name_problem(args.artifact)
    if problem:
        raise ConfigurationError(f"ARTIFACT {problem}")
    if not _LABEL.fullmatch(args.name):
        raise ConfigurationError(
            "--name must be a volume's name: at most 63 lowercase letters, digits and '-'"
        )
    kube, namespace = open_cluster(args)
    with closing(kube):
        artifact = find_mountable(kube, namespace, args.artifact)
    volume = mounted(artifact, args.name)
    if "csi" in volume and (args.by_name or args.pin):
        attributes = {ATTRIBUTE_NAME: args.artifact}
        if args.pin:
            attributes[ATTRIBUTE_DIGEST] = artifact.status.digest or ""
        volume["csi"]["volumeAttributes"] = attributes
    write_data([volume], args.output or "yaml")
    return 0


def find_mountable(kube: Kube, namespace: str, name: str) -> ModelArtifact:
    """Return an artifact that a Pod may mount.

    Raises:
        ConfigurationError: there is none of that name, or it is not resolved.
        KubeError: the API server is unreachable or denies the request.
    """
    artifact = get_artifact(kube, name, namespace)
    if artifact is None:
        raise ConfigurationError(f"there is no ModelArtifact {name} in the namespace {namespace}")
    if not artifact.status.is_resolved:
        condition = find(artifact.status.conditions, RESOLVED)
        detail = condition.words if condition else "Resolving"
        raise ConfigurationError(f"the ModelArtifact {name} is not resolved: {detail}")
    return artifact
