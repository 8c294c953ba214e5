"""Kubernetes label selectors."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, Self

IN: Final = "In"
NOT_IN: Final = "NotIn"
EXISTS: Final = "Exists"
DOES_NOT_EXIST: Final = "DoesNotExist"
_OPERATORS: Final = frozenset({IN, NOT_IN, EXISTS, DOES_NOT_EXIST})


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
