"""peer-sync#what-a-peer-serves: listings and files of published trees, and nothing else."""

import json
import ssl
from contextlib import closing, suppress
from urllib.parse import quote

import pytest

from emulator.hubs.broken_bodies import Stall
from spec_tests.conditions import stalled
from spec_tests.contract import one_file, pseudo_random
from spec_tests.judging import ADDITION, WITH_ADDITION, judging
from spec_tests.node_steps import DISK, model, ready_names, use_once
from spec_tests.peers import FakePeer, PeerClient, file_path, listing_of, tree_path
from spec_tests.scenario import World, Worlds
from spec_tests.strict_dict import StrictDict
from spec_tests.targets.loopback import free_port
from spec_tests.worlds import TINY

pytestmark = pytest.mark.feature("peer-sync")
ESCAPES = (
    "tokenizer/../config.json/../../marker",
    "/etc/passwd",
    "//etc/passwd",
    "%2e%2e%2fmarker",
    "%2Fetc%2Fpasswd",
    "%252e%252e/marker",
    "..%5cmarker",
    "config.json%00",
    "./marker",
    "",
)


@pytest.fixture
def world(worlds: Worlds) -> World:
    """Give a world of one node, whose peer port is open."""
    return worlds(peer_port=free_port())


@pytest.mark.rule("PS-SRV-01", "PS-SRV-03")
@pytest.mark.peers
def test_a_listing_is_the_published_manifest(world: World) -> None:
    """A node publishes two trees, one of them from a peer, and restarts. It lists each with the
    path, size and digest of every file, and serves each file only under its own tree.
    """
    kept = world.artifact()
    pulled = model(world, "pulled")
    world.node.mount(kept)
    with FakePeer(world, "honest", pulled.tree):
        use_once(world, pulled)
    world.node.restart_plugin()
    world.node.mount(kept, pod="second")
    world.advance(0)  # The peer port may open later than the CSI socket.
    client = PeerClient(world, "node-a")
    for artifact in (kept, pulled):
        status, body, _ = client.get(tree_path(artifact.digest))
        assert status == 200, f"the HTTP status of the listing of {artifact.name!r} after a restart"
        reported = StrictDict(json.loads(body), "the listing")
        honest = listing_of(artifact.tree)
        assert reported["digest"] == artifact.digest, "the listing's digest"
        found = {entry["path"]: entry for entry in reported["entries"]}
        expected = {entry["path"]: entry for entry in honest["entries"]}
        assert found == expected, f"the entries in the listing of {artifact.name!r}"
        file = artifact.tree.files[0]
        status, body, _ = client.get(file_path(artifact.digest, file.path))
        assert status == 200, f"the HTTP status of {file.path}"
        assert body == file.content, f"the body of {file.path}"
    with judging("PS-SRV-03"):
        status = client.status(file_path(pulled.digest, "config.json"))
        assert status >= 400, "the HTTP status of one tree's file under another tree's digest"


@pytest.mark.rule("PS-SRV-02", "PS-SRV-03")
@pytest.mark.peers
def test_a_plugin_outlives_its_trees_and_its_token(worlds: Worlds) -> None:
    """A node pulls a tree from a peer and serves it. Within 15 minutes the tree is collected, and
    the plugin's first peer token is replaced and expires. The node no longer serves that tree, and
    sends a valid token when it pulls another.
    """
    world = worlds(peer_port=free_port(), disk_bytes=DISK, peer_token_seconds=600)
    early = model(world, "early")
    late = model(world, "late")
    client = PeerClient(world, "node-a")
    with FakePeer(world, "first", early.tree):
        use_once(world, early)
    paths = (tree_path(early.digest), file_path(early.digest, "early-0.bin"))
    for path in paths:
        client.get(path)  # A plugin may remember what it has served.
    world.node.disk.fill(90)
    world.advance(480)
    world.backend.renew_peer_token(world.node.name)
    world.advance(421)
    with judging("PS-SRV-03"):
        if not ready_names(world, early):  # collection belongs to another level
            for path in paths:
                assert client.status(path) >= 400, f"the HTTP status of {path} after its collection"
    with judging("PS-SRV-02"):
        world.node.disk.fill(20)
        with FakePeer(world, "second", late.tree) as peer:
            use_once(world, late)
        tokens = (header.removeprefix("Bearer ") for header in peer.credentials)
        statuses = {client.status(tree_path(late.digest), token) for token in tokens}
        assert statuses == {200}, (
            "the HTTP status that a peer port gives the token which the plugin sent 7 minutes "
            "after its token file was renewed"
        )


