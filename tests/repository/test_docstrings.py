"""Checks that the exceptions and modules named in docstrings exist."""

import ast
import builtins
import re

from tests.repository.tree import PACKAGES, sources

_DOTTED = re.compile(r"`([a-z_]+(?:\.\w+)+)(?<!\.proto)`")
_RAISES = re.compile(r"^Raises:\n((?:    .*\n?|\n)+)", re.MULTILINE)
_EXCEPTIONS = re.compile(r"^    ([A-Z]\w+(?:, [A-Z]\w+)*): ", re.MULTILINE)


def test_raises_sections_name_exceptions_that_exist() -> None:
    found = sources(*PACKAGES)
    known = set(dir(builtins))
    for source in found:
        for node in source.nodes:
            if isinstance(node, ast.ClassDef):
                known.add(node.name)
            elif isinstance(node, ast.Import | ast.ImportFrom):
                known.update(alias.name for alias in node.names)
    gone = [
        f"{source.module}:{node.lineno} {name}"
        for source in found
        for node in source.nodes
        if isinstance(node, ast.ClassDef | ast.FunctionDef)
        for section in _RAISES.findall(ast.get_docstring(node) or "")
        for names in _EXCEPTIONS.findall(section)
        for name in names.split(", ")
        if name not in known
    ]
    assert gone == []


def test_dotted_names_lead_to_modules_that_exist() -> None:
    """Each dotted name in backticks that begins with one of the product's packages exists."""
    found = sources("gpustack_delivery")
    folders = {source.package.rpartition(".")[2] for source in found}
    known = set()
    for source in found:
        parts = source.module.split(".")
        defined = [f".{node.name}" for node in source.nodes if hasattr(node, "name")]
        for start in range(len(parts)):
            known.update(".".join(parts[start:]) + name for name in ["", *defined])
    gone = [
        f"{source.module} {name}"
        for source in found
        for name in _DOTTED.findall(source.text)
        if name.partition(".")[0] in folders and name not in known
    ]
    assert gone == []
