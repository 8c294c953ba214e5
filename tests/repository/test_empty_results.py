"""No function of the product returns an empty text to mean "no problem", "none" or "unknown"."""

import ast
from collections.abc import Iterator
from typing import Final

import pytest

from tests.repository.tree import sources

PIECES_OF_TEXT: Final = {
    "cli.source_urls.sent",
    "decisions.authorization._kubelet_hint",
    "decisions.pasted_addresses._describe_left_out",
    "errors.asked",
    "httpd.reading._origin_form",
    "redaction.quote_server",
    "version.commit_suffix",
    "worker.public_api.tables._signed_by",
}
"""These return a part of a longer text, which may have no characters. No caller tests for that."""

FIELDS: Final = {
    "decisions.artifacts.artifact_conditions.resolved_message",
    "decisions.node.configuration._threshold",
    "decisions.setting_parsers.parse_config_map",
    "decisions.setting_parsers.parse_proxy",
    "worker.public_api.tables._object_name",
}
"""These return the value of a field that a wire format or a stored format leaves empty."""


def may_be_empty(result: ast.expr | None) -> bool:
    """Return whether an expression has `""` as one of its values, or as a default."""
    match result:
        case ast.Constant(value=""):
            return True
        case ast.IfExp(body=one, orelse=other):
            return may_be_empty(one) or may_be_empty(other)
        case (
            ast.BoolOp(values=[*_, last])
            | ast.Call(func=ast.Name(id="str"), args=[last])
            | ast.Call(func=ast.Name(id="next") | ast.Attribute(attr="get"), args=[_, last])
        ):
            return may_be_empty(last)
        case ast.Call(keywords=keywords):
            return any(one.arg == "default" and may_be_empty(one.value) for one in keywords)
        case ast.Tuple(elts=parts):
            return any(isinstance(part, ast.Constant) and may_be_empty(part) for part in parts)
    return False


def results(node: ast.AST) -> Iterator[ast.expr | None]:
    """Yield what a function returns, leaving out the functions that it defines."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.Return):
            yield child.value
        elif not isinstance(child, ast.FunctionDef | ast.expr):
            yield from results(child)


def test_only_the_listed_functions_return_an_empty_text() -> None:
    """Return None or a typed result, or raise. A name that no longer belongs leaves its list."""
    found = {
        f"{source.module}.{node.name}".removeprefix("gpustack_delivery.")
        for source in sources("gpustack_delivery")
        for node in source.nodes
        if isinstance(node, ast.FunctionDef) and any(map(may_be_empty, results(node)))
    }
    assert found == PIECES_OF_TEXT | FIELDS


@pytest.mark.parametrize(
    "text",
    [
        '""',
        'why if failed else ""',
        'why or ""',
        'next(problems, "")',
        'str(reasons.get(name, ""))',
        'max(paths, default="")',
        'percent, ""',
    ],
)
def test_the_check_detects_each_form_of_an_empty_result(text: str) -> None:
    assert may_be_empty(ast.parse(text, mode="eval").body)
