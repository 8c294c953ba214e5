"""A peer's listing must hash to the digest; any other response is the peer's failure."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from gpustack_delivery.api_types.manifest import Manifest, ManifestEntry
from gpustack_delivery.errors import AttemptError
from gpustack_delivery.peers.client import PeerClient
from gpustack_delivery.peers.messages import ProgressRequest
from gpustack_delivery.peers.options import PeerOptions
from tests.unit.peers.harness import fake_peer

GOOD = {"path": "a", "size": 3, "digest": "sha256:" + "b" * 64}
DIGEST = Manifest.of([ManifestEntry("a", 3, GOOD["digest"])]).digest  # type: ignore[arg-type]
NESTED = b'{"entries":' + b"[" * 100_000
ODD_LISTS: tuple[object, ...] = (None, 7, "a", [None], [7], ["a"], [[]], [{}], {"a": 1})
ODD_FIELDS: tuple[object, ...] = (None, [], {}, -1, 1.5, 10**30, "\ud800", "../a", "x" * 5000)
ANSWERS = [
    NESTED,
    b"",
    b"null",
    b"[]",
    b"\xff",
    *(json.dumps({"entries": odd}).encode() for odd in ODD_LISTS),
    *(
        json.dumps({"entries": [GOOD | {name: odd}]}).encode()
        for name in GOOD
        for odd in ODD_FIELDS
    ),
]


@pytest.fixture
def peers(tmp_path: Path) -> Iterator[PeerClient]:
    """Yield a peer client that sends no token."""
    options = PeerOptions(port=1, authentication="none", token_file=tmp_path / "token")
    peers = PeerClient(options)
    yield peers
    peers.close()


def test_a_valid_listing_is_accepted(peers: PeerClient) -> None:
    body = json.dumps({"entries": [GOOD]}).encode()
    with fake_peer(lambda seen, wire: wire.respond(200, body)) as (_, url):
        assert peers.listing(url, DIGEST).digest == DIGEST


@pytest.mark.parametrize("answer", ANSWERS)
def test_an_invalid_listing_is_a_peer_failure(peers: PeerClient, answer: bytes) -> None:
    """A peer's bad response must not fail the download, which can try the next source."""
    with (
        fake_peer(lambda seen, wire: wire.respond(200, answer)) as (_, url),
        pytest.raises(AttemptError, match=r"a listing that|cannot be read"),
    ):
        peers.listing(url, DIGEST)


@pytest.mark.parametrize(
    "answer",
    [NESTED, b"", b"[]", b'{"readable_bytes": "1", "urls": 1}', b'{"offsets":[1.5],"ready":7}'],
)
def test_malformed_progress_or_roster_is_a_peer_failure(peers: PeerClient, answer: bytes) -> None:
    with fake_peer(lambda seen, wire: wire.respond(200, answer)) as (_, url):
        with pytest.raises(AttemptError, match=r"a listing that|cannot be read"):
            peers.progress(url, DIGEST, ProgressRequest(), peers.progress_seconds)
        with pytest.raises(AttemptError, match=r"a listing that|cannot be read"):
            peers.roster(url, DIGEST)
