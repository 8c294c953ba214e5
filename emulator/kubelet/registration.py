"""Registers the plugins whose sockets appear in plugins_registry.

For each socket: GetInfo, NodeGetInfo of the CSI driver it names, the entry in CSINode and on the
Node, then NotifyRegistrationStatus. What fails is told to the plugin and tried again with back-off,
as by kubelet since 1.36; an older one tries no more until the socket is recreated.
When the socket goes, the driver leaves the CSINode at once; one that was recreated registers again.
"""

import logging
import re
import stat
import threading
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from emulator.clock import wait_until
from emulator.contracts import Clock
from emulator.errors import ApiError, shown
from emulator.kubelet.backoff import Backoff
from emulator.kubelet.calls import CallCancelled, CallError, Driver, PluginCalls, RegistrationClient
from emulator.kubelet.folder import FolderWatch
from emulator.kubelet.node_objects import NodeObjects

_log = logging.getLogger(__name__)
_TICK_SECONDS = 1.0


class _RefusedError(Exception):
    """Registration failed; the message is sent to the plugin."""


@dataclass(slots=True)
class _Socket:
    """A plugin's socket and the state of its registration."""

    identity: tuple[int, int]  # inode and modification time: these detect a recreated socket
    backoff: Backoff
    driver: str = ""  # the CSI driver that was registered through it
    registered: bool = False


