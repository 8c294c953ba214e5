"""The operations of server-side apply: validate, list fields, compare, merge and prune."""

from dataclasses import dataclass, field
from typing import Any

from emulator.contracts import Json, copied
from emulator.patches import fields
from emulator.patches.fields import FieldSet, Path
from emulator.patches.shapes import KEYED, LEAF, MAP, SET, MergeShape

Parts = dict[str, tuple[Any, MergeShape]]
ABSENT: Any = object()


def field_errors(document: Any, shape: MergeShape, path: Path = ()) -> list[str]:
    """Return a document's unknown fields and type errors, each with its path."""
    wrong = shape.type_error(document)
    if wrong:
        return [f"{fields.text(path)}: {wrong}"]
    form = shape.form(document)
    found: list[str] = []
    if form == MAP:
        for name in sorted(document):
            here = (*path, fields.member(name))
            below = shape.member(name)
            if below is None:
                found.append(f"{fields.text(here)}: field not declared in schema")
            else:
                found.extend(field_errors(document[name], below, here))
    elif form in {KEYED, SET}:
        found.extend(_list_errors(document, shape, path))
    return found


def _list_errors(items: list[Any], shape: MergeShape, path: Path) -> list[str]:
    found: list[str] = []
    seen: set[str] = set()
    for at, content in enumerate(items):
        element = _element(content, shape)
        if element is None:
            found.append(f"{fields.text(path)}: element {at}: the keys of the list are missing")
            continue
        if element in seen:
            found.append(
                f"{fields.text(path)}: duplicate entries for key {fields.text((element,))}"
            )
        seen.add(element)
        if shape.form(items) == KEYED:
            found.extend(field_errors(content, shape.element(), (*path, element)))
    return found


def owned(document: Any, shape: MergeShape) -> FieldSet:
    """Return the paths that applying a document owns: leaves, list items and map keys."""
    result = FieldSet()
    for element, (content, below) in (_parts(document, shape) or {}).items():
        if _parts(content, below):
            inside = owned(content, below)
        else:
            inside = FieldSet()
        if inside:
            result.children[element] = inside
        is_field = element.startswith("f:") and shape.declares(element[2:])
        if not inside or not is_field:
            result.members.add(element)
    return result


@dataclass(slots=True)
class Comparison:
    """The differences between two documents, by path."""

    added: FieldSet = field(default_factory=FieldSet)
    removed: FieldSet = field(default_factory=FieldSet)
    modified: FieldSet = field(default_factory=FieldSet)


def compare(before: Any, after: Any, shape: MergeShape) -> Comparison:
    """Return the paths that differ between two documents, with added and removed containers."""
    result = Comparison()
    _compare(before, after, shape, (), result)
    return result


def _compare(before: Any, after: Any, shape: MergeShape, path: Path, result: Comparison) -> None:
    if before == after:
        return  # skipping equal subtrees keeps small changes cheap
    if isinstance(before, dict) and isinstance(after, dict):
        shapes = _differing(before, after, shape)
        for name, inner in shapes.items():
            inside = (*path, fields.member(name))
            _compare(before.get(name, ABSENT), after.get(name, ABSENT), inner, inside, result)
        if shapes:
            return
    old = _parts(before, shape) if before is not ABSENT else {}
    new = _parts(after, shape) if after is not ABSENT else {}
    # Leaves, two empty containers, and a container against null compare as one value.
    both_plain = not old and not new
    if path:
        if before is ABSENT:
            result.added.insert(path)
        elif after is ABSENT:
            result.removed.insert(path)
        elif (both_plain and before != after) or _is_leaf(before, old) != _is_leaf(after, new):
            result.modified.insert(path)
    for element in (old or {}).keys() | (new or {}).keys():
        old_content, below = (old or {}).get(element, (ABSENT, None))
        new_content, new_below = (new or {}).get(element, (ABSENT, None))
        member_shape = below or new_below
        if member_shape is not None:
            _compare(old_content, new_content, member_shape, (*path, element), result)


