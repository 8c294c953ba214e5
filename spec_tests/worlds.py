"""The options of a world, and the backend that a target provides for it."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any, Final, Protocol

from emulator.certificates import Authority
from spec_tests.contract import ExpectedFile, ExpectedTree, pseudo_random
from spec_tests.targets import RunningPlugin

TINY: Final = ExpectedTree(
    (
        ExpectedFile("config.json", b'{"hidden_size": 8}\n', lfs=False),
        ExpectedFile("README.md", b"# tiny\n", lfs=False),
        ExpectedFile("model.safetensors", pseudo_random(300_000, seed=1), lfs=True),
        ExpectedFile("tokenizer/vocab.txt", pseudo_random(5_000, seed=2), lfs=False),
    )
)
"""The files of the default repository."""

OTHER_HOST: Final = "127.0.0.3"
"""A loopback address other than the hub's, for tests that need a second host."""

HEARTBEAT_SECONDS: Final = 900.0
"""Kubelets' Lease interval on a manual clock: long, so that advancing a day is cheap."""


@cache
def system_authority() -> Authority:
    """Return the CA that the programs under test trust in place of the system's public CAs."""
    return Authority("a public authority")


@dataclass(frozen=True, slots=True)
class WorldOptions:
    """How a world is built.

    `worker` starts the implementation's worker; without it the suite stands in. `plugins` starts a
    plugin on every node. `disk_bytes` is the size of each cache's filesystem, 0 for the target's.
    `peer_port` is where plugins serve each other, 0 for no node-to-node sync.
    `peer_token_seconds` is how long their tokens last at most; on the emulator only a test renews
    them. `seeds` are set in the worker's environment. `unserved` names reviews of the group
    authentication.k8s.io that the API server does not know. `plain_hub` leaves the hub at a bare
    address, without the path and the names of `hub_names`.
    """

    nodes: tuple[str, ...] = ("node-a",)
    worker: bool = False
    plugins: bool = True
    kubernetes: str = "1.30"
    kernel_mounts: bool = False
    disk_bytes: int = 0
    peer_port: int = 0
    peer_streams: int = 8
    peer_token_seconds: int = 365 * 24 * 3600
    seeds: Mapping[str, str] = field(default_factory=dict)
    unserved: tuple[str, ...] = ()
    plain_hub: bool = False


class Log(Protocol):
    """The implementation's log output."""

    @property
    def lines(self) -> list[str]:
        """Return all lines."""

    @property
    def text(self) -> str:
        """Return the log as one string."""


class Backend(Protocol):
    """The cluster, hub, clock and programs behind a `World`."""

    cluster: Any
    hub: Any
    log: Log
    clock: Any
    plugin_user: str
    worker_user: str
    temporary_folders: tuple[Path, ...]
    """The programs' TMPDIR, where they have one of their own."""
    max_advance_seconds: float
    """The longest step that `advance` supports."""

    @property
    def secrets(self) -> Collection[str]:
        """Return the ServiceAccount tokens given to the programs, which must not leak."""

    def advance(self, seconds: float) -> None:
        """Advance the clock and wait until everything is idle."""

    def start_worker(self) -> None:
        """Start the worker and return when its webhooks respond."""

    def stop_worker(self) -> None:
        """Stop the worker as SIGTERM does, and wait for it."""

    def add_node(self, name: str) -> Any:
        """Add an emulated node."""

    def start_plugin(self, node: Any) -> RunningPlugin:
        """Start the plugin of an emulated node."""

    def renew_peer_token(self, node: str) -> None:
        """Replace the peer token in the file of a node's plugin, as kubelet does."""

    def kill_plugin(self, node: Any, plugin: Any) -> None:
        """End a plugin as SIGKILL does."""


@dataclass(frozen=True, slots=True)
class HubRepository:
    """A repository on the emulated hub, with its commit and expected files."""

    name: str
    commit: str
    tree: ExpectedTree
    hub: Any
    token: str = field(default="", repr=False)
