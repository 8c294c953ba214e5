"""Tests server-side apply and field ownership."""

import copy
from typing import Any

import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from emulator.contracts import FieldWrite, Json, Patch, Resource, Target
from emulator.errors import ApiError
from emulator.patches import FieldPatcher, typed
from emulator.patches.fields import FieldSet
from emulator.patches.shapes import root_shape

SCHEMA: Json = {
    "type": "object",
    "properties": {
        "spec": {
            "type": "object",
            "properties": {
                "size": {"type": "integer"},
                "mode": {"type": "string"},
                "tags": {
                    "type": "array",
                    "items": {"type": "string"},
                    "x-kubernetes-list-type": "set",
                },
                "items": {
                    "type": "array",
                    "x-kubernetes-list-type": "map",
                    "x-kubernetes-list-map-keys": ["key"],
                    "items": {
                        "type": "object",
                        "properties": {"key": {"type": "string"}, "value": {"type": "string"}},
                    },
                },
            },
        },
        "status": {"type": "object", "properties": {"phase": {"type": "string"}}},
    },
}
WIDGETS = Resource(
    "rig.example.io", "v1", "widgets", "Widget", subresources=frozenset({"status"}), custom=True
)
PODS = Resource("", "v1", "pods", "Pod", subresources=frozenset({"status"}))


def widget(spec: Json, **metadata: Any) -> Json:
    """Return a Widget as a client would send it."""
    return {
        "apiVersion": "rig.example.io/v1",
        "kind": "Widget",
        "metadata": {"name": "s", "namespace": "t1", **metadata},
        "spec": spec,
    }


class Applier:
    """Holds one object, and runs server-side applies and updates on it without an API server."""

    def __init__(self, resource: Resource = WIDGETS, schema: Json | None = SCHEMA) -> None:
        self.patcher = FieldPatcher()
        self.resource = resource
        self.schema = schema
        self.object: Json | None = None
        self.minute = 0

    def _write(self, manager: str, operation: str, *, force: bool) -> FieldWrite:
        self.minute += 1
        time = f"2026-01-01T00:{self.minute:02}:00Z"
        return FieldWrite(manager, operation, time, "", force, self.schema)

    def apply(self, manager: str, document: Json, *, force: bool = False) -> Json:
        """Server-side apply a document as `manager`, and keep the result in `object`."""
        target = Target(self.resource, "t1", "s")
        patch = Patch("application/apply-patch+yaml", document)
        write = self._write(manager, "Apply", force=force)
        self.object = self.patcher.apply(target, patch, self.object, write)
        return self.object

    def update(self, manager: str, document: Json) -> Json:
        """Replace the object as a plain write does."""
        target = Target(self.resource, "t1", "s")
        updated = copy.deepcopy(document)
        write = self._write(manager, "Update", force=False)
        self.patcher.track(target, self.object, updated, write)
        self.object = updated
        return updated

    def owned(self) -> dict[tuple[str, str, str], Json]:
        """Return the object's managed fields, keyed by (manager, operation, subresource)."""
        assert self.object is not None
        return {
            (entry["manager"], entry["operation"], entry.get("subresource", "")): entry["fieldsV1"]
            for entry in self.object["metadata"].get("managedFields", ())
        }


@pytest.mark.parametrize(
    ("document", "code", "message"),
    [
        (widget({"bogus": 1}), 500, ".spec.bogus: field not declared in schema"),
        (
            widget({"size": "2"}),
            500,
            r"\.spec\.size: expected numeric \(int or float\), got string",
        ),
        (
            widget({"items": [{"key": "a"}, {"key": "a"}]}),
            500,
            r'\.spec\.items: duplicate entries for key \[key="a"\]',
        ),
        (widget({}, managedFields=[{"manager": "m"}]), 400, "metadata.managedFields must be nil"),
        (widget({}) | {"apiVersion": "rig.example.io/v9"}, 400, "Specified patch version"),
    ],
)
def test_an_invalid_apply_document_is_refused(document: Json, code: int, message: str) -> None:
    """An apply is refused for undeclared fields, wrong types, repeated keys, a wrong version."""
    with pytest.raises(ApiError, match=message) as caught:
        Applier().apply("m1", document)
    assert caught.value.code == code


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ({"bogus": 1}, r"\(/p; /v1, Kind=Pod\): \.spec\.bogus: field not declared in schema"),
        ({"containers": {}}, r"\.spec\.containers: expected list"),
        ({"hostNetwork": "yes"}, r"\.spec\.hostNetwork: expected boolean"),
    ],
)
def test_built_in_kinds_have_a_schema(spec: Json, message: str) -> None:
    """An apply of a built-in kind is refused for fields it does not have, and for wrong types."""
    document = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": spec}
    with pytest.raises(ApiError, match=message):
        Applier(PODS, None).apply("m1", document)


