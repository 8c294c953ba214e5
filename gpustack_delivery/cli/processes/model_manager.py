"""`gpustack-delivery model-manager`: the flags of the node plugin; `node.process` runs it."""

import argparse
import os

from gpustack_delivery.api_types.plugin_pods import SECURE_PORT
from gpustack_delivery.cli.locations import add_cache_root, add_kubelet_dir, operator_namespace
from gpustack_delivery.httpd import wildcard_address
from gpustack_delivery.peers.options import AUTHENTICATIONS, TOKEN_FILE
from gpustack_delivery.ports import Clock
from gpustack_delivery.terminal import absolute_path, add_log_argument, whole_number

# --help and usage errors do not wait for this import.
lazy from gpustack_delivery.node import process


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags."""
    add = parser.add_argument
    node = os.environ.get("KUBERNETES_NODE_NAME", "")
    add("--node-name", default=node, metavar="NAME", help="default: $KUBERNETES_NODE_NAME")
    add(
        "--namespace",
        default=operator_namespace(),
        help="the release namespace (default: $KUBERNETES_POD_NAMESPACE, then gpustack-system)",
    )
    add_kubelet_dir(parser)
    add_cache_root(parser)
    add(
        "--required-mount",
        type=absolute_path,
        metavar="FOLDER",
        help="wait until the cache's disk is mounted there",
    )
    add(
        "--host-root",
        type=absolute_path,
        default="/",
        metavar="FOLDER",
        help="where a container sees the node's folder above that mount (default: %(default)s)",
    )
    add("--csi-socket", default="", metavar="FILE", help="default: under the kubelet directory")
    add("--host", default=wildcard_address(), metavar="ADDRESS", help="default: all addresses")
    add(
        "--secure-port",
        type=whole_number(0, 65535),
        default=SECURE_PORT,
        metavar="PORT",
        help="HTTPS port for metrics, probes and download progress (default: %(default)s)",
    )
    add("--kubeconfig", default="", metavar="FILE", help="default: the Pod's service account")
    add("--direct-writes", action="store_true", help="keep downloads out of the page cache")
    add(
        "--download-buffer-mib",
        type=int,
        choices=(2, 4, 8, 16),
        default=2,
        help="the least size of a stream's two buffers; larger ones save CPU (default: 2)",
    )
    add(
        "--scrub-mib-per-second",
        type=whole_number(0, 65535),
        default=16,
        metavar="N",
        help="the rate of the background check of cached models; 0 for none (default: %(default)s)",
    )
    add_log_argument(parser)
    _add_peer_arguments(parser)


def _add_peer_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags of node-to-node sync."""
    add = parser.add_argument
    add(
        "--peer-sync-port",
        type=whole_number(0, 65535),
        default=0,
        metavar="PORT",
        help="port for serving models to other nodes (default: 0, which disables peer sync)",
    )
    add("--peer-sync-auth", choices=AUTHENTICATIONS, default="token", help="default: token")
    add(
        "--peer-sync-service-account",
        default="",
        metavar="NAME",
        help="the ServiceAccount that peers must authenticate as",
    )
    add(
        "--peer-sync-token-file",
        default=str(TOKEN_FILE),
        metavar="FILE",
        help="the token for authenticating to peers (default: %(default)s)",
    )
    add(
        "--peer-sync-max-serving-streams",
        type=whole_number(1, 1024),
        default=8,
        metavar="N",
        help="concurrent file requests that this node serves, 1 to 1024 (default: %(default)s)",
    )
    add(
        "--peer-sync-streams-per-source",
        type=whole_number(1, 64),
        default=4,
        metavar="N",
        help="concurrent requests to one peer, 1 to 64 (default: %(default)s)",
    )


def run(args: argparse.Namespace, clock: Clock | None = None) -> int:
    """Run the plugin until a signal stops it, on the machine's clock unless another is given."""
    return process.run(args, clock)