class Plugins:
    """Registers the CSI plugins of one node. `drivers` holds those that are registered now."""

    def __init__(self, registry: Path, calls: PluginCalls, node: NodeObjects, clock: Clock) -> None:
        self._registry = registry
        self._calls = calls
        self._node = node
        self._clock = clock
        self._changed = threading.Condition()
        self._rescan = True
        self._scanned = False
        self._forget = False
        self._stopped = False
        self._sockets: dict[Path, _Socket] = {}
        self._drivers: dict[str, Driver] = {}
        self._thread = threading.Thread(target=self._run, name=f"plugins:{node.name}", daemon=True)
        self._watch: FolderWatch | None = None

    @property
    def drivers(self) -> Mapping[str, Driver]:
        with self._changed:
            return dict(self._drivers)

    def start(self) -> None:
        """Register the existing sockets and watch for more."""
        name = f"plugins-folder:{self._node.name}"
        self._watch = FolderWatch(self._registry, self._on_change, name=name)
        self._thread.start()

    def stop(self) -> None:
        """Stop watching, without deregistering."""
        with self._changed:
            self._stopped = True
            self._changed.notify_all()
        if self._watch is not None:
            self._watch.close()
        if self._thread.is_alive():
            self._thread.join()

    def wait_for_first_scan(self) -> None:
        """Wait until every socket found at the start has been tried once."""
        with self._changed:
            wait_until(self._clock, self._changed, lambda: self._scanned or self._stopped)

    def flicker(self) -> None:
        with self._changed:
            self._forget = self._rescan = True
            self._changed.notify_all()

    def _on_change(self) -> None:
        with self._changed:
            self._rescan = True
            self._changed.notify_all()

    def _run(self) -> None:
        try:
            while self._wait():
                self._compare()
                for path, socket in list(self._sockets.items()):
                    if not socket.registered and not self._seconds_left(socket):
                        self._register(path, socket)
                with self._changed:
                    self._scanned = True
                    self._changed.notify_all()
        except CallCancelled:
            return

    def _wait(self) -> bool:
        """Wait until a rescan or a registration retry is due; return False when stopped."""
        with self._changed:
            while not self._stopped and not self._rescan:
                waiting = [
                    self._seconds_left(s) for s in self._sockets.values() if not s.registered
                ]
                if waiting and not min(waiting):
                    break
                self._clock.wait(self._changed, min(waiting, default=None))
            self._rescan = False
            return not self._stopped

    def _seconds_left(self, socket: _Socket) -> float:
        return socket.backoff.seconds_left("register", self._clock.monotonic())

    def _compare(self) -> None:
        """Rescan plugins_registry: deregister removed or recreated sockets, and note new ones."""
        found = dict(_sockets_in(self._registry))
        with self._changed:
            forget = self._forget
            self._forget = False
        for path, socket in list(self._sockets.items()):
            if forget or found.get(path) != socket.identity:
                del self._sockets[path]
                self._deregister(socket)
        for path, identity in found.items():
            if path not in self._sockets:
                backoff = Backoff(_TICK_SECONDS, self._clock.monotonic())
                self._sockets[path] = _Socket(identity, backoff)

    def _deregister(self, socket: _Socket) -> None:
        if not socket.driver:
            return
        with self._changed:
            self._drivers.pop(socket.driver, None)
        self._node.remove_driver(socket.driver)

    def _register(self, path: Path, socket: _Socket) -> None:
        registration = RegistrationClient(self._calls, path)
        try:
            try:
                socket.driver = self._add_driver(registration.info(), path)
            except _RefusedError as error:
                registration.notify(f"RegisterPlugin error -- {error}")
                raise
            socket.registered = True
            registration.notify()
        except (CallError, _RefusedError, ApiError) as error:
            _log.info("plugin not registered socket=%s error=%s", path, error)
            if not socket.registered:
                socket.backoff.failed("register", self._clock.monotonic())

    def _add_driver(self, info: Any, path: Path) -> str:
        """Validate and register the CSI driver of a GetInfo response; return its name."""
        if info.type != "CSIPlugin":
            text = f"no handler registered for plugin type: {info.type} at socket {path}"
            raise _RefusedError(text)
        endpoint = info.endpoint or str(path)
        reason = _version_error(info.supported_versions)
        if reason is not None:
            raise _RefusedError(
                f"plugin validation failed with err: validation failed for CSI Driver {info.name} "
                f"at endpoint {endpoint}: kubernetes.io/csi: ValidatePlugin for CSI driver "
                f'"{info.name}" failed. None of the versions specified '
                f"[{' '.join(map(shown, info.supported_versions))}] are supported. err={reason}"
            )
        driver = Driver(self._calls, info.name, Path(endpoint))
        with self._changed:
            self._drivers[info.name] = driver
        try:
            response = driver.node_info()
            if not response.node_id:
                raise _RefusedError(
                    "error adding CSI driver node info: driverNodeID must not be empty"
                )
            self._node.add_driver(
                info.name,
                response.node_id,
                dict(response.accessible_topology.segments),
                response.max_volumes_per_node,
            )
        except (CallError, _RefusedError, ApiError) as error:
            with self._changed:
                self._drivers.pop(info.name, None)
            raise _RefusedError(f"plugin registration failed with err: {error}") from error
        return str(info.name)


def _sockets_in(folder: Path) -> list[tuple[Path, tuple[int, int]]]:
    """Return the sockets below a folder with their file identities, skipping hidden ones."""
    found = []
    for path in sorted(folder.rglob("*")):
        try:
            info = path.lstat()
        except OSError:
            continue  # removed during the scan
        if stat.S_ISSOCK(info.st_mode) and not path.name.startswith("."):
            found.append((path, (info.st_ino, info.st_mtime_ns)))
    return found


def _version_error(versions: list[str]) -> str | None:
    """Return an error unless the highest CSI version that the plugin supports is 1.x."""
    numbers = []
    for version in versions:
        match = re.fullmatch(r"v?(\d+)\.(\d+)(?:\.(\d+))?(?:[-+].*)?", version)
        if match is None:
            return f'could not parse "{version}" as version'
        numbers.append((tuple(int(part or 0) for part in match.groups()), version))
    if not numbers:
        return "could not find any versions"
    (major, *_), highest = max(numbers)
    if major == 1:
        return None
    return f"highest supported version reported is {highest}, must be v1.x"
