"""Finds the patterns of an artifact that match no file, and suggests corrections.

The contract and Hugging Face define the pattern syntax, and an artifact's spec is immutable.
Without a warning, a leading `./`, a comma between patterns or a folder without its slash would
silently leave files out.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Final
from unicodedata import normalize

from gpustack_delivery.api_types.patterns import Patterns, matches
from gpustack_delivery.decisions.messages import quoted

_MAX_REPORTED: Final = 8
_MAX_PATHS: Final = 2_000  # suggestions are tested against this many paths
_SEPARATORS: Final = re.compile(r"[\s,;|]+")
_BRACES: Final = re.compile(r"\{([^{}]*)\}")
_QUOTES: Final = "'\"`\u2018\u2019\u201c\u201d\u200b"
_ANY_FOLDERS: Final = "**/"


def describe_unused(patterns: Patterns, paths: Sequence[str]) -> str | None:
    """Describe the patterns that match none of the paths; None if there are none.

    Ignore patterns are tested against all paths, whether allowed or not.
    """
    found = [*islice(_describe_each(patterns, paths), _MAX_REPORTED + 1)]
    if len(found) > _MAX_REPORTED:
        found[-1] = "and more"
    return "; ".join(found) or None


def _describe_each(patterns: Patterns, paths: Sequence[str]) -> Iterator[str]:
    unignored = [path for path in paths if Patterns(ignore=patterns.ignore).keeps(path)]
    for pattern in patterns.allow:
        problem = _describe(pattern, unignored, patterns.allow)
        if problem:
            if _matches_any(pattern, paths) and not _matches_any(pattern, unignored):
                problem = "matches only files that ignorePatterns leave out"
            yield f"{quoted(pattern)} in allowPatterns {problem}"
    for pattern in patterns.ignore:
        problem = _describe(pattern, paths, patterns.ignore)
        if problem:
            yield f"{quoted(pattern)} in ignorePatterns {problem}"


def _describe(pattern: str, paths: Sequence[str], listed: Sequence[str]) -> str | None:
    """Return a warning if a pattern matches no path or misses a file at the root, or else None."""
    if _matches_any(pattern, paths):
        return _describe_missed_root(pattern, paths, listed)
    some = paths[:_MAX_PATHS]
    if pattern.startswith("!"):
        return "matches no file: a leading ! does not negate a pattern"
    for correction in _corrections(pattern):
        if correction and all(_matches_any(one, some) for one in correction):
            return f"matches no file: perhaps write {' and '.join(map(quoted, correction))}"
    folded = pattern.casefold()
    for path in some:
        if matches(folded, path.casefold()):
            return f"matches no file: case counts, as in {quoted(path)}"
    return "matches no file"


def _describe_missed_root(pattern: str, paths: Sequence[str], listed: Sequence[str]) -> str | None:
    """Warn if `**/` misses a file at the root, which it would match in git."""
    rest = pattern.removeprefix(_ANY_FOLDERS)
    if rest == pattern:
        return None
    found = next((path for path in paths if "/" not in path and matches(rest, path)), None)
    if not found or any(matches(other, found) for other in listed):
        return None
    return f"misses {quoted(found)}, which is in no folder: add {quoted(rest)}"


def _corrections(pattern: str) -> Iterator[Sequence[str]]:
    """Yield what a pattern in another tool's syntax may have meant, the closest guess first."""
    plain = normalize("NFKC", pattern).strip().strip(_QUOTES).strip().replace("\\", "/")
    plain = re.sub(r"^(\.?/)+", "", plain)
    if not plain:
        return
    yield [plain]
    yield [plain.lower()]
    yield [plain.replace(_ANY_FOLDERS, "")]
    yield [plain.rstrip("/")]
    yield [f"{plain}/"]
    yield [
        each
        for part in _SEPARATORS.split(_BRACES.sub(_hide_commas, plain))
        if part
        for each in _expand(part.strip(_QUOTES))
    ]
    yield [f"*.{plain.lstrip('*.')}"]
    yield [f"*/{plain}"]
    regular = normalize("NFKC", pattern).strip("^$").replace(".*", "*").replace("\\", "")
    yield [regular]


def _hide_commas(braces: re.Match[str]) -> str:
    return braces[0].replace(",", "\0").replace(" ", "")


def _expand(pattern: str) -> list[str]:
    """Expand the first `{a,b}` of a pattern, after `_hide_commas` has replaced its commas."""
    braces = _BRACES.search(pattern)
    if braces is None:
        return [pattern]
    return [
        f"{pattern[: braces.start()]}{one}{pattern[braces.end() :]}"
        for one in braces[1].split("\0")
    ]


def _matches_any(pattern: str, paths: Iterable[str]) -> bool:
    return any(matches(pattern, path) for path in paths)
