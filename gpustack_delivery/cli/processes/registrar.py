"""`gpustack-delivery registrar`: registers the node plugin with kubelet, as its own process."""

import argparse
import threading
from pathlib import Path

from gpustack_delivery.errors import ConfigurationError
from gpustack_delivery.host.shutdown import shutdown_signals
from gpustack_delivery.node.csi.registrar import Registrar
from gpustack_delivery.terminal import start_log


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags."""
    add = parser.add_argument
    add("--csi-address", default="/csi/csi.sock", metavar="FILE", help="default: %(default)s")
    add(
        "--kubelet-registration-path",  # as csi-node-driver-registrar calls it
        "--registration-path",
        dest="registration_path",
        default="",
        metavar="FILE",
        help="the same socket as kubelet sees it (default: as --csi-address)",
    )
    add("--plugins-registry", default="/registration", metavar="DIR", help="default: %(default)s")


def run(args: argparse.Namespace) -> int:
    """Register the driver, and run until a signal arrives."""
    address = Path(args.csi_address)
    registry = Path(args.plugins_registry)
    path = Path(args.registration_path or args.csi_address)
    for flag, given in (
        ("--csi-address", address),
        ("--plugins-registry", registry),
        ("--registration-path", path),
    ):
        if not given.is_absolute():
            raise ConfigurationError(f"{flag} must be an absolute path: {str(given)!r}")
    start_log("info")
    registrar = Registrar(address, registry, path)
    with shutdown_signals() as shutdown:
        stopping = threading.Event()
        shutdown.on_signal = stopping.set
        if shutdown.requested:  # the signal arrived before the callback was set
            stopping.set()
        try:
            registrar.run(stopping)
        finally:
            registrar.stop()
    return 0
