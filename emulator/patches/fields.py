"""Sets of field paths, as managedFields write them.

A path is a run of elements: `f:NAME` a member, `k:{…}` an item of a keyed list, `v:VALUE` an item
of a set. A `FieldSet` is a tree of them whose nodes know whether they are in the set themselves.
Immutable by convention: the operations return new sets, `insert` is for the one who builds a set.
"""

import json
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from emulator.contracts import Json
from emulator.errors import shown

Path = tuple[str, ...]


@dataclass(slots=True)
class FieldSet:
    """A set of field paths, stored as a tree."""

    members: set[str] = field(default_factory=set)
    children: dict[str, FieldSet] = field(default_factory=dict)

    def __bool__(self) -> bool:
        return bool(self.members or self.children)

    @classmethod
    def from_wire(cls, fields: Json) -> FieldSet:
        """Read a FieldsV1 object."""
        result = cls()
        for element, below in fields.items():
            if element == ".":
                continue
            if not below or "." in below:
                result.members.add(element)
            child = cls.from_wire(below)
            if child:
                result.children[element] = child
        return result

    def to_wire(self) -> Json:
        """Write a FieldsV1 object, in the server's order."""
        wire: Json = {}
        for element in sorted(self.members | self.children.keys()):
            child = self.children.get(element)
            below = child.to_wire() if child else {}
            if below and element in self.members:
                below = {".": {}, **below}
            wire[element] = below
        return wire

    def insert(self, path: Path) -> None:
        """Add a path, which must not be empty."""
        node = self
        for element in path[:-1]:
            node = node.children.setdefault(element, FieldSet())
        node.members.add(path[-1])

    def holds(self, element: str) -> bool:
        """Return whether this element, or anything below it, is in the set."""
        return element in self.members or element in self.children

    def below(self, element: str) -> FieldSet:
        """Return the subtree below a path element, which may be empty."""
        return self.children.get(element) or FieldSet()

    def paths(self, prefix: Path = ()) -> Iterator[Path]:
        """Yield every path, with a node's direct members before their descendants."""
        for element in sorted(self.members):
            yield (*prefix, element)
        for element in sorted(self.children):
            yield from self.children[element].paths((*prefix, element))

    def union(self, other: FieldSet) -> FieldSet:
        """Return the paths of both sets. It shares nodes with them, so insert nothing into it."""
        result = FieldSet(self.members | other.members, self.children | other.children)
        for element in self.children.keys() & other.children.keys():
            result.children[element] = self.children[element].union(other.children[element])
        return result

    def difference(self, other: FieldSet) -> FieldSet:
        result = FieldSet(self.members - other.members)
        for element, child in self.children.items():
            if element in other.children:
                rest = child.difference(other.children[element])
            else:
                rest = child
            if rest:
                result.children[element] = rest
        return result

    def intersection(self, other: FieldSet) -> FieldSet:
        result = FieldSet(self.members & other.members)
        for element in self.children.keys() & other.children.keys():
            shared = self.children[element].intersection(other.children[element])
            if shared:
                result.children[element] = shared
        return result

    def without(self, path: Path) -> FieldSet:
        """Return the set without a path and without everything below it."""
        head = path[0]
        rest = path[1:]
        result = FieldSet(set(self.members), dict(self.children))
        if not rest:
            result.members.discard(head)
        child = result.children.pop(head, None)
        if child and rest:
            kept = child.without(rest)
            if kept:
                result.children[head] = kept
        return result

    def only(self, element: str) -> FieldSet:
        """Return the subset of paths that start with this element."""
        result = FieldSet()
        if element in self.members:
            result.members.add(element)
        if element in self.children:
            result.children[element] = self.children[element]
        return result


def member(name: str) -> str:
    """Return the managedFields path element of a named field: `f:NAME`."""
    return f"f:{name}"


def item(keys: Json) -> str:
    """Return the managedFields path element of an item in a keyed list: `k:{…}`."""
    return "k:" + shown({name: keys[name] for name in sorted(keys)})


def value(content: Any) -> str:
    """Return the managedFields path element of an item in a set: `v:VALUE`."""
    return "v:" + shown(content)


def text(path: Path) -> str:
    """Return a path as conflict messages show it: `.spec.items[key="k1"].value`."""
    return "".join(map(_element_text, path))


def _element_text(element: str) -> str:
    kind = element[0]
    content = element[2:]
    if kind == "f":
        return f".{content}"
    if kind == "k":
        keys = json.loads(content)
        return "[" + ",".join(f"{name}={shown(keys[name])}" for name in sorted(keys)) + "]"
    return f"[={content}]"
