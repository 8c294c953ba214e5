"""The keys that plugins of other releases read and write."""

import json

import msgspec

from gpustack_delivery.decisions.chain.state import DownstreamPeer
from gpustack_delivery.peers.messages import PeerProgress, ProgressRequest


def test_a_report_keeps_the_keys_of_earlier_releases() -> None:
    sent = json.loads(msgspec.json.encode(PeerProgress(7, is_root=True, downstream="node-b")))
    assert (sent["head"], sent["follower"]) == (True, "node-b")


def test_a_poll_keeps_the_keys_of_earlier_releases() -> None:
    poll = ProgressRequest(downstream=DownstreamPeer("node-b", "node-c"))
    assert json.loads(msgspec.json.encode(poll)) == {
        "after_bytes": 0,
        "wait_seconds": 0,
        "follower": {
            "node": "node-b",
            "last": "node-c",
            "held_bytes": 0,
            "passed": [],
            "slow": False,
        },
        "lease": None,
    }
