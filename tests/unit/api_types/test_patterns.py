"""Allow and ignore patterns match like `fnmatchcase`, and a trailing slash matches a folder."""

from fnmatch import fnmatchcase

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.api_types.patterns import Patterns


@given(
    st.text("ab[]!-*?/^\\é", min_size=1, max_size=8).filter(lambda p: not p.endswith("/")),
    st.text("ab[]!-/^\\é", max_size=6),
)
def test_a_pattern_without_a_trailing_slash_matches_like_fnmatchcase(
    pattern: str, name: str
) -> None:
    assert Patterns(allow=(pattern,)).keeps(name) is fnmatchcase(name, pattern)


@pytest.mark.parametrize(
    ("pattern", "name", "matches"),
    [
        ("*.json", "a/b.json", True),
        ("original/*", "original/a", True),
        ("original/*", "x/original/a", False),
        ("original/", "original/a/b", True),
        ("original/", "original", False),
        ("*.JSON", "a.json", False),
        ("*", ".hidden", True),
        ("a?b", "a/b", True),
        ("**", "a/b", True),
        ("[ab]", "b", True),
        ("[!ab]", "b", False),
        ("[!ab]", "/", True),
        ("[^a]", "^", True),
        ("[]]", "]", True),
        ("[", "[", True),
        ("[a", "[a", True),
        ("[z-a]", "m", False),
        ("\\*", "\\x", True),
        ("?", "\N{GRINNING FACE}", True),
    ],
)
def test_documented_edge_cases_of_patterns(pattern: str, name: str, *, matches: bool) -> None:
    assert Patterns(allow=(pattern,)).keeps(name) is matches
    assert Patterns(ignore=(pattern,)).keeps(name) is not matches


def test_ignore_wins_and_order_stays() -> None:
    entries = [ManifestEntry(path, 0, "") for path in ("b.bin", "a.json", "b.json")]
    kept = Patterns(("*.json", "b*"), ("b.j*",)).filter(entries)
    assert [entry.path for entry in kept] == ["b.bin", "a.json"]
