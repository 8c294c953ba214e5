"""Where a world's hub is: below a path, and among hosts whose names are close to its own.

A plain `http://127.0.0.1:PORT` would pass a client that drops the path of its endpoint, or that
sends the token to every host whose name resembles the hub's.
"""

from collections.abc import Mapping
from typing import Final

from emulator.hubs.hub import CONTENT_ADDRESS, Hub
from spec_tests.judging import go_on_without

ENDPOINT_PATH: Final = "/mirrors/hub-1"
HUB_NAME: Final = "hub.models.test"
CONTENT_NAME: Final = f"cdn.{HUB_NAME}"

NEAR_MISSES: Final = (
    f"eu.{HUB_NAME}",
    "models.test",
    "files.models.test",
    f"my{HUB_NAME}",
    f"{HUB_NAME}.mirror.test",
)
"""Other hosts than the hub, a subdomain first.

The hub's own server answers for them, so that not even the port differs.
"""

NAMES: Final = (HUB_NAME, CONTENT_NAME, *NEAR_MISSES)


def addresses(hub_address: str) -> Mapping[str, str]:
    """Return the address of each name that a target has to resolve for its programs."""
    return {**dict.fromkeys(NAMES, hub_address), CONTENT_NAME: CONTENT_ADDRESS}


def near_misses(hub: Hub) -> list[str]:
    """Return endpoints that differ from a hub's only in a similar host name.

    A hub without a name has none, and the test then passes in part.
    """
    if not hub.host_name:
        go_on_without("resolving names that resemble the hub's")
        return []
    return [hub.url.replace(hub.host_name, name) for name in NEAR_MISSES]


def place(hub: Hub, *, named: bool) -> None:
    """Move a hub below the path, and give it its names if the programs can resolve them."""
    hub.endpoint_path = ENDPOINT_PATH
    if named:
        hub.host_name = HUB_NAME
        hub.content_host_name = CONTENT_NAME
