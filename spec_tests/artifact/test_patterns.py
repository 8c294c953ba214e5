"""artifact#the-resource: which files an artifact keeps."""

from typing import Final

import pytest

from spec_tests.conditions import (
    fails_to_resolve,
    resolves_to,
)
from spec_tests.contract import ExpectedFile, ExpectedTree
from spec_tests.scenario import World

pytestmark = pytest.mark.worker

PATHS: Final = (
    ".gitattributes",
    "README.md",
    "config.json",
    "onnx/decoder/model.onnx",
    "onnx/model.onnx",
    "model-00001.safetensors",
    "model-00002.safetensors",
    "readme.md",
    "[x].txt",
    "old/onnx/notes",
    "older",
    "é+(1).txt",
)
TREE: Final = ExpectedTree(
    tuple(
        ExpectedFile(path, path.encode(), lfs=path.endswith((".safetensors", ".onnx")))
        for path in PATHS
    )
)

FILTERS: Final[dict[str, tuple[list[str], list[str], set[str]]]] = {
    "nothing": ([], [], set(PATHS)),
    "case counts": (["README.md"], [], {"README.md"}),
    "case counts in ignoring": ([], ["readme.md"], set(PATHS) - {"readme.md"}),
    "a name is no prefix": (["onnx", "config.json"], [], {"config.json"}),
    "a star crosses slashes": (["onnx*"], [], {"onnx/decoder/model.onnx", "onnx/model.onnx"}),
    "a question mark crosses slashes": (["onnx?model.onnx"], [], {"onnx/model.onnx"}),
    "a slash at the end": (["onnx/"], [], {"onnx/decoder/model.onnx", "onnx/model.onnx"}),
    "a slash at the end ignores": ([], ["onnx/"], {p for p in PATHS if not p.startswith("onnx/")}),
    "a set": (["model-0000[1]*"], [], {"model-00001.safetensors"}),
    "a negated set": (["model-0000[!1]*"], [], {"model-00002.safetensors"}),
    "a bracket itself": (["[[]x].txt"], [], {"[x].txt"}),
    "a dot is nothing special": (["*attributes"], [], {".gitattributes"}),
    "a path starts at the root": (["model.onnx", "decoder/", "older"], [], {"older"}),
    "an ignored path starts at the root": ([], ["model.onnx", "decoder/"], set(PATHS)),
    "a directory is no prefix": (["old/"], [], {"old/onnx/notes"}),
    "two stars are one": (["onnx/**/model.onnx"], [], {"onnx/decoder/model.onnx"}),
    "a range": (["model-0000[0-2]*"], [], {"model-00001.safetensors", "model-00002.safetensors"}),
    "a caret does not negate": (["model-0000[^1]*"], [], {"model-00001.safetensors"}),
    "a question mark is one character": (["?+(1).txt"], [], {"é+(1).txt"}),
    "a set may begin with its bracket": (["?x[]]*"], [], {"[x].txt"}),
    "a negated set crosses slashes": (["onnx[!a]model.onnx"], [], {"onnx/model.onnx"}),
    "a reversed range is empty": (["[z-a]*", "older"], [], {"older"}),
    "an unclosed bracket": (["[x*"], [], {"[x].txt"}),
    "nothing else is special": (
        ["config\\.json", "READ.E.md", "*.{md,txt}", "older"],
        [],
        {"older"},
    ),
    "every ignored pattern counts": (["*.md", "older"], ["R*", "r*"], {"older"}),
    "ignore wins over an exact name": (["README.md", "older"], ["*.md"], {"older"}),
    "ignore wins": (["*.md"], ["README.md"], {"readme.md"}),
    "several": (["*.json", "*.safetensors"], ["*2*"], {"config.json", "model-00001.safetensors"}),
}


@pytest.mark.rule("AR-RES-05")
def test_patterns_select_files(world: World) -> None:
    """Many artifacts of one repository have different patterns. Each must have the digest, file
    count and size of exactly the files that fnmatch selects.
    """
    repository = world.repository("acme/filtered", TREE)
    for number, (name, (allow, ignore, kept)) in enumerate(FILTERS.items()):
        spec = {"allowPatterns": allow, "ignorePatterns": ignore}
        artifact = world.unresolved(f"a-{number}", repository, spec=spec)
        resolves_to(world, artifact, TREE.only(*kept), f"with {spec} ({name})")


@pytest.mark.rule("AR-RES-05")
def test_patterns_that_match_nothing_give_empty_manifest(world: World) -> None:
    """An artifact's patterns keep no file. It must fail with EmptyManifest and have no digest."""
    repository = world.repository("acme/filtered", TREE)
    cases = [(["*.gguf"], []), ([], ["*"]), (["*.json"], ["config*"])]
    for number, (allow, ignore) in enumerate(cases):
        spec = {"allowPatterns": allow, "ignorePatterns": ignore}
        artifact = world.unresolved(f"a{number}", repository, spec=spec)
        fails_to_resolve(world, artifact, "EmptyManifest", f"with {spec}")
