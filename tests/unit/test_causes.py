"""A network failure gets the same cause and remedy for every server and every kind of request."""

import socket
import struct
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from functools import partial

import pytest

from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.api_types.patterns import EVERYTHING, FileSelection
from gpustack_delivery.causes import AT_CONTENT_HOST, OF_ARTIFACT, OF_NODE, Cause, remedy
from gpustack_delivery.decisions.node.reporting import failure_message
from gpustack_delivery.download.origin import Origin as Download
from gpustack_delivery.download.responses import RetryableError
from gpustack_delivery.download.source import Wanted
from gpustack_delivery.errors import AttemptError, SourceError
from gpustack_delivery.host.linux import SystemClock
from gpustack_delivery.net.http import Http
from gpustack_delivery.node.attempt_errors import listing_error
from gpustack_delivery.ports import SourceClient
from gpustack_delivery.sources.api import unavailable
from gpustack_delivery.sources.buckets.client import Buckets
from gpustack_delivery.sources.huggingface import HuggingFace
from gpustack_delivery.sources.modelscope import ModelScope
from gpustack_delivery.sources.oci import Registries
from gpustack_delivery.worker.controllers.artifact_sources import step_failure
from tests.unit.fakes import refusing_address
from tests.unit.origin import (
    HANG_UP,
    Handler,
    Origin,
    ReceivedRequest,
    ResponseWriter,
    tls_context_and_ca,
)

COMMIT = "a" * 40
FILE = ManifestEntry("canary.bin", 100, "sha256:" + "b" * 64)
REPOSITORY = "canary/model"
S3_DENIAL = b"<Error><Code>AccessDenied</Code></Error>"
PAGE = {"Content_Type": "text/html"}


def answering(status: int, **headers: str) -> Handler:
    """Return a handler that always sends one response, whose body no error message may quote."""
    return lambda _seen, wire: wire.respond(status, b"<p>canary", **headers)


def resetting(_seen: ReceivedRequest, wire: ResponseWriter) -> str:
    """Close with a TCP reset."""
    wire._sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    return HANG_UP


def serving(handler: Handler, *, tls: bool = False) -> Callable[[ExitStack], str]:
    """Return a function that starts a server and gives its URL."""
    return lambda stack: (
        stack.enter_context(Origin(handler, tls_context_and_ca()[0] if tls else None)).url
    )


FAILURES: dict[Cause, Callable[[ExitStack], str]] = {
    Cause.REFUSED: lambda stack: f"http://{stack.enter_context(refusing_address())}",
    Cause.RESET: serving(resetting),
    Cause.UNKNOWN_AUTHORITY: serving(answering(200), tls=True),
    Cause.PROXY_LOGIN: serving(answering(407)),
    Cause.RATE_LIMIT: serving(answering(429, Retry_After="3000")),
    Cause.SERVER_ERROR: serving(answering(503, **PAGE)),
    Cause.WEB_PAGE: serving(answering(200, **PAGE)),
}
OF_A_HUB = {
    Cause.INACCESSIBLE: serving(answering(401)),
    Cause.GATED: serving(answering(403, X_Error_Code="GatedRepo", **PAGE)),
    Cause.WEB_PAGE: serving(answering(403, **PAGE)),
    Cause.REDIRECT_LOOP: serving(lambda seen, wire: wire.respond(302, Location=seen.target)),
}
CASES = [
    *(
        (party, cause, start)
        for party in ("Hugging Face", "ModelScope", "S3", "OCI", "token service", "content host")
        for cause, start in FAILURES.items()
    ),
    *(("Hugging Face", *case) for case in OF_A_HUB.items()),
    ("OCI", Cause.REDIRECT_LOOP, OF_A_HUB[Cause.REDIRECT_LOOP]),
    ("OCI", Cause.INACCESSIBLE, serving(answering(401, WWW_Authenticate='Basic realm="r"'))),
    ("S3", Cause.UNREADABLE, serving(lambda _, wire: wire.respond(403, S3_DENIAL))),
    *((party, Cause.STAND_IN, serving(answering(404))) for party in ("S3", "OCI")),
    ("content host", Cause.BLOCKED, serving(answering(403))),
]


@dataclass
class Asked:
    """Sends the worker's and a node's requests to a model source that has a failing server."""

    http: Http
    hub: SourceClient
    repository: str = REPOSITORY
    commit: str = COMMIT

    def requests(self, party: str) -> Iterator[Callable[[], object]]:
        """Yield a function for each of the worker's requests that reach the failing `party`.

        A node also sends the request for the listing.
        """
        hub = self.hub
        repository = self.repository
        commit = self.commit
        if party == "content host":
            yield lambda: hub.read_file(repository, commit, FILE, None)
            return
        yield lambda: hub.resolve(repository, "main", None)
        yield lambda: hub.probe(repository, commit, None, EVERYTHING)
        yield lambda: hub.list_tree(repository, commit, None, FileSelection())

    def download(self) -> AttemptError:
        """Request a file as a node does, and return the failure."""
        hub = self.hub
        repository = self.repository
        url = hub.file_url(repository, self.commit, FILE)
        signer = hub.signer(repository, None)
        with pytest.raises((AttemptError, RetryableError)) as caught:
            Download(self.http, SystemClock(), lambda _: url, lambda: signer).open(
                Wanted(FILE, 0, FILE.size_bytes)
            )
        failure = caught.value
        return failure if isinstance(failure, AttemptError) else failure.final()  # type: ignore[attr-defined]


