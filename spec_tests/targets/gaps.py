"""Collects the requests of the programs under test that the emulator does not implement."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from emulator.cluster import Cluster
from emulator.kinds.unserved import missed_in
from spec_tests.worlds import Log

_PORT_TAKEN: Final = "address already in use"


class Gaps:
    """The missing emulator features that a test's programs needed. Iterating describes each."""

    def __init__(self) -> None:
        self._found: list[str] = []
        self._logs: list[Log] = []
        self.shared_network = ""
        """Why the programs have no networks of their own; "" if they have."""

    def __iter__(self) -> Iterator[str]:
        self._read_logs()
        return iter(dict.fromkeys(self._found))

    @contextmanager
    def watching(self, cluster: Cluster, log: Log) -> Iterator[None]:
        """Collect unimplemented requests from a world's API server and log during the block."""
        cluster.api.gap_listeners.append(self._found.append)
        self._logs.append(log)
        try:
            yield
        finally:
            self._read_logs()
            self._logs.remove(log)

    def _read_logs(self) -> None:
        self._found += [
            f"a look-up in discovery: the emulator does not implement {kind}"
            for log in self._logs
            for kind in missed_in(log.text)
        ]
        if self.shared_network and any(_PORT_TAKEN in log.text.lower() for log in self._logs):
            self._found.append(f"a port that another program has: {self.shared_network}")
