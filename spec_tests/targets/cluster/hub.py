"""The emulated hub beside a real cluster."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager

from emulator.clock import SystemClock
from emulator.contracts import Json
from emulator.http_server import Request
from emulator.hubs import HuggingFaceHub
from emulator.hubs.faults import Faults
from emulator.hubs.replies import HubReply, Subject, text_reply
from emulator.hubs.request_log import LoggedRequest, RequestLog


class ClusterHub(HuggingFaceHub):
    """One hub for all worlds, so that its address is configured only once.

    Args:
        artifacts: those that the cluster had before the tests. Its worker revalidates them at this
            hub too, and no test may count those requests.
    """

    def __init__(self, address: str, artifacts: Iterable[Json]) -> None:
        super().__init__(host=address, content_host=address)
        sources = (artifact["spec"]["source"].get("huggingFace") for artifact in artifacts)
        self._ignored = {source["repository"] for source in sources if source}

    @contextmanager
    def empty(self) -> Iterator[None]:
        """Serve without the previous world's repositories, faults and requests."""
        self._repositories.clear()
        self.faults, self.requests = Faults(SystemClock()), _FilteredLog(self._ignored)
        with self:
            yield

    def reply_to(self, request: Request) -> tuple[HubReply, Subject]:
        """Report an outage for the cluster's own repositories, because a refusal would revoke."""
        if _names_any(request.path, self._ignored.difference(self._repositories)):
            return text_reply(503, "the conformance suite has taken this hub's place"), Subject()
        return super().reply_to(request)


class _FilteredLog(RequestLog):
    """A request log that leaves out some repositories."""

    def __init__(self, ignored: Collection[str]) -> None:
        super().__init__(SystemClock())
        self._ignored = ignored

    def entries(
        self, path: str = "*", *, host: str = "*", method: str = "*"
    ) -> list[LoggedRequest]:
        """Return the matching requests for other repositories."""
        found = super().entries(path, host=host, method=method)
        return [entry for entry in found if not _names_any(entry.path, self._ignored)]


def _names_any(path: str, repositories: Iterable[str]) -> bool:
    return any(f"/{name}/" in f"{path}/" for name in repositories)
