"""Fault injection for the API server, tokens, Services and the network.

These are on `Cluster.faults`. Nodes (`node.mounts`, `node.disk`) and hubs (`hub.faults`) have their
own.
"""

from emulator.faults.effects import Conflict, Delay, Gone, Hangup, Refuse, Silence
from emulator.faults.relay import Relay
from emulator.faults.requests import RequestFaults, RequestRule

__all__ = [
    "Conflict",
    "Delay",
    "Gone",
    "Hangup",
    "Refuse",
    "Relay",
    "RequestFaults",
    "RequestRule",
    "Silence",
]
