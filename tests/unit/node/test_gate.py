"""A namespace cannot mount another's private tree just by naming its digest."""

import json
from pathlib import Path

import pytest

from gpustack_delivery.__main__ import main
from gpustack_delivery.api_types.resources import Json
from gpustack_delivery.decisions.node.access import REFUSAL
from spec_tests.waiting import eventually
from tests.unit.node.harness import NodeHarness

REFUSED = ("PERMISSION_DENIED", REFUSAL)


@pytest.fixture
def digest(node: NodeHarness) -> str:
    """Start a plugin; return a digest that team-a has resolved with a Secret.

    The artifact of team-b has the same digest, but only as its `expectedDigest`.
    """
    node.add_artifact(namespace="team-b", revision="")
    digest = node.add_artifact(secret="hub")
    node.start()
    return digest


def ask(node: NodeHarness, digest: str) -> tuple[str, str]:
    """Send a mount call for a Pod of team-b; return the gRPC code's name and the message."""
    return node.publish(digest, "b", namespace="team-b")


def withdraw_proof(node: NodeHarness) -> None:
    """Replace team-a's artifact, resolved at the hub, by one that only has an `expectedDigest`."""
    node.add_artifact(revision="")


def test_joining_another_namespaces_download_gives_no_access_to_its_tree(
    node: NodeHarness, digest: str
) -> None:
    node.hub.gate.clear()
    node.publish(digest, token="a")
    eventually(lambda: node.hub.fetching == 1, "the download")
    assert ask(node, digest)[0] != "OK"
    node.hub.gate.set()
    node.mount(digest, token="a")
    assert ask(node, digest) == REFUSED
    withdraw_proof(node)
    node.restart()
    assert ask(node, digest) == REFUSED
    assert node.publish(digest, "same-namespace") == ("OK", "")


def test_an_import_opens_a_tree_to_all_namespaces_only_if_it_has_the_files(
    node: NodeHarness, digest: str, tmp_path: Path
) -> None:
    node.mount(digest, token="a")
    cache = ["--cache-root", str(node.cache), str(tmp_path / "medium")]
    assert main(["export", *cache]) == 0
    (config,) = (tmp_path / "medium").rglob("config.json")
    config.parent.chmod(0o755)
    config.rename(tmp_path / "aside")
    assert main(["import", *cache]) == 1
    assert ask(node, digest) == REFUSED
    (tmp_path / "aside").rename(config)
    assert main(["import", *cache]) == 0
    node.advance_until(lambda: ask(node, digest) == ("OK", ""))
    node.restart()
    assert node.publish(digest, "later", namespace="team-b") == ("OK", "")


@pytest.mark.parametrize(
    ("fields", "while_named", "afterwards"),
    [
        ({"attempt": 0}, True, True),
        ({"attempt": 1, "source": "Peer"}, False, True),
        ({"attempt": 1, "source": "Hub"}, False, False),
    ],
    ids=["imported", "from-a-peer", "from-the-hub"],
)
def test_access_to_a_tree_of_an_earlier_release_is_inferred_from_its_marker(
    node: NodeHarness, digest: str, fields: Json, *, while_named: bool, afterwards: bool
) -> None:
    node.mount(digest, token="a")
    node.stop()
    path = node.tree(digest).with_name("marker")
    marker = json.loads(path.read_text())
    del marker["audience"], marker["source"]
    path.write_text(json.dumps(marker | fields))
    node.start()
    assert (ask(node, digest)[0] == "OK") is while_named
    withdraw_proof(node)
    node.restart()
    assert (ask(node, digest)[0] == "OK") is afterwards