def _differing(before: Json, after: Json, shape: MergeShape) -> dict[str, MergeShape]:
    """Return the merge rules of each member that differs between two maps; {} for non-maps."""
    if shape.form(before) != MAP or shape.form(after) != MAP:
        return {}
    names = [
        name
        for name in before.keys() | after.keys()
        if before.get(name, ABSENT) != after.get(name, ABSENT)
    ]
    shapes = ((name, shape.member(name)) for name in names)
    return {name: member_shape for name, member_shape in shapes if member_shape is not None}


def _is_leaf(value: Any, parts: Parts | None) -> bool:
    """Return whether a value is a leaf, and not a container or a null in place of one."""
    return parts is None and value is not None


def merge(live: Any, config: Any, shape: MergeShape) -> Any:
    """Merge `config` into `live`: maps by member, keyed lists and sets by item."""
    if config is ABSENT:
        return copied(live)
    form = shape.form(config)
    if config is None and live is not ABSENT and shape.form(live) != LEAF:
        return copied(live)  # null does not clear a container; omitting the field does
    if live is ABSENT or shape.form(live) != form or form == LEAF:
        return copied(config)
    if form == MAP:
        return _merge_maps(live, config, shape)
    return _merge_lists(live, config, shape)


def _merge_maps(live: Json, config: Json, shape: MergeShape) -> Json:
    merged: Json = {}
    for name in [*live, *(name for name in config if name not in live)]:
        below = shape.member(name)
        if below is None:
            merged[name] = copied(config.get(name, live.get(name)))
        else:
            merged[name] = merge(live.get(name, ABSENT), config.get(name, ABSENT), below)
    return merged


def _merge_lists(live: list[Any], config: list[Any], shape: MergeShape) -> list[Any]:
    """Merge two lists; items that only `live` has come as early as its order allows."""
    old = _parts(live, shape) or {}
    new = _parts(config, shape) or {}
    merged: dict[str, Any] = {}
    waiting = list(old)
    for element, (content, below) in new.items():
        while waiting and (waiting[0] not in new or waiting[0] in merged):
            earlier = waiting.pop(0)
            if earlier not in new:
                merged[earlier] = copied(old[earlier][0])
        live_item = old[element][0] if element in old else ABSENT
        merged[element] = merge(live_item, content, below)
    for element in waiting:
        if element not in new:
            merged[element] = copied(old[element][0])
    return list(merged.values())


def prune(document: Any, shape: MergeShape, dropped: FieldSet, kept: FieldSet) -> Any:
    """Return the document without the paths that are in `dropped` and not in `kept`.

    A container goes when nothing in it is kept; an emptied one goes unless it is kept itself. List
    items and map keys stay only when they are owned themselves, not just a field inside them.
    """
    form = shape.form(document)
    if form == LEAF or not dropped:
        return document
    result: dict[str, Any] = {}
    for element, (content, below) in (_parts(document, shape) or {}).items():
        is_field = element.startswith("f:") and shape.declares(element[2:])
        if is_field:
            is_kept = kept.holds(element)
        else:
            is_kept = element in kept.members
        if is_kept:
            remaining = prune(content, below, dropped.below(element), kept.below(element))
        elif dropped.holds(element):
            continue
        else:
            remaining = content
        if element in kept.members or remaining not in ({}, []) or content in ({}, []):
            result[element] = remaining
    if form == MAP:
        return {element[2:]: content for element, content in result.items()}
    return list(result.values())


def _parts(value: Any, shape: MergeShape) -> Parts | None:
    """Return the children of a map or list with their shapes, by managedFields path element.

    Returns None for an atomic value.
    """
    form = shape.form(value)
    if form == LEAF:
        return None
    if form == MAP:
        members = ((name, content, shape.member(name)) for name, content in value.items())
        return {
            fields.member(name): (content, below)
            for name, content, below in members
            if below is not None
        }
    parts: Parts = {}
    for content in value:
        element = _element(content, shape)
        if element is not None:
            parts[element] = (content, shape.element())
    return parts


def _element(content: Any, shape: MergeShape) -> str | None:
    """Return the path element of a list item; None when it lacks its key."""
    keys = shape.keys()
    if not keys:
        return fields.value(content)
    if not isinstance(content, dict):
        return None
    named = {name: content.get(name, shape.key_default(name)) for name in keys}
    named = {name: content for name, content in named.items() if content is not None}
    if not named:
        return None
    return fields.item(named)
