"""The kubelet directory, the cache root and the operator namespace, as defaults of flags.

The chart sets all three in the environment of the plugin's container.
"""

import argparse
import os
from typing import Final

from gpustack_delivery.decisions.node.capacity import KUBELET_DIR
from gpustack_delivery.terminal import absolute_path, non_empty

_CACHE_ROOT: Final = "/var/lib/gpustack/models"
_NAMESPACE: Final = "gpustack-system"
_HELP: Final = "default: %(default)s"


def operator_namespace() -> str:
    """Return the namespace of the worker and the plugins."""
    return os.environ.get("KUBERNETES_POD_NAMESPACE") or _NAMESPACE


def add_kubelet_dir(parser: argparse.ArgumentParser) -> None:
    """Declare --kubelet-dir."""
    default = os.environ.get("MODEL_MANAGER_KUBELET_DIR") or str(KUBELET_DIR)
    parser.add_argument(
        "--kubelet-dir", type=absolute_path, default=default, metavar="DIR", help=_HELP
    )


def add_cache_root(parser: argparse.ArgumentParser) -> None:
    """Declare --cache-root."""
    default = os.environ.get("MODEL_MANAGER_CACHE_ROOT") or _CACHE_ROOT
    parser.add_argument("--cache-root", type=non_empty, default=default, metavar="DIR", help=_HELP)
