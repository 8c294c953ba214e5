"""The product asks about paths through `host.paths`, which tells a missing file from an error."""

import ast
from typing import Final

import pytest

from tests.repository.tree import sources

OF_PATHLIB: Final = frozenset(
    {"exists", "is_dir", "is_file", "is_symlink", "is_mount", "is_socket", "is_fifo"}
    | {"is_block_device", "is_char_device", "glob", "rglob", "iglob"}
)
OF_OS_PATH: Final = frozenset({"exists", "lexists", "isdir", "isfile", "islink", "ismount"})
EXEMPT: Final = "gpustack_delivery.version"
"""The module that is not checked: setup.py runs it, so it can import nothing of ours."""


def hides_errors(node: ast.AST) -> bool:
    """Return whether an AST node uses a function like `Path.exists`, which can hide I/O errors."""
    match node:
        case ast.Call(func=ast.Attribute(attr=name), keywords=keywords):
            # A call with `follow_symlinks` is that of an `os.DirEntry`, which raises its errors.
            return name in OF_PATHLIB and all(one.arg != "follow_symlinks" for one in keywords)
        case ast.Attribute(value=ast.Name(id="Path"), attr=name):
            return name in OF_PATHLIB
        case ast.Attribute(value=ast.Attribute(attr="path"), attr=name):
            return name in OF_OS_PATH
        case ast.ImportFrom(module="os.path" | "glob"):
            return True
    return False


def test_the_product_never_mistakes_an_error_for_a_missing_file() -> None:
    """The product uses `gpustack_delivery.host.paths` in place of `Path.exists` and the like."""
    found = [
        f"{source.module}:{node.lineno} {ast.unparse(node)}"
        for source in sources("gpustack_delivery")
        for node in source.nodes
        if source.module != EXEMPT and hides_errors(node)
    ]
    assert found == []


@pytest.mark.parametrize(
    "text",
    [
        "(root / name).exists()",
        "filter(Path.is_dir, paths)",
        "os.path.lexists(path)",
        "from os.path import isdir",
        "folder.glob('*')",
    ],
)
def test_the_check_detects_each_call_that_hides_errors(text: str) -> None:
    assert any(hides_errors(node) for node in ast.walk(ast.parse(text)))
