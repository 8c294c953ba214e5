"""Which files a repository keeps in Git LFS, by the rules of gitattributes(5)."""

import codecs
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, Self

ATTRIBUTES: Final = ".gitattributes"
LARGE_BYTES: Final = 10 * 2**20
_LINE: Final = re.compile(r'[ \t]*(?:"((?:[^"\\]|\\.)*)"|([^\s#]\S*))(.*)')
_PART: Final = re.compile(r"(?<![^/])\*\*+(?:/|$)|\*+|\[[!^]?\]?(?:\[:\w+:\]|[^\]])*\]|\\?.")
_CLASSES: Final = {
    "[:space:]": r"\s",  # `git lfs track` writes a space this way
    "[:digit:]": "0-9",
    "[:alpha:]": "A-Za-z",
    "[:alnum:]": "0-9A-Za-z",
    "[:lower:]": "a-z",
    "[:upper:]": "A-Z",
}
_MACRO: Final = "[attr]"


@dataclass(frozen=True, slots=True)
class LargeFiles:
    """Which files are in Git LFS; the last matching rule wins."""

    rules: tuple[tuple[re.Pattern[str], bool], ...]

    @classmethod
    def of_attributes(cls, texts: Mapping[str, str]) -> Self:
        """Read `.gitattributes` files by their paths; a deeper one overrides those above it."""
        rules = []
        macros: dict[str, bool] = {}
        for path in sorted(texts, key=lambda path: path.count("/")):
            for line in filter(None, map(_LINE.match, re.split(r"[\r\n]+", texts[path]))):
                pattern = line[2] or _unquoted(line[1])
                large = _is_lfs(line[3].split(), macros)
                if large is None:
                    continue
                if pattern.startswith(_MACRO):
                    macros[pattern.removeprefix(_MACRO)] = large
                    continue
                with suppress(re.error):  # as in git, such a pattern matches nothing
                    rules.append((_compile(path.removesuffix(ATTRIBUTES), pattern), large))
        return cls(tuple(rules))

    @classmethod
    def of_names(cls, patterns: Sequence[str]) -> Self:
        """Treat the files that match these patterns as LFS files."""
        return cls(tuple((_compile("", pattern), True) for pattern in patterns))

    def covers(self, path: str, size_bytes: int) -> bool:
        """Return whether a file is in Git LFS; beyond the hub's size limit, every file is."""
        if size_bytes > LARGE_BYTES:
            return True
        for pattern, large in reversed(self.rules):
            if pattern.fullmatch(path):
                return large
        return False


def _is_lfs(attributes: Sequence[str], macros: Mapping[str, bool]) -> bool | None:
    """Return whether the attributes set the LFS filter, None if they leave the filter alone."""
    for attribute in reversed(attributes):
        if attribute.lstrip("-!").partition("=")[0] == "filter":
            return attribute == "filter=lfs"
        if attribute in macros:
            return macros[attribute]
    return None


def _unquoted(text: str) -> str:
    """Undo C quoting, in which git writes bytes beyond ASCII as octal numbers."""
    with suppress(ValueError):
        return codecs.decode(text.encode(), "unicode_escape").encode("latin-1").decode()
    return text


def _compile(folder: str, pattern: str) -> re.Pattern[str]:
    """Compile a gitattributes pattern; without a slash it matches at any depth below `folder`."""
    if "/" not in pattern:
        pattern = f"**/{pattern}"
    parts = map(_translate, _PART.finditer(pattern.removeprefix("/")))
    return re.compile(re.escape(folder) + "".join(parts), re.DOTALL)


def _translate(found: re.Match[str]) -> str:
    part = found[0]
    before = found.string[: found.start()]
    if part.startswith("**") and before[-1:] in {"", "/"}:
        if part.endswith("/"):
            return "(?:.*/)?"
        if found.end() == len(found.string):
            return ".*"
    if part.startswith("*"):
        return "[^/]*"
    if part == "?":
        return "[^/]"
    if part.startswith("[") and len(part) > 2:
        members = re.sub(
            r"\[:\w+:\]|[\[&|~]", lambda one: _CLASSES.get(one[0], re.escape(one[0])), part[1:-1]
        )
        return f"(?!/)[{re.sub('^!', '^', members)}]"
    return re.escape(part[-1])
