"""The requests of a download at which a fault can occur, and faults that assume no order of files.

A client has separate code for each hop, so a fault at one proves nothing about the others.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

import pytest

from emulator.http_server import Request, Response
from emulator.hubs.broken_bodies import Stall
from emulator.hubs.faults import Fault
from emulator.hubs.gate import Gate
from emulator.hubs.replies import HubReply
from spec_tests.contract import ExpectedFile, ExpectedTree
from spec_tests.node_steps import content_of
from spec_tests.pods import Artifact
from spec_tests.scenario import World


@dataclass(frozen=True, slots=True)
class Hop:
    """One kind of request in the download of a `private_model`, as a fault rule selects it."""

    name: str
    at: str
    path: str = "*"
    later_page: bool = False

    @contextmanager
    def failing(self, world: World, fault: Fault) -> Iterator[None]:
        """Answer every such request with a fault during the block."""
        with pytest.MonkeyPatch.context() as patch:
            if self.later_page:
                patch.setattr(world.hub, "page_entries", 1)
                fault = _OnLaterPages(fault)
            rule = world.hub.faults.add(fault, at=self.at, path=self.path)
            yield
            world.hub.faults.remove(rule)


AUTHORIZED_HOPS: Final = (
    Hop("the listing", "tree"),
    Hop("a file that the hub sends itself", "resolve", "*.json"),
    Hop("a file that the hub redirects", "resolve", "*.bin"),
)
"""The hops at which a refusal is one of the credential. At the others, a link may have expired."""

HOPS: Final = (
    *AUTHORIZED_HOPS,
    Hop("a later page of the listing", "tree", later_page=True),
    Hop("a file at the content host", "cdn"),
)


def private_model(world: World, name: str) -> Artifact:
    """Create an artifact that passes every hop, with the files NAME.json and NAME.bin."""
    small = ExpectedFile(f"{name}.json", content_of(f"{name}.json"), lfs=False)
    large = ExpectedFile(f"{name}.bin", content_of(f"{name}.bin"), lfs=True)
    repository = world.repository(f"acme/{name}", ExpectedTree((small, large)), private=True)
    return world.artifact(name, repository=repository)


def expect_tokens_only_at_the_hub(world: World) -> None:
    """Check that no request to the content host, or to a near miss of the hub, had a token."""
    own_name = world.hub.host_name or world.hub.address
    sent = [
        f"{entry.host_name}{entry.endpoint_path}{entry.path}"
        for entry in world.hub_requests()
        if entry.host == "cdn" or entry.host_name != own_name
        if any(entry.carries(token) for token in world.planted if token)
    ]
    assert not sent, f"only {own_name} may get the token, but it was also sent to {sent[0]}"


@dataclass(frozen=True, slots=True)
class _OnLaterPages:
    fault: Fault

    def applies_to(self, request: Request, reply: HubReply) -> bool:
        return "cursor=" in request.query and self.fault.applies_to(request, reply)

    def apply(self, request: Request, reply: HubReply, gate: Gate) -> Response:
        return self.fault.apply(request, reply, gate)


class AllButOneStall:
    """A fault that lets the first requested file of a model arrive, and stalls the others.

    The contract gives no order of files, and a plugin may fetch one at a time. A test that stalls a
    file by its name therefore cannot count on the arrival of any other.
    """

    def __init__(self, artifact: Artifact, offset: int) -> None:
        self._stall = Stall(offset=offset)
        self._by_etag = {f'"{file.digest.partition(":")[2]}"': file for file in artifact.tree.files}
        self._spared: ExpectedFile | None = None

    @property
    def spared_bytes(self) -> int:
        """The size of the file that was let through, or 0 before the first request."""
        return len(self._spared.content) if self._spared else 0

    def applies_to(self, request: Request, reply: HubReply) -> bool:
        file = self._by_etag.get(reply.header("ETag"))
        if file is None or not self._stall.applies_to(request, reply):
            return False
        self._spared = self._spared or file  # The hub asks its faults one request at a time.
        return file is not self._spared

    def apply(self, request: Request, reply: HubReply, gate: Gate) -> Response:
        return self._stall.apply(request, reply, gate)