SHAPE = root_shape(SCHEMA, "rig.example.io/v1", "Widget")
NAMES = st.sampled_from(["a", "b", "c", "d"])
ITEMS = st.lists(
    st.fixed_dictionaries({"key": NAMES}, optional={"value": NAMES}),
    max_size=4,
    unique_by=lambda item: item["key"],
)
SPECS = st.fixed_dictionaries(
    {},
    optional={
        "size": st.integers(1, 3),
        "mode": NAMES,
        "tags": st.lists(NAMES, max_size=4, unique=True),
        "items": ITEMS,
    },
)
LABELS = st.dictionaries(NAMES, NAMES, max_size=3)
DOCUMENTS = st.builds(
    lambda spec, labels: widget(spec, **({"labels": labels} if labels else {})), SPECS, LABELS
)
WRITES = st.lists(
    st.tuples(st.sampled_from(["apply", "update"]), st.sampled_from(["m1", "m2", "m3"]), DOCUMENTS),
    min_size=1,
    max_size=6,
)


def owned_by_all(applier: Applier) -> FieldSet:
    """Return the union of all managers' fields."""
    result = FieldSet()
    for fields in applier.owned().values():
        result = result.union(FieldSet.from_wire(fields))
    return result


def ownable_fields(document: Json) -> FieldSet:
    """Return the paths in a document's spec and labels that a field manager can own."""
    content = {"spec": document.get("spec")} if "spec" in document else {}
    labels = document["metadata"].get("labels")
    metadata = {"labels": labels} if labels else {}
    return typed.owned({**content, **({"metadata": metadata} if metadata else {})}, SHAPE)


def written(writes: list[tuple[str, str, Any]]) -> Applier:
    """Run (operation, manager, document) writes on a new `Applier`, forcing each apply."""
    applier = Applier()
    for kind, manager, document in writes:
        if kind == "apply":
            applier.apply(manager, document, force=True)
        else:
            applier.update(manager, document)
    return applier


@given(WRITES, DOCUMENTS)
@settings(max_examples=20, deadline=None)
def test_apply_is_idempotent(writes: list[Any], document: Json) -> None:
    """A second apply of the same document changes nothing, not even a time."""
    applier = written(writes)
    first = copy.deepcopy(applier.apply("m1", document, force=True))
    assert applier.apply("m1", document) == first


@given(WRITES, DOCUMENTS)
@settings(max_examples=20, deadline=None)
def test_forced_apply_sets_and_owns_its_fields(writes: list[Any], document: Json) -> None:
    """After a forced apply the object contains the document, and its manager owns it."""
    applier = written(writes)
    result = applier.apply("m1", document, force=True)
    kept = {"apiVersion", "kind", "metadata", "spec"}
    plain = {key: value for key, value in result.items() if key in kept}
    assert typed.merge(plain, document, SHAPE) == plain
    mine = FieldSet.from_wire(applier.owned().get(("m1", "Apply", ""), {}))
    assert not ownable_fields(document).difference(mine)
    assert not mine.difference(ownable_fields(document))


@given(WRITES)
@settings(max_examples=20, deadline=None)
def test_every_field_has_a_manager(writes: list[Any]) -> None:
    """Every leaf field has a field manager; an empty list or map need not."""
    applier = written(writes)
    assert applier.object is not None
    assume(applier.owned())  # an object without managers stays untracked until an apply
    spec = {key: value for key, value in applier.object.get("spec", {}).items() if value != []}
    content = {**applier.object, "spec": spec}
    if not spec:
        del content["spec"]
    assert not ownable_fields(content).difference(owned_by_all(applier))


@given(WRITES)
@settings(max_examples=20, deadline=None)
def test_every_managed_field_exists(writes: list[Any]) -> None:
    """Every path that someone owns exists in the object."""
    applier = written(writes)
    assert applier.object is not None
    everything = typed.compare(typed.ABSENT, applier.object, SHAPE).added
    for element in ("f:spec", "f:metadata"):
        owned = owned_by_all(applier).only(element)
        assert not owned.difference(everything), owned.to_wire()


@given(DOCUMENTS, DOCUMENTS)
@settings(max_examples=20, deadline=None)
def test_a_sole_applier_leaves_nothing_behind(first: Json, second: Json) -> None:
    """Fields that the only manager no longer applies are removed."""
    applier = Applier()
    applier.apply("m1", first)
    result = applier.apply("m1", second)
    assert ownable_fields(result) == ownable_fields(second)
