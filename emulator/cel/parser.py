"""Compiles a subset of CEL to Python closures.

Literals, all operators, field and index access, `has`, the comprehension macros and the common
functions over strings, lists, maps, optionals and times. An expression that uses more does not
compile, so a rule is never silently skipped. Field names are checked against the schema as far
as it is known, as the real server does. An error says if the expression may be valid CEL.
"""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, NoReturn

from emulator.cel.functions import (
    FUNCTIONS,
    MACROS,
    METHODS,
    Eval,
    Scope,
    as_bool,
    call,
    combine,
    field_of,
    indexed,
    optional_of,
    typed,
)
from emulator.contracts import Json
from emulator.errors import MISTAKE_OR_GAP

_TOKEN = re.compile(
    r"\s*(?:(?P<float>\d+\.\d+(?:[eE][+-]?\d+)?)|(?P<int>0x[0-9a-fA-F]+|\d+)(?P<unsigned>[uU])?"
    r"|(?P<raw>[rR])?(?P<string>'(?:\\.|[^'\\])*'|\"(?:\\.|[^\"\\])*\")"
    r"|(?P<name>[A-Za-z_]\w*)|(?P<op>\|\||&&|==|!=|<=|>=|[-+*/%<>!?:.,()\[\]{}]))"
)
_ESCAPE = re.compile(
    r"\\([xX][0-9a-fA-F]{2}|u[0-9a-fA-F]{4}|U00(?:0[0-9a-fA-F]|10)[0-9a-fA-F]{4}|[0-3][0-7]{2}|.)"
)
_ESCAPES = dict(zip("abfnrtv\\'\"`?", "\a\b\f\n\r\t\v\\'\"`?", strict=True))
_UNESCAPED = {"__dot__": ".", "__dash__": "-", "__slash__": "/", "__underscores__": "__"}
_ESCAPED_KEYWORD = re.compile(r"^__([a-z]+)__$")
_OTHER_SYNTAX = re.compile(
    r"""
    [\[{,] \s* \?                                 # optional elements of literals
    | // | ` | '{3} | "{3} | \b[bBrR]{1,2}['"]    # comments, quoted fields, other strings
    | \d[eE] | (?:^|[^\w\s)\]}'"]|\bin) \s* \.    # 1e3, .5 and .name
    | \w \s* \{ | [\[{] \s* ,                     # messages, and a comma without an element
    """,
    re.VERBOSE,
)
"""Matches CEL syntax that this parser does not support. It may also match other text."""
_OTHER_NAMES = re.compile(
    "authorizer|params|base64|cel|format|google|ip|jsonpatch|kubernetes|lists|math|net|optional|sets"
    "|strings|bool|bytes|double|dyn|int|list|map|null_type|optional_type|string|type|uint"
)
"""The variables, namespaces of functions, and types that only a real server may know."""

_ABSENT: Any = object()
_WORDS = {"true": True, "false": False, "null": None}
_READS: Mapping[str, Callable[[str], Any]] = {
    "int": lambda text: int(text, 16 if "x" in text else 10),
    "float": float,
    "string": str,
}
_LITERALS = "NUM_FLOAT, NUM_INT, NUM_UINT, STRING, BYTES, IDENTIFIER"
_STARTS = f"{{'[', '{{', '(', '.', '-', '!', 'true', 'false', 'null', {_LITERALS}}}"
_STARTS_OR_END = _STARTS.replace("'(', '.'", "'(', ')', '.'")
_LEVELS = (("||",), ("&&",), ("==", "!=", "<", "<=", ">", ">=", "in"), ("+", "-"), ("*", "/", "%"))


class CompileError(ValueError):
    """A compile error, worded like the real server's."""


class UnreadableError(CompileError):
    """An expression that does not compile here, although a real server may accept it."""


@dataclass(frozen=True, slots=True)
class CompiledNode:
    """A compiled subexpression: its evaluator and, if known, the schema of its result."""

    eval: Eval
    schema: Json | None = None
    path: tuple[CompiledNode, str] | None = None  # operand and field of a field access


@dataclass(frozen=True, slots=True)
class Expression:
    """A compiled CEL expression and the names of the variables that it reads."""

    eval: Eval
    names: frozenset[str]


def compile_expression(text: str, variables: Mapping[str, Json | None]) -> Expression:
    """Compile an expression over variables whose schemas may be known. Raises CompileError."""
    parser = _CelParser(text, dict(variables))
    node = parser.ternary()
    if parser.kind != "end":
        parser.fail(f"Syntax error: mismatched input '{parser.text}'")
    return Expression(node.eval, frozenset(parser.used))


def _character(escape: re.Match[str]) -> str:
    code = escape[1]
    if len(code) == 1:
        return _ESCAPES.get(code, escape[0])
    return chr(int(code, 8) if code.isdigit() else int(code[1:], 16))


