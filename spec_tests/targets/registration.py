"""The suite's substitute for the node-driver-registrar sidecar."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc

from emulator.k8s_wire import plugins_pb2
from emulator.plugin_calls import CSI_IDENTITY, REGISTRATION, method
from spec_tests.targets.programs import Program


def driver_name(socket: Path) -> str:
    """Return the name from GetPluginInfo, or "" while the socket does not respond."""
    with grpc.insecure_channel(f"unix:{socket}") as channel:
        try:
            answer = method(channel, f"{CSI_IDENTITY}GetPluginInfo")(plugins_pb2.Empty(), timeout=5)
        except grpc.RpcError:
            return ""
        return str(answer.name)


class PluginRegistration:
    """A driver's registration socket in kubelet's plugins_registry."""

    def __init__(self, name: str, csi_socket: Path, registry: Path) -> None:
        info = plugins_pb2.PluginInfo(
            type="CSIPlugin", name=name, endpoint=str(csi_socket), supported_versions=["1.0.0"]
        )
        self._socket = registry / f"{name}-reg.sock"
        self._threads = ThreadPoolExecutor(2, thread_name_prefix="registration")
        self._server = grpc.server(self._threads)
        # The status is ignored: a failed registration shows in Events and the CSINode.
        answers = {"GetInfo": info, "NotifyRegistrationStatus": plugins_pb2.Empty()}
        methods = {name: _constant_handler(answer) for name, answer in answers.items()}
        service = grpc.method_handlers_generic_handler(REGISTRATION.strip("/"), methods)
        self._server.add_generic_rpc_handlers((service,))
        self._server.add_insecure_port(f"unix:{self._socket}")
        self._server.start()

    def withdraw(self) -> None:
        """Remove the registration; idempotent."""
        self._server.stop(grace=None).wait()
        self._threads.shutdown()
        self._socket.unlink(missing_ok=True)


def _constant_handler(answer: Any) -> Any:
    """Return a handler with a constant response."""
    return grpc.unary_unary_rpc_method_handler(lambda _request, _: answer.SerializeToString())


class RunningProgram:
    """A node's plugin process and its registration with kubelet."""

    def __init__(self, program: Program, registration: PluginRegistration, url: str) -> None:
        self._program = program
        self._registration = registration
        self.metrics_url = url

    @property
    def pid(self) -> int:
        """Return the program's process id."""
        return self._program.pid

    def stop(self) -> None:
        """End it with SIGTERM."""
        self._registration.withdraw()
        self._program.stop()

    def kill(self) -> None:
        """End it with SIGKILL."""
        self._program.kill()
        self._registration.withdraw()
