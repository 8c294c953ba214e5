"""Names the step that was forgotten when a Setting or a kind of source was added."""

from dataclasses import replace
from functools import reduce
from operator import attrgetter
from typing import Any

import pytest

from gpustack_delivery.api_types.node_store import NodeStoreSpec
from gpustack_delivery.api_types.sources import SourceKind
from gpustack_delivery.api_types.stores import ModelStore
from gpustack_delivery.api_types.wire import camel_case
from gpustack_delivery.decisions import settings
from gpustack_delivery.decisions.node.configuration import merge
from gpustack_delivery.decisions.settings import NODE_FIELDS, Setting
from tests.unit.wrong_specs import SCHEMAS, names

SPEC = SCHEMAS["NodeModelStore"]
NOT_SETTINGS = {"kubelet", "store", "pinned", "kept"}
"""The fields of a NodeModelStore's spec that have another origin than a Setting."""
TYPES = {str: ("string", "text"), int: ("integer", 7), bool: ("boolean", True)}
"""For each type of value, its name in a CRD and an example."""
WRITTEN_BY_DEFAULT = {
    "download.concurrency",
    "hub.huggingFaceEndpoint",
    "hub.modelScopeEndpoint",
    "peerSyncEnabled",
    "watermarks.highPercent",
    "watermarks.lowPercent",
}
"""The fields that a node's spec has while every Setting has its default. No new one may join."""
each_node_setting = pytest.mark.parametrize("setting", NODE_FIELDS, ids=attrgetter("name"))
each_pool_setting = pytest.mark.parametrize(
    "setting", [one for one in settings.SETTINGS if one.pool_field], ids=attrgetter("name")
)


def place_and_type(setting: Setting[Any]) -> tuple[str, type]:
    """Return a Setting's path in the object's spec, and the type of its value."""
    return camel_case(NODE_FIELDS[setting]), type(setting.parse(setting.default))


def type_at(path: str, schema: dict[str, Any]) -> str | None:
    """Return the type that a CRD gives to a dotted path, or None if it has no such field."""
    for key in path.split("."):
        schema = schema.get("properties", {}).get(key, {})
    return schema.get("type")


def nested(path: str, value: Any) -> Any:
    """Return a spec that has only this value, at a dotted path."""
    return reduce(lambda inner, key: {key: inner}, reversed(path.split(".")), value)


@each_node_setting
def test_the_crd_has_the_settings_field(setting: Setting[Any]) -> None:
    """The API server refuses a node's whole spec for one field that the CRD lacks."""
    path, kind = place_and_type(setting)
    wanted, _ = TYPES[kind]
    assert type_at(path, SPEC) == wanted, (
        f"add spec.{path} of type {wanted} to chart/crds/nodemodelstores.yaml"
    )


@each_node_setting
def test_the_node_reads_the_settings_field(setting: Setting[Any]) -> None:
    path, kind = place_and_type(setting)
    _, example = TYPES[kind]
    found: object = NodeStoreSpec.from_wire(nested(path, example))
    for name in NODE_FIELDS[setting].split("."):
        found = getattr(found, name, None)
    assert found == example, (
        f"add the field {NODE_FIELDS[setting]} to NodeStoreSpec in api_types/node_store.py"
    )


def default_spec() -> NodeStoreSpec | None:
    return merge(settings.effective({}, {}), [], {}, None, None).spec


@each_node_setting
def test_the_worker_fills_the_settings_field(
    setting: Setting[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    field = NODE_FIELDS[setting]
    _, example = TYPES[place_and_type(setting)[1]]
    monkeypatch.setattr(settings, "NODE_FIELDS", {replace(setting, parse=lambda _: example): field})
    assert attrgetter(field)(default_spec()) == example, (
        f"let merge in decisions/node/configuration.py fill the part that holds {field}"
    )


@each_node_setting
def test_a_new_settings_default_is_not_written(setting: Setting[Any]) -> None:
    """An upgrade may leave the old CRD, which would then refuse the spec of every node."""
    path, _ = place_and_type(setting)
    *parents, key = path.split(".")
    part = reduce(lambda outer, name: outer.get(name, {}), parents, default_spec().to_wire())
    assert (key in part) == (path in WRITTEN_BY_DEFAULT), (
        f"give the field {NODE_FIELDS[setting]} the Setting's default in api_types/node_store.py"
    )


@each_pool_setting
def test_the_model_stores_crd_has_the_settings_field(setting: Setting[Any]) -> None:
    """Otherwise the API server would drop the override."""
    assert setting.node_field, "only a Setting with a node_field can have a pool_field"
    path, kind = place_and_type(setting)
    wanted, _ = TYPES[kind]
    assert type_at(path, SCHEMAS["ModelStore"]) == wanted, (
        f"add spec.{path} of type {wanted} to chart/crds/modelstores.yaml"
    )


@each_pool_setting
def test_a_model_store_overrides_the_setting(setting: Setting[Any]) -> None:
    path, kind = place_and_type(setting)
    _, example = TYPES[kind]
    wire = nested(path, example)
    if "watermarks" in wire:  # they are valid only as a pair
        wire["watermarks"] = {"highPercent": 90, "lowPercent": 1} | wire["watermarks"]
    empty = ModelStore.from_wire({"metadata": {"name": "all"}, "spec": {}})
    name = setting.pool_field.partition(".")[0]
    assert getattr(empty.spec, name, "missing") is None, (
        f"give StoreSpec in api_types/stores.py the field {name}, which is None unless it is set"
    )
    store = ModelStore.from_wire({"metadata": {"name": "all"}, "spec": wire})
    assert setting.override_by(store) == example, (
        f"let StoreSpec.from_wire in api_types/stores.py read spec.{path} as {setting.pool_field}"
    )
    spec = merge(settings.effective({}, {}), [store], {}, None, None).spec
    assert attrgetter(NODE_FIELDS[setting])(spec) == example


def leaves(schema: dict[str, Any], others: set[str]) -> set[str]:
    """Return the dotted paths of a spec's values, except those in the top-level fields `others`."""
    fields = {".".join(path) for path in names(schema) if path and path[0] not in others}
    return fields - {field.rpartition(".")[0] for field in fields}


def test_a_setting_fills_every_field_of_the_crd() -> None:
    unfilled = leaves(SPEC, NOT_SETTINGS) - set(map(camel_case, NODE_FIELDS.values()))
    assert not unfilled, f"no Setting in decisions/settings.py has a node_field for {unfilled}"


def test_every_field_of_a_model_store_overrides_a_setting() -> None:
    overridden = {camel_case(field) for one, field in NODE_FIELDS.items() if one.pool_field}
    ignored = leaves(SCHEMAS["ModelStore"], {"nodeSelector"}) - overridden
    assert not ignored, f"no Setting in decisions/settings.py has a pool_field for {ignored}"


def test_every_kind_of_source_has_a_setting() -> None:
    missing = set(SourceKind) - settings.ENDPOINTS.keys()
    assert not missing, f"add an _endpoint_setting for {missing} to decisions/settings.py"
