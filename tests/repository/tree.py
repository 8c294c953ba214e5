"""Reads and parses the repository's source files once for all tests that inspect them."""

import ast
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache, cached_property
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
PACKAGES: Final = ("gpustack_delivery", "emulator", "spec_tests", "conformance", "tests", "tools")


@dataclass(frozen=True)
class SourceFile:
    """One Python file under a root: its dotted module name, its text and its syntax tree."""

    root: Path
    path: Path
    module: str
    text: str

    @cached_property
    def tree(self) -> ast.Module:
        """Return the syntax tree."""
        return ast.parse(self.text)

    @cached_property
    def nodes(self) -> tuple[ast.AST, ...]:
        """Return every node of the tree, walked once."""
        return tuple(ast.walk(self.tree))

    @property
    def package(self) -> str:
        """Return the module's package, or the module itself if it is a package."""
        is_package = self.path.name == "__init__.py"
        return self.module if is_package else self.module.rpartition(".")[0]


@cache
def parse(path: Path, root: Path = ROOT) -> SourceFile:
    """Return a Python file as a cached `SourceFile`, with its module name relative to `root`."""
    parts = list(path.relative_to(root).with_suffix("").parts)
    if parts[-1] == "__init__":
        parts.pop()
    text = path.read_text(encoding="utf-8")
    return SourceFile(root, path, ".".join(parts), text)


def sources(*packages: str, root: Path = ROOT) -> list[SourceFile]:
    """Return every hand-written module of some packages; protobuf's are left out."""
    return [
        parse(path, root)
        for package in packages
        for path in sorted((root / package).rglob("*.py"))
        if not path.stem.endswith("_pb2")
    ]


@cache
def imports(source: SourceFile) -> tuple[tuple[str, int], ...]:
    """Return the absolute name and the line number of each module that a file imports."""
    return tuple(_imports(source))


def _imports(source: SourceFile) -> Iterator[tuple[str, int]]:
    """Yield the absolute name and the line number of each module that a file imports.

    `from a import b` is an import of `a.b` where that is a module of ours, and of `a` otherwise.
    """
    for node in source.nodes:
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield alias.name, node.lineno
        elif isinstance(node, ast.ImportFrom):
            base = node.module or ""
            if node.level:
                parts = source.package.split(".")
                anchor = parts[: len(parts) - node.level + 1]
                base = ".".join([*anchor, *([node.module] if node.module else [])])
            for alias in node.names:
                whole = f"{base}.{alias.name}"
                yield (whole if _is_module(source.root, whole) else base), node.lineno


@cache
def _is_module(root: Path, name: str) -> bool:
    path = root.joinpath(*name.split("."))
    return path.with_suffix(".py").is_file() or (path / "__init__.py").is_file()
