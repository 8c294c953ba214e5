"""Which namespace's download begins next."""

from collections import Counter

import pytest

from gpustack_delivery.decisions.node.download_order import next_namespace


@pytest.mark.parametrize(
    ("running", "waiting", "expected"),
    [
        ("", "", None),
        ("aaa", "a", "a"),
        ("aaaa", "a", None),
        ("aab", "ab", "b"),
        ("aaaab", "ab", "b"),
        ("aaaabb", "ab", None),
        ("abcde", "afg", "f"),
    ],
)
def test_each_namespace_gets_its_share(running: str, waiting: str, expected: str | None) -> None:
    """The waiting namespace with the fewest running downloads starts the next one.

    If all four download slots are taken, it does so only while it has less than its fair share.
    """
    assert next_namespace(Counter(running), waiting, 4) == expected
