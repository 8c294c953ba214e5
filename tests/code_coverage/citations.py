"""Checks that the tests of a rule execute every function that cites the rule."""

import ast
from collections.abc import Iterator
from pathlib import Path

from coverage import CoverageData

from spec_tests import rule_sources


def reached(product: Path, data: CoverageData) -> dict[str, bool]:
    """Return whether each function that cites a rule was executed by that rule's tests.

    The keys have the form `RULE FILE:FUNCTION`.
    """
    found = {}
    for file in sorted(product.rglob("*.py")):
        contexts = data.contexts_by_lineno(str(file.resolve()))
        for rule, function, body in _cited_bodies(file):
            citation = f"{rule} {file.relative_to(product)}:{function}"
            found[citation] = any(
                rule in context.split() for line in body for context in contexts.get(line, ())
            )
    return found


def _cited_bodies(file: Path) -> Iterator[tuple[str, str, range]]:
    """Yield each cited rule with its function's name, and the lines below the docstring."""
    for name, function in rule_sources.functions(file.read_text(encoding="utf-8")):
        body = range(function.body[0].end_lineno + 1, function.end_lineno + 1)
        for rule in rule_sources.claimed(ast.get_docstring(function) or ""):
            yield rule, name, body


def problems(citations: dict[str, bool], exceptions: list[dict]) -> Iterator[str]:
    """Yield a message for each function that cites a rule whose tests never execute it.

    Those listed in `exceptions` are excused, but stale or unexplained entries are reported.
    """
    listed = {citation: entry for entry in exceptions for citation in entry["citations"]}
    for citation, is_reached in citations.items():
        if not is_reached and citation not in listed:
            yield f"{citation}: no test of the rule executes it; add one, or move the citation"
    for citation, entry in listed.items():
        if citation not in citations:
            yield f"{citation}: there is no such citation; remove it from the exceptions"
        elif citations[citation] and not entry.get("depends-on-timing"):
            yield f"{citation}: the rule's tests execute it now; remove it from the exceptions"
        elif not entry.get("reason"):
            yield f"{citation}: its exception needs a reason"
