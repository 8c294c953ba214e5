"""Evaluation and compile errors of CEL."""

from typing import Any

import pytest

from emulator.cel.functions import EvaluationError
from emulator.cel.parser import CompileError, compile_expression

SCHEMA: dict[str, Any] = {
    "type": "object",
    "properties": {
        "size": {"type": "integer"},
        "name": {"type": "string"},
        "tags": {"type": "array", "items": {"type": "string"}},
        "labels": {"type": "object", "additionalProperties": {"type": "string"}},
        "free": {"type": "object", "x-kubernetes-preserve-unknown-fields": True},
        "x-y": {"type": "string"},
    },
}
SELF = {"size": 7, "name": "abc", "tags": ["a", "bb"], "labels": {"k": "v"}, "x-y": "z"}


def evaluate(text: str) -> Any:
    return compile_expression(text, {"self": SCHEMA}).eval({"self": SELF})


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("1 + 2 * 3", 7),
        ("(1 + 2) * 3", 9),
        ("-7 / 2", -3),
        ("-7 % 2", -1),
        ("7.0 / 2.0", 3.5),
        ("self.size > 6 && self.size <= 7", True),
        ("self.size == 8 || self.name == 'abc'", True),
        ("!(self.size != 7)", True),
        ("self.size > 5 ? 'big' : \"small\"", "big"),
        ("self.name + '-' + string(self.size)", "abc-7"),
        ("'a' in self.tags && !('z' in self.tags)", True),
        ("'k' in self.labels", True),
        ("self.labels['k']", "v"),
        ("self.tags[1].size()", 2),
        ("size(self.tags)", 2),
        ("has(self.name) && !has(self.free)", True),
        ("self.tags.all(t, size(t) < 3)", True),
        ("self.tags.exists(t, t == 'bb')", True),
        ("self.tags.exists_one(t, t.startsWith('a'))", True),
        ("self.tags.filter(t, t.endsWith('b'))", ["bb"]),
        ("self.tags.map(t, t.upperAscii())", ["A", "BB"]),
        ("self.labels.all(k, self.labels[k] == 'v')", True),
        ("self.name.matches('^[a-c]+$')", True),
        ("self.name.contains('b') && 'x,y'.split(',') == ['x', 'y']", True),
        (r"'a\'b' == r'a' + \"'b\"".replace('\\"', '"'), True),
        ("{'a': 1}['a'] == 0x1", True),
        ("010 + 0x10", 26),
        (r"'\x41\101\u0041\U00000041\v'", "AAAA\v"),
        ("self.name.split('')", ["a", "b", "c"]),
        ("self.x__dash__y == 'z'", True),
        ("true != null", True),
        ("1 == true", False),
    ],
)
def test_an_expression_has_the_value_that_cel_specifies(text: str, value: object) -> None:
    assert evaluate(text) == value


@pytest.mark.parametrize(
    "text",
    [
        "self.size == 7 || self.labels['none'] == 'x'",
        "self.labels['none'] == 'x' || true",
        "['none', 'k'].exists(key, self.labels[key] == 'v')",
        "!['none', 'k'].all(key, self.labels[key] == 'x')",
    ],
)
def test_logical_operators_absorb_errors(text: str) -> None:
    """An error in one operand is ignored if the other operand determines the result."""
    assert evaluate(text) is True


@pytest.mark.parametrize(
    "text",
    [
        "self.labels['none']",
        "self.tags[5]",
        "self.size + 'a'",
        "self.name > 3",
        "1 / 0",
        "!self.size",
    ],
)
def test_a_runtime_error_raises_evaluation_error(text: str) -> None:
    with pytest.raises(EvaluationError):
        evaluate(text)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("self.nope == 1", "undefined field 'nope'"),
        ("other == 1", "undeclared reference to 'other'"),
        ("self.name.reverse()", "undeclared reference to 'reverse'; this is either a mistake"),
        ("quantity('1') == 1", "undeclared reference to 'quantity'; this is either a mistake"),
        ("self.size ==", "Syntax error: mismatched input '<EOF>'"),
        ("self.size == 7)", "Syntax error: mismatched input ')'"),
        ("self.size # 7", "token recognition error at: '#'"),
        ("has(self)", "invalid argument to has() macro"),
    ],
)
def test_a_compile_error_names_the_problem_and_its_column(text: str, message: str) -> None:
    with pytest.raises(CompileError, match=r"<input>:1:\d+") as refused:
        compile_expression(text, {"self": SCHEMA})
    assert message in str(refused.value)


@pytest.mark.parametrize("text", [r"self.name.matches(r'\pL')", "self.name.split('b', 1)"])
def test_an_unsupported_feature_found_during_evaluation_is_reported(text: str) -> None:
    """The error says "not emulated", so that the object's author is not blamed for it."""
    with pytest.raises(EvaluationError, match="not emulated"):
        evaluate(text)


WORDS = {"type": "array", "items": {"type": "string"}}
SET = WORDS | {"x-kubernetes-list-type": "set"}
KEYED = {
    "type": "array",
    "items": {"type": "object", "properties": {"name": {"type": "string"}, "tags": SET}},
    "x-kubernetes-list-type": "map",
    "x-kubernetes-list-map-keys": ["name"],
}
NESTED = {"type": "object", "additionalProperties": KEYED}
TIMES = {"type": "array", "items": {"type": "string", "format": "date-time"}}
BYTES = {"type": "string", "format": "byte"}
A_XY, A_YX, A_Z = ({"name": "a", "tags": list(tags)} for tags in ("xy", "yx", "z"))
B = {"name": "b"}


@pytest.mark.parametrize(
    ("schema", "new", "old", "text", "value"),
    [
        (WORDS, ["a", "b"], ["b", "a"], "self == oldSelf", False),
        (WORDS, ["a", "b"], ["b", "c"], "self + oldSelf", ["a", "b", "b", "c"]),
        (SET, ["a", "b"], ["b", "a"], "self == oldSelf", True),
        (SET, ["a", "b"], ["b", "c"], "self != oldSelf", True),
        (SET, ["a", "b"], ["b", "c"], "self + oldSelf", ["a", "b", "c"]),
        (SET, ["a", "b"], ["c"], "self + oldSelf == ['c', 'b', 'a']", True),
        (KEYED, [A_XY, B], [A_Z], "self + oldSelf", [A_Z, B]),
        (NESTED, {"k": [A_XY, B]}, {"k": [B, A_YX]}, "self == oldSelf", True),
        (NESTED, {"k": [A_XY, B]}, {"k": [B, A_Z]}, "self == oldSelf", False),
        (TIMES, ["2026-01-01T01:00:00+01:00"], ["2026-01-01T00:00:00Z"], "self == oldSelf", True),
        (BYTES, "w6Rh", "", "size(self)", 3),
        (BYTES, "w6Rh", "", "string(self)", "äa"),
    ],
)
def test_the_schema_decides_what_a_value_means(schema, new, old, text, value):
    expression = compile_expression(text, {"self": schema, "oldSelf": schema})
    assert expression.eval({"self": new, "oldSelf": old}) == value
