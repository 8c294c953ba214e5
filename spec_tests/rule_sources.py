"""Finds where each rule is enforced and tested, by parsing the sources.

A function or method cites the rules that it enforces in a paragraph of its docstring, such as
`Rules: NS-DL-16, NS-DL-19.` A file of the chart does the same in a comment. Tests use the `rule`
marker. Places are identified by name and not by line, so that the pages which link to them stay
current when code moves within a file.
"""

import ast
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Final

_PARAGRAPH: Final = re.compile(r"\bRules?:(.*?)(?:\n[# ]*\n|\Z)", re.DOTALL)
_WORD: Final = re.compile(r"[^\s,#]+")


@dataclass(frozen=True, slots=True)
class Place:
    """A path from the repository's root, and a function in that file; "" for a chart's file."""

    path: str
    function: str = ""


def claimed(text: str) -> Iterator[str]:
    """Yield every word of a text's `Rules:` paragraphs.

    Words that are not identifiers are included, so that a typo or a range is reported as an
    unknown rule and not silently skipped.
    """
    for paragraph in _PARAGRAPH.findall(text):
        yield from _WORD.findall(paragraph.rstrip().removesuffix("."))


def cited(tree: ast.AST) -> Iterator[str]:
    """Yield the rules that the `rule` markers in a syntax tree name."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "pytest.mark.rule":
            yield from (ast.literal_eval(argument) for argument in node.args)


def functions(source: str) -> Iterator[tuple[str, ast.FunctionDef]]:
    """Yield each function of a module with a name that is unique in it, such as `Store.publish`.

    A name that is defined again, as by a property's setter, gets a number: `Store.limit-2`.
    """
    seen: Counter[str] = Counter()
    for name, function in _functions(ast.parse(source), ""):
        seen[name] += 1
        if seen[name] == 1:
            yield name, function
        else:
            yield f"{name}-{seen[name]}", function


def _functions(parent: ast.AST, prefix: str) -> Iterator[tuple[str, ast.FunctionDef]]:
    for node in ast.iter_child_nodes(parent):
        if isinstance(node, ast.FunctionDef):
            yield prefix + node.name, node
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            yield from _functions(node, f"{prefix}{node.name}.")
        elif not isinstance(node, ast.expr):
            yield from _functions(node, prefix)


@cache
def implementations(root: Path) -> dict[str, list[Place]]:
    """Return for each rule the functions of the product and the files of the chart that cite it."""
    texts: dict[Place, str] = {}
    for path, source in _files(root, "gpustack_delivery/**/*.py"):
        for name, function in functions(source):
            texts[Place(path, name)] = ast.get_docstring(function) or ""
    for path, source in _files(root, "chart/**/*.yaml"):
        texts[Place(path)] = "\n".join(map(_comment, source.splitlines()))
    return _inverted((place, claimed(text)) for place, text in texts.items())


def _comment(line: str) -> str:
    """Return a line of YAML if it is a comment, and otherwise an empty line."""
    return line if line.startswith("#") else ""


@cache
def marked_tests(root: Path) -> dict[str, list[Place]]:
    """Return for each rule the test functions of the suite that have its marker."""
    return _inverted(
        (Place(path, name), cited(decorator))
        for path, source in _files(root, "spec_tests/**/test_*.py")
        for name, function in functions(source)
        for decorator in function.decorator_list
    )


def tests(root: Path) -> dict[str, list[str]]:
    """Return for each rule the files of the suite that test it."""
    return {
        rule: list(dict.fromkeys(place.path for place in places))
        for rule, places in marked_tests(root).items()
    }


def _files(root: Path, pattern: str) -> Iterator[tuple[str, str]]:
    for path in sorted(root.glob(pattern)):
        yield path.relative_to(root).as_posix(), path.read_text(encoding="utf-8")


def _inverted(pairs: Iterable[tuple[Place, Iterator[str]]]) -> dict[str, list[Place]]:
    found: dict[str, list[Place]] = {}
    for place, identifiers in pairs:
        for identifier in dict.fromkeys(identifiers):
            found.setdefault(identifier, []).append(place)
    return found
