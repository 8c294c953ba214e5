"""A hub that can be reached only by using a proxy, a CA bundle and a token together."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final
from urllib.parse import urlsplit

import pytest

from emulator.certificates import Authority
from emulator.contracts import Json
from emulator.hubs.hub import NAME
from emulator.hubs.modelscope import ModelScopeHub
from emulator.hubs.proxy import Proxy
from emulator.hubs.wrong_answers import Redirect
from spec_tests.authorities import trust
from spec_tests.model_scope import as_listed
from spec_tests.scenario import World
from spec_tests.worlds import TINY, HubRepository

BY_EITHER_ROUTE: Final = pytest.mark.parametrize("route", ["proxy", "noProxy"])
MODEL_SCOPE: Final = pytest.param("modelScope", marks=pytest.mark.feature("modelscope"))


@dataclass(frozen=True, slots=True)
class RoutedHub:
    """A private repository on the hub of `routed_hub`, and the configuration that reaches it."""

    hub: Any
    repository: HubRepository
    spec: Json
    """The spec of the repository's artifact, which has to be named `model`."""
    endpoint: str
    proxy: Proxy
    no_proxy: str
    bundle: str

    def assert_bypassed(self) -> None:
        """Check that no request went through the proxy to the hub's IP address and port."""
        address = urlsplit(self.hub.url).netloc
        asked = [entry.path for entry in self.proxy.requests.entries() if entry.path == address]
        assert asked == [], f"tunnels to the hub, whose noProxy is {self.no_proxy}"


@contextmanager
def routed_hub(world: World, kind: str, route: str) -> Iterator[RoutedHub]:
    """Serve a hub with a private CA, of the kind `huggingFace` or `modelScope`.

    With the route `proxy` it has a name that only the proxy can resolve. With `noProxy` it has an
    address that bypasses the proxy. In both cases it redirects a download of config.json to a
    server that only the proxy can resolve.
    """
    authority = Authority("a private authority")
    with (
        world.another_hub(authority=authority) as mirror,
        new_hub(world, kind, mirror.content_address, authority=authority) as hub,
    ):
        ports = [hub.port, mirror.port]
        named_hub, named_mirror = (f"https://{NAME}:{port}{hub.endpoint_path}" for port in ports)
        mirror.add_repository("acme/copy", TINY.contents())
        copy = f"{named_mirror}/acme/copy/resolve/main/config.json"
        hub.faults.add(Redirect(copy), path="config.json", method="GET")
        token = "token-of-the-routed-hub"
        hub.add_token(token, user="me")
        mirror.add_token(token, user="me")  # NS-DL-23 judges where the token may go.
        found = hub.add_repository("acme/routed", TINY.contents(), private=True, readers=["me"])
        tree = as_listed(TINY) if kind == "modelScope" else TINY
        branch = hub.default_branch
        source = {
            "repository": "acme/routed",
            "revision": branch,
            "secretRef": {"name": "model-token"},
        }
        if route == "proxy":
            endpoint = named_hub
            no_proxy = "other.test"
        else:
            endpoint = hub.url
            no_proxy = f"other.test,{world.address}"
        routes = {f"{NAME}:{port}": (world.address, port) for port in ports}
        with Proxy(clock=world.backend.clock, host=world.address, routes=routes) as proxy:
            yield RoutedHub(
                hub=hub,
                repository=HubRepository(
                    "acme/routed", found.resolve(branch).id, tree, found, token
                ),
                spec={"source": {kind: source}},
                endpoint=endpoint,
                proxy=proxy,
                no_proxy=no_proxy,
                bundle=trust(world, authority),
            )


def new_hub(world: World, kind: str, content_host: str, **options: Any) -> Any:
    """Return a hub of either kind beside the world's; `options` are those of `Hub`."""
    if kind == "huggingFace":
        return world.another_hub(**options)
    hub = ModelScopeHub(
        clock=world.backend.clock, host=world.address, content_host=content_host, **options
    )
    hub.endpoint_path = world.hub.endpoint_path
    return hub