def source(party: str, url: str, stack: ExitStack) -> Asked:
    """Return a model source in which `party`, such as the token service, is the server at `url`."""
    http = stack.enter_context(closing(Http(environment={})))
    options = ""
    if party == "content host":
        url = serving(answering(302, Location=f"{url}/blob?signature=canary"))(stack)
    if party == "token service":
        url = serving(answering(401, WWW_Authenticate=f'Bearer realm="{url}/token"'))(stack)
        options = " host=127.0.0.1:*"
    if party == "S3":
        return Asked(http, Buckets(f"lake={url}", http), f"lake/{REPOSITORY}")
    if party in {"OCI", "token service"}:
        repository = f"{url.partition('//')[2]}/{REPOSITORY}"
        return Asked(http, Registries(url + options, http), repository, FILE.digest)
    hub_class = ModelScope if party == "ModelScope" else HuggingFace
    return Asked(http, hub_class(url, http))


@pytest.mark.parametrize(
    ("party", "cause", "start"), CASES, ids=[f"{party}-{cause.name}" for party, cause, _ in CASES]
)
def test_artifact_and_node_statuses_name_the_cause_and_its_remedy(
    party: str, cause: Cause, start: Callable[[ExitStack], str]
) -> None:
    """The host is in the artifact's condition and the plugin's log, but not in a node's status."""
    with ExitStack() as stack:
        url = start(stack)
        asked = source(party, url, stack)
        on_node = []
        for request in asked.requests(party):
            with pytest.raises(SourceError) as caught:
                request()
            condition = step_failure(caught.value).message
            if party == "content host":
                host = "127.0.0.1"
            else:
                host = url.partition("//")[2]
            assert condition.startswith(f"asking {host}")
            assert cause in condition
            assert " without a proxy: " in condition
            assert condition.endswith(f"; {remedy(cause, OF_ARTIFACT)}")
            assert (AT_CONTENT_HOST in condition) == (party == "content host")
            assert "canary" not in condition
            on_node.append(listing_error(caught.value, ""))
        # A download words these statuses alike for all kinds of source.
        if cause not in {Cause.UNREADABLE, Cause.STAND_IN}:
            on_node.append(asked.download())
    for fault in on_node:
        status = failure_message(fault.reason, str(fault), fault.cause)
        assert status.endswith(f"; {remedy(cause, OF_NODE)}")
        assert cause in status
        assert "(without a proxy)" in status
        assert ("token service" in status) == (party == "token service")
        assert not any(word in status for word in ("canary", "127.0.0.1"))
        assert "127.0.0.1" in fault.detail
        assert "signature" not in fault.detail


@pytest.mark.parametrize("party", ["Hugging Face", "ModelScope"])
@pytest.mark.parametrize("answer", [answering(403, **PAGE), answering(502), resetting])
def test_a_failure_says_that_it_went_through_a_proxy(party: str, answer: Handler) -> None:
    route = "through the proxy in the environment's HTTP_PROXY"
    with Origin(answer) as proxy, closing(Http(environment={"HTTP_PROXY": proxy.url})) as http:
        hub_class = ModelScope if party == "ModelScope" else HuggingFace
        asked = Asked(http, hub_class("http://hub.example", http))
        for request in asked.requests(party):
            with pytest.raises(SourceError) as caught:
                request()
            assert step_failure(caught.value).message.startswith(f"asking hub.example {route}: ")
            assert route in str(listing_error(caught.value, ""))
        assert route in str(asked.download())


@pytest.mark.parametrize(
    ("hub_class", "answer", "foreign"),
    [
        (HuggingFace, answering(403, **PAGE), True),
        (HuggingFace, answering(404), True),
        (HuggingFace, lambda _, wire: wire.respond(403, b'{"error": "blocked by policy"}'), True),
        (HuggingFace, answering(403, X_Error_Code="GatedRepo", **PAGE), False),
        (HuggingFace, answering(401, X_Error_Message="Invalid credentials"), False),
        (ModelScope, answering(403, **PAGE), True),
        (ModelScope, lambda _, wire: wire.respond(403, b'{"Code": 10010200001}'), False),
    ],
)
def test_a_hubs_own_refusal_is_told_from_a_proxys(
    hub_class: Callable[[str, Http], SourceClient], answer: Handler, *, foreign: bool
) -> None:
    """That holds for a listing, and for a file, of which a check reads no body."""
    with Origin(answer) as server, closing(Http(environment={})) as http:
        asked = Asked(http, hub_class(server.url, http))
        proof = partial(asked.hub.prove, REPOSITORY, COMMIT, [FILE], None)
        for request in (*asked.requests("hub"), proof):
            with pytest.raises(SourceError) as caught:
                request()
            assert step_failure(caught.value).foreign == foreign


def test_every_cause_has_a_remedy() -> None:
    """Each `Cause` has advice, which is not added to a message that merely quotes its words."""
    for cause in Cause:
        assert remedy(cause, OF_ARTIFACT)
        assert step_failure(unavailable(f"no '{cause}'")).message == f"no '{cause}'"


def test_a_nodes_status_names_no_file() -> None:
    """A path in a listing error reaches the artifact's owner and the log, but not the status."""
    fault = listing_error(unavailable("the hub's folder canary is empty"), "")
    assert "canary" not in str(fault)
    assert "canary" in fault.detail
    assert "canary" in fault.for_owner
