"""A namespace cannot mount another's private tree just by naming its digest."""

import json
from pathlib import Path

import pytest
import yaml

from gpustack_delivery.__main__ import main
from gpustack_delivery.api_types.resources import MODEL_GRANTS, Json
from gpustack_delivery.decisions.entitlement import REFUSAL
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
    assert ask(node, digest) == REFUSED
    node.hub.gate.set()
    node.mount(digest, token="a")
    assert ask(node, digest) == REFUSED


def test_a_download_leaves_its_namespace_no_right(node: NodeHarness, digest: str) -> None:
    node.mount(digest, token="a")
    withdraw_proof(node)
    eventually(lambda: node.publish(digest, "again") == REFUSED, "the refusal")
    node.restart()
    assert node.publish(digest, "after-a-restart") == REFUSED


def test_an_import_opens_its_model_to_nobody_and_says_how_to_grant_it(
    node: NodeHarness, digest: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    node.mount(digest, token="a")
    cache = ["--cache-root", str(node.cache), str(tmp_path / "medium")]
    assert main(["export", *cache]) == 0
    capsys.readouterr()
    assert main(["import", *cache]) == 0
    assert ask(node, digest) == REFUSED
    _, _, example = capsys.readouterr().err.partition("\n\n")
    node.kube.put(MODEL_GRANTS, yaml.safe_load(example.replace("NAMESPACE", "team-b")))
    node.advance_until(lambda: ask(node, digest) == ("OK", ""))


@pytest.mark.parametrize(
    "fields",
    [
        {"attempt": 0},
        {"attempt": 1, "source": "Peer"},
        {"attempt": 0, "audience": {"scope": "Everyone"}},
        {"attempt": 1, "audience": {"scope": "Namespaces", "namespaces": ["team-b"]}},
    ],
)
def test_no_marker_of_an_earlier_release_gives_access(
    node: NodeHarness, digest: str, fields: Json
) -> None:
    node.mount(digest, token="a")
    node.stop()
    path = node.tree(digest).with_name("marker")
    marker = json.loads(path.read_text())
    del marker["source"], marker["writer"]
    path.write_text(json.dumps(marker | fields))
    withdraw_proof(node)
    node.start()
    assert ask(node, digest) == REFUSED
