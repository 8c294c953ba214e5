"""Only `store/ingest.py` can make a file count as verified, and only its result is published."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.repository.tree import SourceFile, parse, sources

STORE: Final = "gpustack_delivery.store"
CALLERS: Final = {
    "Sealed": {"ingest"},
    "write_listing": {"ingest"},
    "write_marker": {"ingest", "trees"},  # the latter only updates a sealed tree's marker
    "IncomingFile": {"ingest"},
    "AppendOnlyFile": {"incoming.file"},
    "write_checkpoint": {"incoming.file"},
    "StateFolder": {"ingest"},
    "_set_offset": {"ingest"},
    "_move_in": {"trees"},
    "note_damage": {"trees"},  # which first makes sure that it holds the cache's lock
    "move_to_trash": {"trees", "partials"},
}
"""For each call that verifies, publishes or discards files, the store modules that may make it."""
_VOUCHING_NAME: Final = re.compile(r"\S*\.(verified|reused)")


def detours(source: SourceFile) -> Iterator[str]:
    """Yield the places where a module verifies or publishes a file without `store/ingest.py`."""
    module = source.module.removeprefix(f"{STORE}.")
    for node in source.nodes:
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            if _VOUCHING_NAME.fullmatch(node.value) and module != "incoming.state":
                yield f"{source.module}:{node.lineno} names {node.value}"
        elif isinstance(node, ast.Call):
            name = getattr(node.func, "id", None) or getattr(node.func, "attr", "")
            if module not in CALLERS.get(str(name), {module}):
                yield f"{source.module}:{node.lineno} calls {name}"


def test_no_module_bypasses_the_ingest() -> None:
    """Only `store/ingest.py` may mark a file as verified, and only its result may be published."""
    assert [line for source in sources("gpustack_delivery") for line in detours(source)] == []


@pytest.mark.parametrize(
    "text", ["ingest.Sealed(a, b, c)", "path / 'a.verified'", "write_marker(a, b, c)"]
)
def test_the_check_detects_a_bypass_of_the_ingest(tmp_path: Path, text: str) -> None:
    (tmp_path / "a.py").write_text(text)
    assert list(detours(parse(tmp_path / "a.py", tmp_path)))
