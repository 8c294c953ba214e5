"""A hub whose endpoint has no path, and other servers whose URLs begin like that endpoint.

The path of a world's usual endpoint hides one mistake: a client that compares a URL with its
endpoint as text is only fooled if the endpoint ends with its host or port.
"""

from base64 import b64decode
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Final

from emulator.contracts import Json
from emulator.hubs.hub import Hub
from emulator.hubs.request_log import LoggedRequest
from spec_tests.contract import ExpectedFile, ExpectedTree
from spec_tests.hub_names import NEAR_MISSES
from spec_tests.hub_routes import new_hub
from spec_tests.scenario import World
from spec_tests.targets import Unsupported
from spec_tests.worlds import OTHER_HOST, HubRepository

_PORT_TRIES: Final = 20


@dataclass(frozen=True, slots=True)
class BareHub:
    """The servers of `bare_hub`."""

    world: World
    kind: str
    hub: Hub
    other_host: Hub
    other_port: Hub
    """A server on the hub's host, whose port is the hub's with one more digit."""

    @property
    def disguised_host(self) -> str:
        """Return a URL of the other host, with the hub's host and port as user and password."""
        return f"{self.hub.url}@{self.other_host.origin.partition('//')[2]}"

    def private(self, name: str) -> tuple[HubRepository, Json]:
        """Add a private repository; return it with the spec of an artifact that is named `name`."""
        token = f"token-of-{name}"
        self.hub.add_token(token, user=name)
        file = ExpectedFile(f"{name}.json", name.encode(), lfs=self.kind == "modelScope")
        served, tree = self.world.served(ExpectedTree((file,)))
        path = f"acme/{name}"
        found = self.hub.add_repository(path, served.contents(), private=True, readers=[name])
        branch = self.hub.default_branch
        commit = found.resolve(branch)
        assert commit is not None, f"the emulated hub has no branch {branch}"
        source = {"repository": path, "revision": branch, "secretRef": {"name": f"{name}-token"}}
        return HubRepository(path, commit.id, tree, found, token), {"source": {self.kind: source}}

    def requests_elsewhere(self) -> list[LoggedRequest]:
        """Return the requests to any other host or port than the endpoint's."""
        similar = [each for each in self.hub.requests.entries() if each.host_name in NEAR_MISSES]
        return [*self.other_host.requests.entries(), *self.other_port.requests.entries(), *similar]

    def leaks(self, token: str) -> list[str]:
        """Return the requests elsewhere that had a token, be it as the password of git."""
        requests = self.requests_elsewhere()
        return [each.line() for each in requests if each.carries(token) or token in _login(each)]


@contextmanager
def bare_hub(world: World, kind: str) -> Iterator[BareHub]:
    """Serve a hub of the kind `huggingFace` or `modelScope`, for the caller to configure."""
    with world.another_hub(host=OTHER_HOST) as other_host:
        for _ in range(_PORT_TRIES):
            with world.another_hub() as other_port, ExitStack() as stack:
                hub = new_hub(world, kind, other_port.content_address, port=other_port.port // 10)
                hub.endpoint_path = ""
                hub.host_name = other_port.host_name = world.hub.host_name
                try:
                    stack.enter_context(hub)
                except OSError:  # The shorter port is taken.
                    continue
                yield BareHub(world, kind, hub, other_host, other_port)
                return
    raise Unsupported("the suite found no two free ports of which one begins like the other")


def _login(request: LoggedRequest) -> str:
    """Return the user and password of a request with basic authentication, or else ""."""
    scheme, _, encoded = (request.headers.get("Authorization") or "").partition(" ")
    return b64decode(encoded).decode("latin-1") if scheme.lower() == "basic" else ""
