"""The plugin's flags and their defaults, and the registrar's retry."""

import argparse
import threading
from contextlib import suppress
from pathlib import Path

import grpc
import pytest

from conformance.embedded import CHART, WITH_AN_IMAGE
from emulator.chart import render
from emulator.k8s_wire import plugins_pb2
from emulator.plugin_calls import REGISTRATION, method
from gpustack_delivery.cli.processes import model_manager as command
from gpustack_delivery.errors import ConfigurationError
from gpustack_delivery.node import process
from gpustack_delivery.node.csi.registrar import Registrar
from spec_tests.waiting import eventually
from tests.unit.node.harness import NodeHarness


def parsed(*flags: str) -> argparse.Namespace:
    """Parse these flags as the command line of `model-manager`."""
    parser = argparse.ArgumentParser()
    command.add_arguments(parser)
    return parser.parse_args(flags)


def test_the_defaults_are_the_documented_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KUBERNETES_NODE_NAME", "node-a")
    monkeypatch.delenv("KUBERNETES_POD_NAMESPACE", raising=False)
    options = process.options_of(parsed())
    assert options.node_name == "node-a"
    assert options.namespace == "gpustack-system"
    assert options.kubelet_dir == Path("/var/lib/kubelet")
    assert options.cache_root == Path("/var/lib/gpustack/models")
    assert options.csi_socket == Path("/var/lib/kubelet/plugins/model.csi.gpustack.ai/csi.sock")
    assert options.secure_port == 32444
    assert options.peer_sync.port == 0
    assert options.peer_sync.token_file == Path("/var/run/secrets/gpustack-model-peer/token")


def test_peer_sync_requires_a_service_account() -> None:
    """--peer-sync-port without --peer-sync-service-account is an error that names the latter."""
    with pytest.raises(ConfigurationError, match="--peer-sync-service-account is required"):
        process.options_of(parsed("--node-name", "node-a", "--peer-sync-port", "1"))


@pytest.mark.parametrize(("flags", "direct"), [((), False), (("--direct-writes",), True)])
def test_direct_writes_are_opt_in(flags: tuple[str, ...], *, direct: bool) -> None:
    """The plugin writes downloads with O_DIRECT only if --direct-writes is given."""
    assert process.disk_of(parsed(*flags)).direct_writes is direct


@pytest.fixture
def registry(node: NodeHarness) -> Path:
    """Start the plugin, and create and return kubelet's `plugins_registry` folder."""
    node.start()
    directory = node.kubelet / "plugins_registry"
    directory.mkdir()
    return directory


def test_the_registrar_recreates_its_socket_after_a_refusal(
    node: NodeHarness, registry: Path
) -> None:
    """After a failed registration, a new socket makes kubelet try again."""
    registrar = Registrar(node.socket, registry)
    stopping = threading.Event()
    thread = threading.Thread(target=registrar.run, args=(stopping,))
    thread.start()
    path = registry / "model.csi.gpustack.ai-reg.sock"

    def identity():
        with suppress(FileNotFoundError):
            found = path.stat()
            return found.st_ino, found.st_mtime_ns
        return None

    first = eventually(identity, "the driver is announced")
    with grpc.insecure_channel(f"unix:{path}") as channel:
        notify = method(channel, f"{REGISTRATION}NotifyRegistrationStatus")
        notify(plugins_pb2.RegistrationStatus(error="no"), timeout=10, wait_for_ready=True)
    eventually(lambda: identity() not in (None, first), "there is a new socket")
    stopping.set()
    thread.join()
    registrar.stop()


def test_the_charts_environment_sets_the_default_directories(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Commands in the plugin's container need neither --cache-root nor --kubelet-dir."""
    values = {"rootPath": "/data/models", "kubeletDir": "/var/lib/k0s/kubelet"}
    objects = render(
        CHART, release="r", namespace="n", values={"modelManager": values, **WITH_AN_IMAGE}
    )
    (daemon_set,) = (found for found in objects if found["kind"] == "DaemonSet")
    for variable in daemon_set["spec"]["template"]["spec"]["containers"][0]["env"]:
        monkeypatch.setenv(variable["name"], variable.get("value", ""))
    args = parsed()
    assert {"rootPath": args.cache_root, "kubeletDir": args.kubelet_dir} == values
