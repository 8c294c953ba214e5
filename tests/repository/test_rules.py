"""Every rule is implemented and tested, and the generated docs are current."""

import ast
import re
import shutil
import subprocess
from itertools import pairwise
from pathlib import Path
from typing import Final

import pytest

from spec_tests import rule_sources
from spec_tests.registry import load, read_pending
from spec_tests.report import pages, recordings, submitted
from spec_tests.rule_sources import Place
from tests.repository.tree import ROOT, sources

REGISTRY: Final = load()
_CITING: Final = """
"Rules: NS-GC-02."

class Store:
    def limit(self): ...
    def limit(self, value):
        "Rule: NS-GC-01."

def outer():
    if True:
        def inner():
            "Rules: NS-GC-01."
"""


def test_every_rule_has_a_test_or_is_pending() -> None:
    named = rule_sources.tests(ROOT).keys()
    assert named - REGISTRY.rules.keys() == set()
    assert REGISTRY.rules.keys() - REGISTRY.pending - named == set(), "no test and not pending"
    assert REGISTRY.pending & named == set(), "tested: remove from spec_tests/pending.txt"


def test_every_tested_rule_is_cited_by_a_function_or_the_chart() -> None:
    cited = rule_sources.implementations(ROOT).keys()
    assert REGISTRY.rules.keys() - REGISTRY.pending - cited == set()


def test_every_citation_names_an_existing_rule() -> None:
    claims = rule_sources.implementations(ROOT)
    strays = {rule: where for rule, where in claims.items() if rule not in REGISTRY.rules}
    assert strays == {}


def test_a_citation_ends_at_a_blank_line_and_keeps_malformed_identifiers() -> None:
    text = "Story of NS-GC-01.\n\nRules: NS-AUT-01..03, NS-DL-1,\nNS-MNT-05.\n\nSee NS-GC-02."
    assert list(rule_sources.claimed(text)) == ["NS-AUT-01..03", "NS-DL-1", "NS-MNT-05"]


def test_only_functions_cite_rules() -> None:
    """`Rules:` appears only in function docstrings, since the rule pages ignore any other place."""
    misplaced = []
    for source in sources("gpustack_delivery"):
        allowed = {
            number
            for node in source.nodes
            if isinstance(node, ast.FunctionDef) and ast.get_docstring(node)
            for number in range(node.body[0].lineno, node.body[0].end_lineno + 1)
        }
        misplaced += [
            f"{source.path.relative_to(ROOT)}:{number}"
            for number, line in enumerate(source.text.splitlines(), 1)
            if re.search(r"\bRules?: [A-Z]{2}-", line) and number not in allowed
        ]
    assert misplaced == [], "move each citation to the function that enforces the rule"


def test_a_citation_belongs_to_its_function(tmp_path: Path) -> None:
    """A rule that a docstring cites is attributed to exactly that method or nested function.

    Functions of the same name are told apart, and a module's docstring is ignored.
    """
    files = {
        "gpustack_delivery/a.py": _CITING,
        "chart/templates/a.yaml": "# Rules: NS-MNT-04.\nkind: CSIDriver\n",
        "spec_tests/test_a.py": '@pytest.mark.rule("NS-GC-01")\ndef test_a(): ...\n',
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(text, encoding="utf-8")
    module, template, test = files
    assert rule_sources.implementations(tmp_path) == {
        "NS-GC-01": [Place(module, "Store.limit-2"), Place(module, "outer.inner")],
        "NS-MNT-04": [Place(template)],
    }
    assert rule_sources.marked_tests(tmp_path) == {"NS-GC-01": [Place(test, "test_a")]}


@pytest.mark.needs("git")
def test_the_pending_list_only_shrinks() -> None:
    versions = [(ROOT / "spec_tests/pending.txt").read_text(encoding="utf-8")]
    git = shutil.which("git")
    assert git is not None
    for commit in _git(git, "log", "--format=%H", "--", "spec_tests/pending.txt").split():
        versions.append(_git(git, "show", f"{commit}:spec_tests/pending.txt"))
    lists = [read_pending(version) for version in versions]
    for newer, older in pairwise(lists):
        assert newer <= older, f"new in pending.txt: {sorted(newer - older)}"


def _git(git: str, *arguments: str) -> str:
    command = [git, "-C", str(ROOT), *arguments]
    done = subprocess.run(command, capture_output=True, text=True, check=True)  # noqa: S603 - fixed
    return done.stdout


def test_the_generated_pages_of_rules_and_reports_are_current() -> None:
    docs = ROOT / "docs"
    rules = pages.render(ROOT, REGISTRY, pages.kept_verdicts(docs))
    made = {f"rules/{name}": content for name, content in rules.items()}
    for name, content in (made | submitted.markdown_pages(submitted.read(docs), REGISTRY)).items():
        assert (docs / name).read_text(encoding="utf-8") == content, f"{name}: run make docs"
    recorded = (ROOT / "docs" / "recordings.md").read_text(encoding="utf-8")
    assert recordings.fill(ROOT, recorded) == recorded, "recordings.md: run make docs"
    conformance = (ROOT / "docs" / "conformance.md").read_text(encoding="utf-8")
    table = submitted.table(submitted.read(ROOT / "docs"))
    assert recordings.between_marks(conformance, table) == conformance, (
        "conformance.md: run make docs"
    )


def test_the_rules_pages_change_only_with_what_they_say(tmp_path: Path) -> None:
    """Moved lines, a renamed function and a further test change nothing. Another file does."""
    test = '@pytest.mark.rule("NS-GC-01")\ndef test_{}(): ...\n'

    def rendered(checkout: str, module: str, code: str, tests: str) -> dict[str, str]:
        files = {f"gpustack_delivery/{module}.py": code, "spec_tests/test_a.py": tests}
        for name, text in files.items():
            (tmp_path / checkout / name).parent.mkdir(parents=True)
            (tmp_path / checkout / name).write_text(text, encoding="utf-8")
        return pages.render(tmp_path / checkout, REGISTRY, {"NS-GC-01": "passed"})

    before = rendered("before", "a", _CITING, test.format("a"))
    edited = "import os\n" + _CITING.replace("inner", "renamed")
    assert rendered("edited", "a", edited, test.format("b") + test.format("c")) == before
    assert rendered("moved", "b", _CITING, test.format("a")) != before


def test_the_manual_holds_no_html_report() -> None:
    """The site builds them from their JSON."""
    assert list((ROOT / "docs").rglob("*.html")) == []


def test_every_test_of_the_specification_has_a_docstring_for_the_report() -> None:
    silent = [
        f"{source.path.relative_to(ROOT)}:{node.lineno} {node.name}"
        for source in sources("spec_tests")
        for node in source.nodes
        if isinstance(node, ast.FunctionDef)
        and node.name.startswith("test_")
        and not ast.get_docstring(node)
    ]
    assert silent == []