def _constant(value: Any) -> CompiledNode:
    return CompiledNode(lambda _: value)


def _of_schema(
    evaluate: Eval, schema: Json | None, path: tuple[CompiledNode, str] | None = None
) -> CompiledNode:
    return CompiledNode(typed(evaluate, (schema or {}).get("format", "")), schema, path)


class _CelParser:
    """A recursive descent parser with one token of lookahead."""

    def __init__(self, source: str, schemas: dict[str, Json | None]) -> None:
        self.source = source
        self.schemas = schemas
        self.used: set[str] = set()
        self.position = self.start = 0
        self.kind = self.text = ""
        self.advance()

    def fail(self, message: str, at: int | None = None, *, certain: bool = True) -> NoReturn:
        """Raise a CompileError at a column. `certain` means that a real server fails too."""
        error = CompileError
        if not certain or _OTHER_SYNTAX.search(self.source):
            error = UnreadableError
            message = f"{message}; {MISTAKE_OR_GAP}"
        column = self.start if at is None else at
        dots = "." * column
        raise error(f"ERROR: <input>:1:{column + 1}: {message}\n | {self.source}\n | {dots}^")

    def advance(self) -> None:
        rest = self.source[self.position :]
        if not rest.strip():
            self.start = len(self.source)
            self.kind = "end"
            self.text = "<EOF>"
            return
        found = _TOKEN.match(self.source, self.position)
        if found is None:
            self.start = self.position + len(rest) - len(rest.lstrip())
            self.fail(f"Syntax error: token recognition error at: '{self.source[self.start]}'")
        self.kind = next(
            name for name in ("float", "int", "string", "name", "op") if found[name] is not None
        )
        self.text = found[self.kind]
        self.start = found.start(self.kind)
        self.position = found.end()
        if self.kind == "string":
            self.text = self.text[1:-1]
            if not found["raw"]:
                self.text = _ESCAPE.sub(_character, self.text)

    def take(self, text: str) -> bool:
        """Consume an operator if it is next."""
        if self.kind == "op" and self.text == text:
            self.advance()
            return True
        return False

    def expect(self, text: str) -> None:
        """Consume an operator, or fail."""
        if not self.take(text):
            self.fail(f"Syntax error: mismatched input '{self.text}' expecting '{text}'")

    def ternary(self) -> CompiledNode:
        """Parse `condition ? yes : no`."""
        condition = self.binary(0)
        if not self.take("?"):
            return condition
        yes = self.ternary()
        self.expect(":")
        no = self.ternary()

        def evaluate(scope: Scope) -> Any:
            if as_bool(condition.eval(scope)):
                return yes.eval(scope)
            return no.eval(scope)

        return CompiledNode(evaluate)

    def binary(self, level: int) -> CompiledNode:
        """Parse the binary operators of one precedence level."""
        if level == len(_LEVELS):
            return self.unary()
        left = self.binary(level + 1)
        while self.kind in ("op", "name") and self.text in _LEVELS[level]:
            operator = self.text
            self.advance()
            right = self.binary(level + 1)
            evaluate = combine(operator, left.eval, right.eval, left.schema or {})
            left = CompiledNode(evaluate, left.schema if operator == "+" else None)
        return left

    def unary(self) -> CompiledNode:
        """Parse the unary operators `!` and `-`."""
        if self.take("!"):
            inner = self.unary().eval
            return CompiledNode(lambda scope: not as_bool(inner(scope)))
        if self.take("-"):
            inner = self.unary().eval
            return CompiledNode(lambda scope: -inner(scope))
        return self.member()

    def member(self) -> CompiledNode:
        """Parse a primary expression followed by `.field`, `[index]` or `.method(...)`."""
        node = self.primary()
        while True:
            at = self.start
            if self.take("."):
                optional = self.take("?")
                name = self.text
                if self.kind != "name":
                    self.fail(f"Syntax error: mismatched input '{name}'")
                self.advance()
                if self.take("("):
                    node = self.method(node, name)
                else:
                    node = self.select(node, name, at, optional=optional)
            elif self.take("["):
                optional = self.take("?")
                index = self.ternary().eval
                self.expect("]")
                container = node.schema or {}
                items = container.get("items") or container.get("additionalProperties")
                schema = items if isinstance(items, dict) else None
                if optional:
                    node = _of_schema(call("[?]", optional_of, [node.eval, index]), schema)
                else:
                    node = _of_schema(indexed(node.eval, index), schema)
            else:
                return node

    def select(self, operand: CompiledNode, name: str, at: int, *, optional: bool) -> CompiledNode:
        """Compile `operand.name`, and check the name against the schema."""
        field = re.sub(r"__(dot|dash|slash|underscores)__", lambda one: _UNESCAPED[one[0]], name)
        if field == name:
            field = _ESCAPED_KEYWORD.sub(r"\1", name)
        below: Json | None = None
        schema = operand.schema
        if schema is not None:
            additional = schema.get("additionalProperties")
            open_ = (
                schema.get("x-kubernetes-preserve-unknown-fields") or schema.get("type") != "object"
            )
            below = schema.get("properties", {}).get(field)
            if below is None and isinstance(additional, dict):
                below = additional
            elif below is None and not open_:
                self.fail(f"undefined field '{field}'", at)
        evaluate = operand.eval
        read = optional_of if optional else field_of
        return _of_schema(lambda scope: read(evaluate(scope), field), below, (operand, field))

    def arguments(self) -> list[CompiledNode]:
        """Parse the rest of an argument list."""
        found: list[CompiledNode] = []
        while not self.take(")"):
            found.append(self.ternary())
            if not self.take(","):
                self.expect(")")
                break
        return found

    def method(self, operand: CompiledNode, name: str) -> CompiledNode:
        """Parse `operand.name(...)`, which is a macro or a method call."""
        if self.kind == "end":
            self.fail(f"Syntax error: mismatched input '<EOF>' expecting {_STARTS_OR_END}")
        if name in MACROS:
            return self.macro(operand, name)
        function = METHODS.get(name)
        # This comes before the arguments, in which an unknown macro may declare variables.
        if function is None:
            self.fail(f"undeclared reference to '{name}'", certain=False)
        arguments = [one.eval for one in self.arguments()]
        receiver = operand.eval
        return CompiledNode(call(name, function, [receiver, *arguments]))

    def macro(self, operand: CompiledNode, name: str) -> CompiledNode:
        """Parse a macro such as `operand.exists(x, predicate)`."""
        variable = self.text
        self.advance()
        self.expect(",")
        before = self.schemas.get(variable, _ABSENT)
        items = (operand.schema or {}).get("items")
        self.schemas[variable] = items if isinstance(items, dict) else None
        if self.kind == "name" and self.source[self.position :].lstrip().startswith(","):
            self.fail(f"{name}() with two variables", certain=False)
        body = self.ternary().eval
        if self.take(","):
            self.fail(f"{name}() with three arguments", certain=False)
        self.expect(")")
        if before is _ABSENT:
            del self.schemas[variable]
        else:
            self.schemas[variable] = before
        return CompiledNode(MACROS[name](operand.eval, variable, body))

    def primary(self) -> CompiledNode:
        """Parse a literal, a name, a call, or an expression in parentheses."""
        kind = self.kind
        text = self.text
        if self.take("("):
            node = self.ternary()
            self.expect(")")
            return node
        if self.take("["):
            return self.list_literal()
        if self.take("{"):
            return self.map_literal()
        self.advance()
        if kind == "name":
            return self.name(text)
        if kind not in _READS:
            self.fail(f"Syntax error: mismatched input '{text}' expecting {_STARTS}")
        return _constant(_READS[kind](text))

    def name(self, name: str) -> CompiledNode:
        """Parse a keyword literal, a function call or a variable."""
        if name in _WORDS:
            return _constant(_WORDS[name])
        at = self.start
        if self.take("("):
            if name == "has":
                return self.has()
            function = FUNCTIONS.get(name)
            if function is None:
                self.fail(f"undeclared reference to '{name}'", at, certain=False)
            return CompiledNode(call(name, function, [one.eval for one in self.arguments()]))
        if name not in self.schemas:
            certain = not _OTHER_NAMES.fullmatch(name)
            self.fail(f"undeclared reference to '{name}' (in container '')", at, certain=certain)
        self.used.add(name)
        return _of_schema(lambda scope: scope[name], self.schemas[name])

    def has(self) -> CompiledNode:
        """Parse `has(operand.field)`."""
        argument = self.ternary()
        self.expect(")")
        if argument.path is None:
            self.fail("invalid argument to has() macro")
        operand, field = argument.path
        evaluate = operand.eval

        def present(scope: Scope) -> bool:
            return bool(optional_of(evaluate(scope), field).held)

        return CompiledNode(present)

    def list_literal(self) -> CompiledNode:
        """Parse a list such as `[a, b]`."""
        parts: list[Eval] = []
        while not self.take("]"):
            parts.append(self.ternary().eval)
            if not self.take(","):
                self.expect("]")
                break
        return CompiledNode(lambda scope: [part(scope) for part in parts])

    def map_literal(self) -> CompiledNode:
        """Parse a map such as `{a: b}`."""
        parts: list[tuple[Eval, Eval]] = []
        while not self.take("}"):
            key = self.ternary().eval
            self.expect(":")
            parts.append((key, self.ternary().eval))
            if not self.take(","):
                self.expect("}")
                break
        return CompiledNode(lambda scope: {key(scope): value(scope) for key, value in parts})
