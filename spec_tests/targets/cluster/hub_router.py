"""A reverse proxy in front of the hubs of all parallel test processes (lanes).

They need a common address, because the worker has only one Setting for each kind of hub.

A repository's alias ends in its lane's name (see `aliases`). The router removes that and forwards
the request to the lane's own hub, so that each test has its own faults and its own request log.
"""

import re
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from emulator.http_server import Request, Response, Server
from emulator.hubs import HuggingFaceHub, ModelScopeHub
from spec_tests import contract, hub_names
from spec_tests.targets.cluster.aliases import LANE

MODEL_SCOPE_SETTING: Final = "model-artifact-modelscope-endpoint"
_ALIAS: Final = re.compile(rf"(?P<name>/[^/]+/[^/]+)-(?P<lane>{LANE})\b")


class _AnyToken:
    """A mixin for a hub that accepts every token.

    A request that only checks a token names no repository, so it cannot be routed to a test's hub.
    """

    def find_user(self, token: str) -> str | None:
        return "tester"


class _EmptyHuggingFace(_AnyToken, HuggingFaceHub):
    pass


class _EmptyModelScope(_AnyToken, ModelScopeHub):
    pass


@contextmanager
def routers(address: str, folder: Path) -> Iterator[dict[str, str]]:
    """Serve a router for each kind of hub, and give their URLs by the names of their Settings."""
    kinds = {
        contract.HUB_ENDPOINT_SETTING: _EmptyHuggingFace,
        MODEL_SCOPE_SETTING: _EmptyModelScope,
    }
    with ExitStack() as stack:
        urls = {}
        for setting, kind in kinds.items():
            empty = stack.enter_context(kind(host=address, content_host=address))
            hub_names.place(empty, named=False)
            route = partial(_route, folder / setting, empty.url)
            router = stack.enter_context(Server(route, name="router", host=address))
            urls[setting] = router.url + empty.endpoint_path
        yield urls


def register(folder: Path, setting: str, lane: str, url: str) -> None:
    """Record the URL of a test process's hub in a file, where the router looks it up."""
    (folder / setting).mkdir(exist_ok=True)
    (folder / setting / lane).write_text(url, "utf-8")


def _route(hubs: Path, default_url: str, request: Request) -> Response:
    alias = _ALIAS.search(request.path)
    if alias is None:
        response = _forward(default_url, request, request.target)
        # A refusal would revoke the artifacts that the cluster had before, and an outage does not.
        if response.status < 400:
            return response
        return Response(503)
    url = (hubs / alias["lane"]).read_text("utf-8")
    response = _forward(url, request, request.target.replace(alias[0], alias["name"], 1))
    for index, (name, value) in enumerate(response.headers):
        # A next page and a relative redirect lead back here. A signed URL does not.
        if name == "Link" or (name == "Location" and value.startswith("/")):
            response.headers[index] = name, value.replace(alias["name"], alias[0], 1)
    return response


def _forward(url: str, request: Request, target: str) -> Response:
    """Forward a request to a hub. If the hub does not respond, drop the client's connection."""
    try:
        with closing(HTTPConnection(urlsplit(url).netloc)) as hub:
            hub.request(request.method, target, request.body or None, dict(request.headers.items()))
            answer = hub.getresponse()
            headers = [pair for pair in answer.getheaders() if pair[0] != "Transfer-Encoding"]
            return Response(answer.status, headers, answer.read())
    except OSError, HTTPException:
        return Response(body=lambda _: None)
