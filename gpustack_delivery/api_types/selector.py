"""Kubernetes label selectors."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, Self

IN: Final = "In"
NOT_IN: Final = "NotIn"
EXISTS: Final = "Exists"
DOES_NOT_EXIST: Final = "DoesNotExist"
_OPERATORS: Final = frozenset({IN, NOT_IN, EXISTS, DOES_NOT_EXIST})
_TERM: Final = re.compile(
    r"!\s*(?P<without>[\w./-]+)"
    r"|(?P<key>[\w./-]+)(?:\s*(?P<sign>==?|!=)\s*(?P<value>[\w.-]*)"
    r"|\s+(?P<word>in|notin)\s*\((?P<values>[\w.,\s-]+)\))?",
    re.ASCII,
)


@dataclass(frozen=True, slots=True)
class Requirement:
    """One expression: a label key, an operator, and its values if the operator takes any."""

    key: str
    operator: str
    values: tuple[str, ...] = ()

    @property
    def is_valid(self) -> bool:
        """Return whether the operator exists and has the values it needs."""
        return self.operator in _OPERATORS and bool(self.values) == (self.operator in {IN, NOT_IN})

    def matches(self, labels: Mapping[str, str]) -> bool:
        """Return whether the labels match; an invalid expression matches nothing."""
        if not self.is_valid:
            return False
        found = labels.get(self.key) in self.values if self.values else self.key in labels
        return found if self.operator in {IN, EXISTS} else not found


@dataclass(frozen=True, slots=True)
class Selector:
    """A LabelSelector; an empty one matches everything."""

    requirements: tuple[Requirement, ...] = ()

    @classmethod
    def from_wire(cls, wire: Mapping[str, Any]) -> Self:
        """Read a selector; `matchLabels` become In expressions."""
        labels = wire.get("matchLabels") or {}
        requirements = [Requirement(key, IN, (labels[key],)) for key in sorted(labels)]
        for item in wire.get("matchExpressions") or ():
            values = tuple(item.get("values") or ())
            requirements.append(Requirement(item.get("key", ""), item.get("operator", ""), values))
        return cls(tuple(requirements))

    @property
    def is_valid(self) -> bool:
        """Return whether every expression is well formed; one that is not selects nothing."""
        return all(requirement.is_valid for requirement in self.requirements)

    def matches(self, labels: Mapping[str, str]) -> bool:
        """Return whether an object with these labels is selected."""
        return all(item.matches(labels) for item in self.requirements)


def parse_selector(text: str) -> dict[str, Any]:
    """Convert a selector as kubectl takes it, such as `pool=gpu,zone in (a,b)`, to a LabelSelector.

    Raises:
        ValueError: it is not a selector, or is empty.
    """
    labels: dict[str, str] = {}
    expressions = []
    for term in re.split(r",(?![^(]*\))", text):
        found = _TERM.fullmatch(term.strip())
        if found is None:
            raise ValueError(f"must be a label selector such as pool=gpu: {text!r}")
        key, sign = found["key"], found["sign"]
        if found["without"]:
            expressions.append({"key": found["without"], "operator": DOES_NOT_EXIST})
        elif sign in {"=", "=="} and key not in labels:
            labels[key] = found["value"]
        elif sign or found["word"]:
            operator = NOT_IN if sign == "!=" or found["word"] == "notin" else IN
            values = [one.strip() for one in (found["values"] or found["value"]).split(",")]
            expressions.append({"key": key, "operator": operator, "values": values})
        else:
            expressions.append({"key": key, "operator": EXISTS})
    parts = {"matchLabels": labels, "matchExpressions": expressions}
    return {name: part for name, part in parts.items() if part}