@pytest.mark.rule("PS-SRV-01")
def test_a_file_is_served_whole_or_by_range(world: World) -> None:
    """A peer asks for a whole file, and for ranges at its start, middle and end. Each answer has
    exactly those bytes, and a range beyond the end gets 416. The file's name has special
    characters, and is found however the client escapes them.
    """
    name = "files/q4+lora é=%41.bin"
    size = 300_000
    content = pseudo_random(size, seed=1)
    artifact = world.artifact(repository=world.repository("acme/odd", one_file(name, content)))
    world.node.mount(artifact)
    client = PeerClient(world, "node-a")
    path = file_path(artifact.digest, name)
    # Python escapes + and =, and Go does not. Hexadecimal digits may have either case.
    for escaped in (quote(name), quote(name, safe="/+="), quote(name).lower()):
        status, body, _ = client.get(f"{tree_path(artifact.digest)}/files/{escaped}")
        assert status == 200, f"the HTTP status of the file {name!r}, requested as {escaped}"
        assert body == content, f"the body of {escaped} without a Range"
    for asked, start, end in (
        ("bytes=0-0", 0, 1),
        ("bytes=100-199", 100, 200),
        (f"bytes={size - 5}-", size - 5, size),
        ("bytes=-7", size - 7, size),
        (f"bytes=10-{size + 10}", 10, size),
    ):
        status, body, headers = client.get(path, headers={"Range": asked})
        assert status == 206, f"the HTTP status for {asked}"
        assert body == content[start:end], f"the body for {asked}"
        assert headers["Content-Range"] == f"bytes {start}-{end - 1}/{size}", (
            f"Content-Range for {asked}"
        )
    status, _, headers = client.get(path, headers={"Range": f"bytes={size}-"})
    assert status == 416, "the HTTP status for a range beyond the end"
    assert headers["Content-Range"] == f"bytes */{size}", "Content-Range for a range beyond the end"


@pytest.mark.rule("PS-SRV-01")
@ADDITION
def test_an_unsupported_range_gets_the_whole_file(world: World) -> None:
    """A Range header has several ranges, a reversed range, another unit or no valid syntax. The
    answer is 200 with the whole file.
    """
    world.node.mount(world.artifact())
    client = PeerClient(world, "node-a")
    content = TINY.contents()["model.safetensors"]
    path = file_path(TINY.digest, "model.safetensors")
    for asked in ("bytes=0-0,5-9", "bytes=5-2", "items=0-1", "bytes=-", "bytes=a-b", "0-1"):
        status, body, headers = client.get(path, headers={"Range": asked})
        assert status == 200, f"the HTTP status for {asked}"
        assert body == content, f"the body for {asked}"
        assert "Content-Range" not in headers, f"the response's headers for {asked}"


@pytest.mark.rule("PS-SRV-01", "PS-SRV-03")
@WITH_ADDITION
def test_only_published_trees_are_served(world: World, *, addition: bool) -> None:
    """A peer asks for malformed and unknown digests, for an unknown file and for a directory. Each
    gets an error. Beyond the contract, it must be 400 or 404 with a JSON body.
    """
    world.node.mount(world.artifact())
    client = PeerClient(world, "node-a")
    cases = [
        ("/peer/v1/trees/" + "g" * 64, 400),
        ("/peer/v1/trees/" + TINY.digest, 400),
        ("/peer/v1/trees/" + TINY.digest[7:].upper(), 400),
        ("/peer/v1/trees/" + "0" * 64, 404),
        (file_path("sha256:" + "0" * 64, "config.json"), 404),
        (file_path(TINY.digest, "missing.json"), 404),
        (file_path(TINY.digest, "tokenizer"), 404),
    ]
    if addition:
        cases += [("/", 404), ("/metrics", 404)]
    for path, expected in cases:
        status, body, _ = client.get(path)
        assert status >= 400, f"the HTTP status of GET {path}"
        if addition:
            assert status == expected, f"the HTTP status of GET {path}"
            assert set(json.loads(body)) == {"error"}, f"the JSON keys of GET {path}"


@pytest.mark.rule("PS-SRV-03")
@pytest.mark.peers
def test_an_unfinished_download_is_not_served(worlds: Worlds) -> None:
    """A node's download has finished its small files, and is held up in the weights. The tree's
    listing and files are refused until it is published.
    """
    world = worlds(nodes=("node-a", "node-b"), peer_port=free_port())
    world.hub.faults.add(Stall(offset=1000), path="model.safetensors")
    artifact = world.artifact()
    world.node.publish(world.node.call(artifact))
    stalled(world)
    world.advance(1)
    client = PeerClient(world, "node-a")
    assert client.status(tree_path(artifact.digest)) >= 400, (
        "the HTTP status of the listing during the download"
    )
    assert client.status(file_path(artifact.digest, "config.json")) >= 400, (
        "the HTTP status of a finished file during the download"
    )
    world.hub.faults.clear()
    world.node.mount(artifact)
    assert client.status(tree_path(artifact.digest)) == 200, (
        "the HTTP status of the listing after the publication"
    )


