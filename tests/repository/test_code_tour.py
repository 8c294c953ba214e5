"""Keeps the names true by which the manual leads a reader into the code."""

import ast
import re

import pytest

from tests.repository.tree import ROOT, parse

DOCS = ROOT / "docs"
PRODUCT = ROOT / "gpustack_delivery"
STOPS = re.findall(r"\[`([\w.]+)`\]\((\S+\.py)\)", (DOCS / "code-tour.md").read_text("utf-8"))


def test_the_tour_visits_about_a_dozen_files():
    assert 10 <= len({path for _, path in STOPS}) <= 15


@pytest.mark.parametrize(("name", "path"), STOPS)
def test_each_name_of_the_tour_is_defined_in_its_file(name, path):
    scope = parse((DOCS / path).resolve()).tree
    for part in name.split("."):
        kinds = (ast.ClassDef, ast.FunctionDef)
        defined = {node.name: node for node in scope.body if isinstance(node, kinds)}
        assert part in defined
        scope = defined[part]


def test_each_package_is_the_contracts_or_not():
    page = (DOCS / "architecture.md").read_text("utf-8")
    section = page.partition("## The contract and our extensions")[2].partition("\n## ")[0]
    packages = {str(path.parent.relative_to(PRODUCT)) for path in PRODUCT.glob("*/**/__init__.py")}
    expected = [name for name in packages if not name.startswith("cli/")]
    assert sorted(re.findall(r"`([\w/]+)`", section)) == sorted(expected)
