"""The few requests of rtnetlink(7) that connect two network namespaces without the program ip."""

import os
import socket
import struct
from typing import Final

_NEW_LINK: Final = 16
_SET_LINK: Final = 19
_NEW_ADDRESS: Final = 20
_NEW_ROUTE: Final = 24
_DELETE_ROUTE: Final = 25
_REQUEST_WITH_ANSWER: Final = 0x5
_CREATE: Final = 0x400
_HEADER: Final = struct.Struct("=IHHII")

_IFF_UP: Final = 0x1
_IFF_NOARP: Final = 0x80
_IFLA_ADDRESS: Final = 1
_IFLA_IFNAME: Final = 3
_IFLA_MTU: Final = 4
_IFLA_LINKINFO: Final = 18
_IFLA_AF_SPEC: Final = 26
_IFLA_NET_NS_FD: Final = 28
_IFLA_INFO_KIND: Final = 1
_IFLA_INFO_DATA: Final = 2
_IFLA_INET_CONF: Final = 1
_VETH_INFO_PEER: Final = 1
_DEVCONF_FORWARDING: Final = 1
_DEVCONF_ROUTE_LOCALNET: Final = 26
_IFA_LOCAL: Final = 2

_RTA_DST: Final = 1
_RTA_OIF: Final = 4
_RTA_PREFSRC: Final = 7
_TABLE_LOCAL: Final = 255
_PROTOCOL_STATIC: Final = 4
_SCOPE_LINK: Final = 253
_SCOPE_ANY: Final = 255
_UNICAST: Final = 1

_MTU: Final = 65535
_HARDWARE_ADDRESS: Final = bytes.fromhex("020000000001")
"""The MAC address of both ends of each veth pair. Sharing it makes ARP unnecessary."""


class Netlink:
    """Configures the network namespace of the thread that has created it, until `close`.

    Interfaces are named by their indexes. Every method raises OSError.
    """

    def __init__(self) -> None:
        self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE)

    def close(self) -> None:
        """Close the socket; the configuration stays."""
        self._socket.close()

    def add_pair(self, index: int, peer_index: int, peer_namespace: int) -> None:
        """Add a veth pair whose other end is `eth0` in the namespace of a descriptor."""
        peer = _end(peer_index, "eth0") + _number(_IFLA_NET_NS_FD, peer_namespace)
        kind = _attribute(_IFLA_INFO_KIND, b"veth")
        data = _attribute(_IFLA_INFO_DATA, _attribute(_VETH_INFO_PEER, peer))
        info = _attribute(_IFLA_LINKINFO, kind + data)
        self._request(_NEW_LINK, _end(index, f"pod{index}") + info, _CREATE)

    def bring_up(self, index: int) -> None:
        """Bring an interface up, and let it carry and forward packets of 127.0.0.0/8."""
        options = _number(_DEVCONF_FORWARDING, 1) + _number(_DEVCONF_ROUTE_LOCALNET, 1)
        of_ipv4 = _attribute(socket.AF_INET, _attribute(_IFLA_INET_CONF, options))
        self._request(_SET_LINK, _link(index, _IFF_UP) + _attribute(_IFLA_AF_SPEC, of_ipv4))

    def add_address(self, index: int, address: str) -> None:
        """Give an interface a single address."""
        header = struct.pack("=BBBBI", socket.AF_INET, 32, 0, 0, index)
        self._request(_NEW_ADDRESS, header + _address(_IFA_LOCAL, address), _CREATE)

    def add_route(self, network: str, index: int, source: str) -> None:
        """Send the packets for a network, such as 127.0.0.0/8, through an interface.

        The route goes into the local table, where it overrides the wider one of the loopback.
        """
        route = _route(network, _PROTOCOL_STATIC, _SCOPE_LINK, _UNICAST)
        way = _number(_RTA_OIF, index) + _address(_RTA_PREFSRC, source)
        self._request(_NEW_ROUTE, route + way, _CREATE)

    def delete_route(self, network: str, index: int) -> None:
        """Delete the local table's route to a network through an interface."""
        self._request(_DELETE_ROUTE, _route(network, 0, _SCOPE_ANY, 0) + _number(_RTA_OIF, index))

    def _request(self, kind: int, body: bytes, flags: int = 0) -> None:
        header = _HEADER.pack(_HEADER.size + len(body), kind, _REQUEST_WITH_ANSWER | flags, 0, 0)
        self._socket.send(header + body)
        (status,) = struct.unpack_from("=i", self._socket.recv(4096), _HEADER.size)
        if status:
            raise OSError(-status, os.strerror(-status))


def _link(index: int, flags: int) -> bytes:
    return struct.pack("=BxHiII", socket.AF_UNSPEC, 0, index, flags, flags)


def _end(index: int, name: str) -> bytes:
    return (
        _link(index, _IFF_NOARP)
        + _attribute(_IFLA_IFNAME, name.encode() + b"\0")
        + _attribute(_IFLA_ADDRESS, _HARDWARE_ADDRESS)
        + _number(_IFLA_MTU, _MTU)
    )


def _route(network: str, protocol: int, scope: int, kind: int) -> bytes:
    address, _, bits = network.partition("/")
    fields = (socket.AF_INET, int(bits), 0, 0, _TABLE_LOCAL, protocol, scope, kind, 0)
    return struct.pack("=8BI", *fields) + _address(_RTA_DST, address)


def _attribute(kind: int, value: bytes) -> bytes:
    padding = bytes(-len(value) % 4)
    return struct.pack("=HH", 4 + len(value), kind) + value + padding


def _number(kind: int, value: int) -> bytes:
    return _attribute(kind, struct.pack("=I", value))


def _address(kind: int, address: str) -> bytes:
    return _attribute(kind, socket.inet_aton(address))