@pytest.mark.rule("PS-SRV-03")
@WITH_ADDITION
def test_path_traversal_is_refused(world: World, *, addition: bool) -> None:
    """A peer asks for paths with dots, absolute paths and their encodings. Some of them lead to a
    file in the cache's root, however deep a tree lies below it. None is answered with a file.
    """
    world.node.mount(world.artifact())
    client = PeerClient(world, "node-a")
    outside = world.node.cache_root / "outside"
    outside.write_bytes(b"no part of a tree")
    upwards = [
        start + step * depth + outside.name
        for start, step in (("", "../"), ("", "..%2F"), ("tokenizer/%2E%2E/", "%2E%2E/"))
        for depth in range(1, 7)
    ]
    for escape in (*ESCAPES, *upwards, quote(str(outside), safe="")):
        # A redirect is allowed, because Go's router answers with one to the cleaned path.
        status, body, _ = client.get(f"{tree_path(TINY.digest)}/files/{escape}")
        assert status >= 300, f"the HTTP status of the file {escape!r}"
        if addition:
            assert status in {400, 404}, f"the HTTP status of the file {escape!r}"
            assert set(json.loads(body)) == {"error"}, f"the JSON keys of the error for {escape!r}"


@pytest.mark.rule("PS-SRV-03")
@ADDITION
def test_a_symlink_in_a_tree_is_not_followed(world: World) -> None:
    """A file and a directory of a published tree are replaced by symbolic links that lead to other
    files of the same size. The plugin does not serve those files.
    """
    tree = world.node.tree(world.node.mount(world.artifact()))
    world.advance(0)  # A plugin may still read the tree after it has answered the mount.
    outside = world.node.cache_root / "outside"
    outside.mkdir()
    paths = ("config.json", "tokenizer/vocab.txt")
    planted = {path: b"x" * len(TINY.contents()[path]) for path in paths}
    for path, content in planted.items():
        (outside / path.rpartition("/")[2]).write_bytes(content)
    # The plugin keeps running, because a check at its start would hide how it opens a file. It may
    # therefore notice the change halfway, and discard or repair the tree, which is correct too.
    with suppress(FileNotFoundError, FileExistsError):
        for directory in (tree, tree / "tokenizer"):
            directory.chmod(0o755)
        (tree / "config.json").unlink()
        (tree / "config.json").symlink_to(outside / "config.json")
        (tree / "tokenizer/vocab.txt").unlink()
        (tree / "tokenizer").rmdir()
        (tree / "tokenizer").symlink_to(outside)
    client = PeerClient(world, "node-a")
    served = [p for p in paths if client.get(file_path(TINY.digest, p))[1] == planted[p]]
    assert served == [], "the paths for which the plugin served a file from outside the tree"


@pytest.mark.rule("PS-SRV-01")
def test_file_requests_over_the_stream_limit_are_queued(worlds: Worlds) -> None:
    """One stream is allowed, and a file of another tree is requested while a large one is being
    read. That request waits until the first has ended, and listings are answered meanwhile.
    """
    world = worlds(peer_port=free_port(), peer_streams=1)
    tree = one_file("big.safetensors", pseudo_random(16 << 20, seed=3))
    world.node.mount(world.artifact(repository=world.repository("acme/big", tree)))
    client = PeerClient(world, "node-a")
    path = file_path(tree.digest, "big.safetensors")
    content = tree.files[0].content
    other = model(world, "other", 10)
    use_once(world, other)
    first = client.connection()
    second = client.connection()
    try:
        first.request("GET", path, headers=client.headers())
        answer = first.getresponse()
        first_chunk = answer.read(1 << 16)
        ranged = {**client.headers(), "Range": "bytes=0-9"}
        second.request("GET", file_path(other.digest, "other-0.bin"), headers=ranged)
        for _ in range(5):  # after five round trips the second request still has no response
            assert client.status(tree_path(tree.digest)) == 200, (
                "the HTTP status of a listing while the only stream is busy"
            )
        second.sock.settimeout(0)
        with suppress(ssl.SSLWantReadError):
            second.sock.recv(1)
            raise AssertionError(
                "with maxServingStreams=1 a second file must wait, but got an answer"
            )
        second.sock.settimeout(30)
        assert first_chunk + answer.read() == content, "the body of the first response"
        waited = second.getresponse()
        assert waited.status == 206, "the HTTP status of the request that waited"
        assert waited.read() == other.tree.files[0].content, "the body of the request that waited"
    finally:
        first.close()
        second.close()


@pytest.mark.rule("PS-SRV-01")
def test_a_client_disconnect_releases_its_stream(worlds: Worlds) -> None:
    """One stream is allowed. Requests fail with 404 and 416, and clients disconnect in mid-file.
    Each releases the stream, so the next request is answered.
    """
    world = worlds(peer_port=free_port(), peer_streams=1)
    tree = one_file("big.safetensors", pseudo_random(16 << 20, seed=3))
    world.node.mount(world.artifact(repository=world.repository("acme/big", tree)))
    client = PeerClient(world, "node-a")
    path = file_path(tree.digest, "big.safetensors")
    try:
        client.get(file_path(tree.digest, "missing.json"))
        client.get(path, headers={"Range": f"bytes={tree.size_bytes}-"})
        for _ in range(3):
            with closing(client.connection()) as leaving:
                leaving.request("GET", path, headers=client.headers())
                leaving.getresponse().read(1000)
        status = client.get(path, headers={"Range": "bytes=0-9"})[0]
    except TimeoutError:
        raise AssertionError("the only stream must be free, but a request waited 30 s") from None
    assert status == 206, "the HTTP status of a range after failed and aborted requests"
