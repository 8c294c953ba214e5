"""Warnings and suggestions for patterns that match no file."""

import json

import pytest

from gpustack_delivery.api_types.patterns import Patterns
from gpustack_delivery.decisions.artifacts.unused_patterns import describe_unused

FILES = (
    "1_Pooling/config.json",
    "1_Pooling/notes.json",
    "LICENSE",
    "README.md",
    "config.json",
    "model.safetensors",
    "tokenizer.json",
    "vocab.txt",
)


@pytest.mark.parametrize(
    ("pattern", "cure"),
    [
        ("./config.json", 'write "config.json"'),
        ("/config.json", 'write "config.json"'),
        ("config.json/", 'write "config.json"'),
        ("*.json ", 'write "*.json"'),
        ("*.json\r", 'write "*.json"'),
        ('"*.json"', 'write "*.json"'),
        ("\N{FULLWIDTH ASTERISK}.json", 'write "*.json"'),
        ("*.JSON", 'write "*.json"'),
        ("*.json,*.txt", 'write "*.json" and "*.txt"'),
        ("*.json\N{FULLWIDTH COMMA}*.txt", 'write "*.json" and "*.txt"'),
        ("{config,tokenizer}.json", 'write "config.json" and "tokenizer.json"'),
        ("{a,b}" * 40, ""),
        ("1_Pooling", 'write "1_Pooling/"'),
        ("1_Pooling\\*", 'write "1_Pooling/*"'),
        ("notes.json", 'write "*/notes.json"'),
        ("safetensors", 'write "*.safetensors"'),
        (r".*\.json$", 'write "*.json"'),
        ("readme.md", 'case counts, as in "README.md"'),
        ("!*.md", "a leading ! does not negate a pattern"),
        ("*.gguf", ""),
        (",", ""),
    ],
)
def test_an_unmatched_pattern_is_reported_with_any_suggestion(pattern: str, cure: str) -> None:
    for listed, patterns in (
        ("allowPatterns", Patterns(allow=("*.safetensors", pattern))),
        ("ignorePatterns", Patterns(ignore=("*.safetensors", pattern))),
    ):
        expected = describe_unused(patterns, FILES)
        assert f" in {listed} matches no file" in expected
        ending = f" {cure}" if cure else "matches no file"
        assert expected.endswith(ending)


@pytest.mark.parametrize(
    ("pattern", "selected"),
    [
        ("./config.json", {"config.json"}),
        ("{config,tokenizer}.json", {"config.json", "tokenizer.json"}),
        ("safetensors", {"model.safetensors"}),
    ],
)
def test_following_a_correction_selects_the_files(pattern: str, selected: set[str]) -> None:
    """The pattern suggested after "perhaps write" matches the intended files without a warning."""
    advice = describe_unused(Patterns((pattern,)), FILES).partition("perhaps write ")[2]
    corrected = Patterns(tuple(map(json.loads, advice.split(" and "))))
    assert set(filter(corrected.keeps, FILES)) == selected
    assert not describe_unused(corrected, FILES)


def test_a_file_name_cannot_control_the_terminal() -> None:
    """Control characters are escaped in a file name that the warning quotes."""
    warning = describe_unused(Patterns(("a*",)), ["A\x9b\u202e"])
    assert warning.endswith('as in "A\\u009b\\u202e"')


def test_double_star_misses_files_at_the_root() -> None:
    """A warning says that `**/*.json` skips top-level files, unless another pattern has them."""
    expected = describe_unused(Patterns(allow=("**/*.json",)), FILES)
    assert expected.endswith('misses "config.json", which is in no folder: add "*.json"')
    assert describe_unused(Patterns(allow=("**/*.json", "*.json")), FILES) is None


def test_matching_patterns_are_not_reported() -> None:
    """An ignore pattern counts as used even if the allow patterns already exclude its files."""
    patterns = Patterns(("*.json", "1_Pooling/", "vocab.txt"), ("*.md", "tokenizer*"))
    assert describe_unused(patterns, FILES) is None
    assert describe_unused(Patterns(), FILES) is None


def test_an_allow_pattern_whose_files_are_all_ignored_is_reported() -> None:
    expected = describe_unused(Patterns(("*.md", "*.txt"), ("README*",)), FILES)
    assert expected == '"*.md" in allowPatterns matches only files that ignorePatterns leave out'


def test_at_most_eight_patterns_are_reported() -> None:
    expected = describe_unused(Patterns(ignore=tuple(f"no{i}" for i in range(32))), FILES)
    assert expected.count("matches no file") == 8
    assert expected.endswith("; and more")
