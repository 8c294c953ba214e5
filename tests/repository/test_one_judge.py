"""Only `decisions.health.judge_node` says whether the models that a node reports are available.

A NodeModelStore keeps its last report after its plugin has died, so a reader that takes the list at
its word sends Pods to a node that mounts nothing. A new reader should call `mountable_models`.
"""

import ast
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.repository.tree import SourceFile, parse, sources

REPORTING: Final = {"decisions.node.reporting", "api_types.node_store"}
"""The modules that build and parse a node's report."""
JUDGED: Final = {
    "decisions.health.mountable_models": "judge_node",
    "decisions.inventory._copies_by_digest": "out_of_service",
    "worker.controllers.artifacts._counted": "available",
    "worker.controllers.prefetches._gather": "health",
    "worker.public_api.progress._entries": "is_available",
    "worker.public_api.tables._node_store": "is_available",
}
"""The functions that ask whether a node has a model, each with the name that brings the verdict."""
OTHER_QUESTIONS: Final = {
    "cli.doctor.objects.entry": "an accessor, whose callers are listed here",
    "cli.doctor.pods.damage._is_intact": "what the node last said about a running Pod's model",
    "cli.doctor.pods.damage._is_unlisted": "whether the list is truncated",
    "cli.doctor.pods.judge._downloads": "what the node last said about a waiting Pod's model",
    "cli.doctor.pods.judge._of_download": "the same",
    "cli.doctor.statuses._failed_downloads": "which downloads have failed",
    "cli.models._nodes_data": "a key of its own output",
    "peers.directory.__init__": "whom to ask; a plugin reads no Nodes, and the peer itself answers",
    "peers.directory._read_store": "the same",
    "worker.controllers.artifacts._entry_changed": "whether any node still reports a digest",
    "worker.controllers.artifacts._recount": "which artifacts to reconcile",
    "worker.controllers.bindings._reconcile": "whose disks a namespace fills, in service or not",
    "worker.controllers.digest_index._by_digest": "an index, whose callers are listed here",
    "worker.controllers.shares._request": "which copies keep their place, in service or not",
}
"""The functions that read a report for another purpose, and what they want to know."""


def reads_models(node: ast.AST) -> bool:
    """Return whether an expression reads a node's list of models, or an index of such lists."""
    match node:
        case ast.Attribute(attr="models") | ast.Subscript(slice=ast.Constant(value="models")):
            return True
        case ast.Call(func=ast.Attribute(attr="get"), args=[ast.Constant(value="models"), *_]):
            return True
        case ast.Call(func=ast.Attribute(attr="entries" | "entry"), args=[_, *_]):
            return True
    return False


def readers(source: SourceFile) -> Iterator[tuple[str, set[str]]]:
    """Yield each function that reads a node's models, with the names that it uses."""
    module = source.module.removeprefix("gpustack_delivery.")
    for function in source.nodes:
        if isinstance(function, ast.FunctionDef) and module not in REPORTING:
            nodes = list(ast.walk(function))
            if any(map(reads_models, nodes)):
                names = {getattr(node, "id", "") or getattr(node, "attr", "") for node in nodes}
                yield f"{module}.{function.name}", names


def test_every_reader_of_a_nodes_models_asks_whether_the_node_is_available() -> None:
    found = dict(reader for source in sources("gpustack_delivery") for reader in readers(source))
    assert found.keys() == JUDGED.keys() | OTHER_QUESTIONS.keys()
    assert [name for name, verdict in JUDGED.items() if verdict not in found[name]] == []


@pytest.mark.parametrize(
    "text",
    [
        "store.status.models",
        "status.get('models')",
        "status['models']",
        "index.entries(d)",
        "all.entry(n, d)",
    ],
)
def test_the_check_detects_a_new_reader(tmp_path: Path, text: str) -> None:
    (tmp_path / "a.py").write_text(f"def has():\n    return {text}")
    assert [name for name, _ in readers(parse(tmp_path / "a.py", tmp_path))] == ["a.has"]
