"""The division of a namespace's budget among its prefetches."""

import random
from dataclasses import replace
from typing import Any

import pytest

from gpustack_delivery.api_types.node_store import ModelState
from gpustack_delivery.api_types.stores import BindingSpec
from gpustack_delivery.decisions.prefetches.allotment import Request, Share, allot, pinned_nodes
from tests.unit.decisions.builders import DIGEST, OTHER, entry, prefetch


def request(name: str, nodes: str, quota: int = 2, **more: Any) -> Request:
    """Return a pinned prefetch of a model of one byte, on nodes that are named by one letter."""
    binding = BindingSpec(("pool",), quota, allow_pinned=True)
    subject = prefetch(name, retention={"pinned": True})
    return replace(Request(subject, binding, DIGEST, 1, frozenset(nodes)), **more)


def allotted(shares: dict[str, Share]) -> dict[str, str]:
    return {name: "".join(sorted(share.allotted)) for name, share in shares.items()}


def test_one_model_is_charged_for_the_nodes_of_all_its_prefetches() -> None:
    shares = allot([request("x", "a"), request("y", "ab"), request("z", "c")], {})
    assert allotted(shares) == {"x": "a", "y": "ab", "z": ""}
    assert shares["z"].over_budget == {"c"}
    assert pinned_nodes(shares.values()) == {DIGEST: {"a", "b"}}


@pytest.mark.parametrize(
    "change",
    [
        {"prefetch": prefetch("x")},
        {"binding": BindingSpec(("pool",), 2)},
        {"binding": None},
        {"digest": None},
    ],
)
def test_a_pin_needs_retention_permission_and_digest(change: dict[str, Any]) -> None:
    assert pinned_nodes(allot([request("x", "a", **change)], {}).values()) == {}


@pytest.mark.parametrize("has_last_shares", [True, False])
@pytest.mark.parametrize(
    ("lapsed", "quota", "nodes"), [("a", 2, "b"), ("ab", 2, ""), ("ab", 3, "c")]
)
def test_a_lapse_warms_no_further_node(lapsed, quota, nodes, has_last_shares) -> None:
    last = allot([request("x", "abcde")], {}) if has_last_shares else {}
    later = request("x", "abcde", quota, lapsed=frozenset(lapsed))
    assert allotted(allot([later], last)) == {"x": nodes}


def test_a_lapsed_copy_leaves_its_place_to_another_prefetch() -> None:
    other = request("y", "c", digest=OTHER)
    before = allot([request("x", "ab"), other], {})
    shares = allot([request("x", "ab", lapsed=frozenset("a")), other], before)
    assert allotted(shares) == {"x": "b", "y": "c"}
    assert not shares["x"].over_budget


def test_a_dead_node_without_a_copy_gets_only_a_spare_place() -> None:
    before = allot([request("x", "abc")], {})
    dead = request("x", "abc", dead=frozenset("ab"), entries={"b": entry()})
    assert allotted(allot([dead], before)) == {"x": "bc"}
    assert allotted(allot([request("x", "ab", dead=frozenset("a"))], {})) == {"x": "ab"}


def test_a_smaller_quota_keeps_the_finished_copies() -> None:
    entries = {"b": entry(ModelState.DOWNLOADING), "c": entry()}
    before = allot([request("x", "abc", 3)], {})
    assert allotted(allot([request("x", "abc", 1, entries=entries)], before)) == {"x": "c"}


def test_a_size_that_becomes_known_displaces_nothing() -> None:
    settled = request("y", "ab", digest=OTHER)
    before = allot([request("x", "a", size_bytes=0), settled], {})
    assert allotted(allot([request("x", "a"), settled], before)) == {"x": "", "y": "ab"}


def test_another_namespaces_pin_wins_no_place_under_a_new_leader() -> None:
    short = {"conditions": [{"type": "Degraded", "status": "True", "reason": "OverBudget"}]}
    waiting = prefetch("x", status=short, retention={"pinned": True})
    requests = [
        request("x", "a", 1, prefetch=waiting, pinned_now=frozenset("a")),
        request("y", "a", 1, digest=OTHER, pinned_now=frozenset("a")),
    ]
    assert allotted(allot(requests, {})) == {"x": "", "y": "a"}


def test_quotas_do_not_add_up() -> None:
    shares = allot([request("x", "abc", 2), request("y", "abcd", 5, digest=OTHER)], {})
    assert allotted(shares) == {"x": "ab", "y": "abc"}


@pytest.mark.parametrize("seed", range(20))
def test_shares_fit_and_more_demand_takes_nothing_away(seed: int) -> None:
    rng = random.Random(seed)  # noqa: S311 - not cryptography
    requests: dict[str, Request] = {}
    shares: dict[str, Share] = {}
    for _ in range(30):
        name = rng.choice("uvwxyz")
        size = rng.randint(1, 4)
        new = request(name, "", rng.choice((7, 20)), digest=f"of-{size}", size_bytes=size)
        old = requests.get(name, new)
        entries = dict.fromkeys(rng.sample("abcdef", 2), entry())
        requests[name] = replace(old, targets=old.targets | {rng.choice("abcdef")}, entries=entries)
        last, shares = shares, allot(list(requests.values()), shares)
        assert all(last[name].allotted <= shares[name].allotted for name in last)
        assert allot(list(requests.values()), shares) == shares
        for quota in (7, 20):
            copies = {
                (one.size_bytes, node)
                for name, one in requests.items()
                if one.binding and one.binding.quota_bytes <= quota
                for node in shares[name].allotted
            }
            assert sum(size for size, _ in copies) <= quota
