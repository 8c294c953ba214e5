"""The emulated hubs beside a real cluster."""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import Any, ClassVar

from emulator.clock import SystemClock
from emulator.contracts import Json
from emulator.http_server import Request
from emulator.hubs import HuggingFaceHub, ModelScopeHub
from emulator.hubs.faults import Faults
from emulator.hubs.hub import Hub
from emulator.hubs.replies import HubReply, Subject, text_reply
from emulator.hubs.request_log import LoggedRequest, RequestLog
from spec_tests.hub_names import ENDPOINT_PATH


class _StandInHub(Hub):
    """A hub that takes the place of the one that the cluster normally uses.

    Args:
        artifacts: those that the cluster had before the tests. Its worker revalidates them at this
            hub too, so the hub must not refuse them, and no test may count those requests.
    """

    source_field: ClassVar[str]
    endpoint_path = ENDPOINT_PATH

    def __init__(self, address: str, artifacts: Collection[Json], **options: Any) -> None:
        super().__init__(host=address, content_host=address, **options)
        self.artifacts = artifacts
        sources = (artifact["spec"]["source"].get(self.source_field) for artifact in artifacts)
        self._used_before = {source["repository"] for source in sources if source}
        self.requests = _FilteredLog(self._belongs_to_cluster)

    def reply_to(self, request: Request) -> tuple[HubReply, Subject]:
        """Answer as usual, but with 503 for repositories that the cluster used before the run.

        A 401 or 404 would make the worker revoke their artifacts.
        """
        if self._belongs_to_cluster(request.path):
            return text_reply(503, "the conformance suite has taken this hub's place"), Subject()
        return super().reply_to(request)  # type: ignore[safe-super]  # a subclass adds a real hub

    def _belongs_to_cluster(self, path: str) -> bool:
        names = self._used_before.difference(self._repositories)
        return any(f"/{name}{end}" in f"{path}/" for name in names for end in ("/", ".git/"))


class ClusterHub(_StandInHub, HuggingFaceHub):
    """An emulated Hugging Face that all worlds reuse, so that its address is set only once."""

    source_field = "huggingFace"

    @contextmanager
    def empty(self) -> Iterator[None]:
        """Clear the hub's repositories, faults and request log, and run it during the block."""
        self._repositories.clear()
        self.faults = Faults(SystemClock())
        self.requests = _FilteredLog(self._belongs_to_cluster)
        with self:
            yield


class ClusterModelScope(_StandInHub, ModelScopeHub):
    """The emulated ModelScope hub of one world on a real cluster."""

    source_field = "modelScope"


class _FilteredLog(RequestLog):
    """A request log that leaves out some repositories."""

    def __init__(self, is_ignored: Callable[[str], bool]) -> None:
        super().__init__(SystemClock())
        self._is_ignored = is_ignored

    def entries(
        self, path: str = "*", *, host: str = "*", method: str = "*"
    ) -> list[LoggedRequest]:
        """Return the matching requests, except those for ignored repositories."""
        found = super().entries(path, host=host, method=method)
        return [entry for entry in found if not self._is_ignored(entry.path)]
