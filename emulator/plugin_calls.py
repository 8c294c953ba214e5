"""Methods of CSI and of plugin registration, called over gRPC by their paths."""

from typing import Any, Final

import grpc

from emulator.k8s_wire import plugins_pb2

CSI_IDENTITY: Final = "/csi.v1.Identity/"
CSI_NODE: Final = "/csi.v1.Node/"
REGISTRATION: Final = "/pluginregistration.Registration/"

_RESPONSE_TYPES: Final = {
    f"{CSI_IDENTITY}GetPluginInfo": plugins_pb2.GetPluginInfoResponse,
    f"{CSI_NODE}NodeGetInfo": plugins_pb2.NodeGetInfoResponse,
    f"{CSI_NODE}NodeGetCapabilities": plugins_pb2.NodeGetCapabilitiesResponse,
    f"{REGISTRATION}GetInfo": plugins_pb2.PluginInfo,
}


def method(channel: grpc.Channel, path: str) -> Any:
    return channel.unary_unary(
        path,
        request_serializer=lambda request: request.SerializeToString(),
        response_deserializer=_RESPONSE_TYPES.get(path, plugins_pb2.Empty).FromString,
    )
