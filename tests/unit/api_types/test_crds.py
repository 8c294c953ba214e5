"""The schemas under chart/crds and our dataclasses have the same fields and bounds."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, fields, is_dataclass
from pathlib import Path
from typing import Any

import pytest
import yaml

from emulator.features import OLDEST_MINOR, Features
from emulator.kinds.rules import CelRules
from gpustack_delivery.api_types import artifact, node_store, prefetch, stores
from gpustack_delivery.api_types.manifest import is_digest
from gpustack_delivery.api_types.resources import (
    MODEL_ARTIFACTS,
    MODEL_PREFETCHES,
    MODEL_STORE_BINDINGS,
    MODEL_STORES,
    NODE_MODEL_STORES,
    Json,
    Resource,
)
from gpustack_delivery.api_types.sources import SourceKind
from gpustack_delivery.api_types.wire import Wire
from tests.unit import emulated_kube

CRDS = Path(__file__).parents[3] / "chart" / "crds"
KINDS = {
    resource.plural: resource
    for resource in (
        MODEL_ARTIFACTS,
        NODE_MODEL_STORES,
        MODEL_STORES,
        MODEL_STORE_BINDINGS,
        MODEL_PREFETCHES,
    )
}
COLUMNS = {
    "modelartifacts": "Revision:string Size:integer Resolved:string Signer:string Age:date",
    "nodemodelstores": "Ready:string Used:integer Age:date",
    "modelstores": "Nodes:integer High:integer Low:integer Age:date",
    "modelstorebindings": "Quota:string AllowPinned:boolean Used:string Phase:string Age:date",
    "modelprefetches": (
        "Artifact:string Binding:string Ready:integer Desired:integer Pinned:boolean Age:date"
    ),
}
SHORT_NAMES = {
    "modelartifacts": "mart",
    "nodemodelstores": "nms",
    "modelstores": "ms",
    "modelstorebindings": "msb",
    "modelprefetches": "mpf",
}
# Fields whose type alone does not yield a valid value.
SAMPLES: dict[str, Any] = {
    "digestSource": "Expected",
    "ttlAfterLastUse": "72h",
    "expectedDigest": "sha256:" + "0" * 64,
    "nodeSelector": {"matchExpressions": [{"key": "a", "operator": "In", "values": ["b"]}]},
}


def load(plural: str) -> Json:
    """Return the CRD with this plural name from chart/crds."""
    crd: Json = yaml.safe_load((CRDS / f"{plural}.yaml").read_text())
    return crd


def schema(plural: str) -> Json:
    """Return a CRD's only schema."""
    (version,) = load(plural)["spec"]["versions"]
    found: Json = version["schema"]["openAPIV3Schema"]
    return found


def sample(name: str, node: Json) -> Any:
    """Return a value of a schema with every property set."""
    if node.get("x-kubernetes-int-or-string"):
        kind = "quantity"
    else:
        kind = node["type"]
    if name in SAMPLES or kind == "string":
        if node.get("format") == "date-time":
            return "2026-09-25T06:00:00Z"
        return SAMPLES.get(name) or node.get("enum", [f"a {name}"])[0]
    if kind == "object":
        return {key: sample(key, child) for key, child in node.get("properties", {}).items()}
    if kind == "array":
        return [sample(name, node["items"])]
    return {"integer": node.get("maximum", 7), "boolean": True, "quantity": "1Gi"}[kind]


RECORDS: list[tuple[str, str, Callable[[Json], Json]]] = [
    ("modelartifacts", "status", lambda wire: artifact.ArtifactStatus.from_wire(wire).to_wire()),
    ("nodemodelstores", "spec", lambda wire: node_store.NodeStoreSpec.from_wire(wire).to_wire()),
    (
        "nodemodelstores",
        "status",
        lambda wire: node_store.NodeStoreStatus.from_wire(wire).to_wire(),
    ),
    ("modelstores", "status", lambda wire: stores.StoreStatus.from_wire(wire).to_wire()),
    ("modelstorebindings", "status", lambda wire: stores.BindingStatus.from_wire(wire).to_wire()),
    ("modelprefetches", "status", lambda wire: prefetch.PrefetchStatus.from_wire(wire).to_wire()),
]


@pytest.mark.parametrize(("plural", "part", "round_trip"), RECORDS)
def test_every_field_survives_a_round_trip(
    plural: str, part: str, round_trip: Callable[[Json], Json]
) -> None:
    wire = sample(part, schema(plural)["properties"][part])
    assert round_trip(wire) == wire


def without_each_field(path: str, wire: Any) -> Iterator[tuple[str, Any]]:
    """Yield the path of each field of a sample, at any depth, with a copy that lacks it."""
    if isinstance(wire, list):
        yield from ((below, [part]) for below, part in without_each_field(f"{path}[]", wire[0]))
    elif isinstance(wire, dict):
        for name, value in wire.items():
            yield f"{path}.{name}", {key: kept for key, kept in wire.items() if key != name}
            for below, part in without_each_field(f"{path}.{name}", value):
                yield below, wire | {name: part}


def unset_fields(record: Any) -> Iterator[str]:
    """Yield the names of a record's fields, at any depth, that are empty or have their default."""
    if isinstance(record, tuple):
        yield from unset_fields(record[0])
    elif is_dataclass(record):
        for one in fields(record):
            value = getattr(record, one.name)
            if not value or value == one.default:
                yield f"{type(record).__name__}.{one.name}"
            else:
                yield from unset_fields(value)


def mismatches(record: Any, part: str, wire: Json) -> list[str]:
    """Name each field that only the type or only the CRD has, given a sample of the whole CRD."""
    whole = record.from_wire(wire)
    found = [f"the CRD lacks {name}" for name in unset_fields(whole)]
    for path, partial in without_each_field(part, wire):
        with suppress(ValueError):  # the field is required, and therefore read
            if record.from_wire(partial) == whole:
                found.append(f"{record.__name__} lacks {path}")
    return found


@pytest.mark.parametrize(
    ("plural", "part", "record"),
    [
        ("modelartifacts", "status", artifact.ArtifactStatus),
        ("nodemodelstores", "spec", node_store.NodeStoreSpec),
        ("nodemodelstores", "status", node_store.NodeStoreStatus),
        ("modelstores", "spec", stores.StoreSpec),
        ("modelstores", "status", stores.StoreStatus),
        ("modelstorebindings", "spec", stores.BindingSpec),
        ("modelstorebindings", "status", stores.BindingStatus),
        ("modelprefetches", "spec", prefetch.PrefetchSpec),
        ("modelprefetches", "status", prefetch.PrefetchStatus),
    ],
)
def test_each_type_has_the_fields_of_its_crd(plural: str, part: str, record: type) -> None:
    wire = sample(part, schema(plural)["properties"][part])
    for refused in ("source", "sourceMemory"):  # only admission looks at them
        wire.pop(refused, None)
    assert mismatches(record, part, wire) == []


def test_each_source_has_the_fields_of_its_crd() -> None:
    wire = sample("spec", schema("modelartifacts")["properties"]["spec"])
    assert set(wire["source"]) >= set(SourceKind)
    for name, member in wire["source"].items():
        assert mismatches(artifact.ArtifactSpec, "spec", wire | {"source": {name: member}}) == []


@dataclass(frozen=True)
class Drifted(Wire):
    """A type with a field that was added to it alone."""

    shared: int = 0
    only_in_type: bool = False


def test_a_field_on_one_side_only_is_named() -> None:
    assert mismatches(Drifted, "spec", {"shared": 7, "onlyInCrd": 7}) == [
        "the CRD lacks Drifted.only_in_type",
        "Drifted lacks spec.onlyInCrd",
    ]


@pytest.mark.parametrize(("plural", "part", "round_trip"), RECORDS)
def test_records_need_only_required_fields(
    plural: str, part: str, round_trip: Callable[[Json], Json]
) -> None:
    """An object with only its required fields is parsed, and nothing optional is written back."""
    node = schema(plural)["properties"][part]
    wire = _required(part, node)
    back = round_trip(wire)
    always = set()
    if (plural, part) == ("nodemodelstores", "status"):
        always = {"capacity"}
    assert set(back) - always == set(wire)


def _required(name: str, node: Json) -> Any:
    if node.get("type") != "object" or name in SAMPLES:
        return sample(name, node)
    wanted = node.get("required", [])
    return {key: _required(key, node["properties"][key]) for key in wanted}


@pytest.mark.parametrize("plural", KINDS)
def test_each_crd_has_the_expected_names_scope_and_subresource(plural: str) -> None:
    crd = load(plural)
    resource: Resource = KINDS[plural]
    spec = crd["spec"]
    names = crd["spec"]["names"]
    (version,) = spec["versions"]
    assert crd["metadata"]["name"] == f"{plural}.{resource.group}"
    assert spec["group"] == resource.group
    assert version["name"] == resource.version
    assert names["kind"] == resource.kind
    assert names["plural"] == plural
    scope = "Namespaced" if resource.namespaced else "Cluster"
    assert spec["scope"] == scope
    assert names["shortNames"] == [SHORT_NAMES[plural]]
    assert names["categories"] == ["gpustack"]
    assert version["subresources"] == {"status": {}}
    columns = [f"{item['name']}:{item['type']}" for item in version["additionalPrinterColumns"]]
    assert " ".join(columns) == COLUMNS[plural]


def nodes(path: str, node: Json) -> Iterator[tuple[str, Json]]:
    """Yield a schema and all its nested schemas, each with its field path."""
    yield path, node
    for name, child in node.get("properties", {}).items():
        yield from nodes(f"{path}.{name}", child)
    if "items" in node:
        yield from nodes(f"{path}[]", node["items"])


@pytest.mark.parametrize("plural", KINDS)
def test_every_field_is_explained(plural: str) -> None:
    """`kubectl explain` has a sentence for every field but the metadata it knows itself."""
    for path, node in nodes(plural, schema(plural)):
        if path.endswith("[]") or path == f"{plural}.metadata":
            continue
        assert node.get("description", "").endswith("."), path


@pytest.mark.parametrize("plural", KINDS)
def test_lists_say_how_they_merge(plural: str) -> None:
    """Conditions and models merge by their key; every other list is replaced whole."""
    for path, node in nodes(plural, schema(plural)):
        if node.get("type") != "array":
            continue
        keys = {"conditions": ["type"], "models": ["digest"]}.get(path.rpartition(".")[2])
        list_type = "map" if keys else "atomic"
        assert node["x-kubernetes-list-type"] == list_type, path
        assert node.get("x-kubernetes-list-map-keys") == keys, path


def field(plural: str, path: str) -> Json:
    """Return the schema of a field."""
    return dict(nodes("", schema(plural)))[path]


@pytest.mark.parametrize(
    ("plural", "path", "bounds"),
    [
        ("nodemodelstores", ".spec.watermarks.highPercent", {"minimum": 2, "maximum": 95}),
        ("nodemodelstores", ".spec.watermarks.lowPercent", {"minimum": 1, "maximum": 94}),
        ("nodemodelstores", ".spec.download.concurrency", {"minimum": 1, "maximum": 64}),
        ("nodemodelstores", ".spec.download.bytesPerSecond", {"minimum": 0}),
        ("nodemodelstores", ".status.models", {"maxItems": node_store.MAX_MODELS}),
        ("modelstores", ".spec.watermarks.highPercent", {"minimum": 2, "maximum": 95}),
        ("modelstores", ".spec.download.concurrency", {"minimum": 1, "maximum": 64}),
        ("modelstorebindings", ".spec.storeRefs", {"minItems": 1, "maxItems": 8}),
        ("modelprefetches", ".spec.placement.instanceTypes", {"minItems": 1, "maxItems": 8}),
        ("modelprefetches", ".spec.minReady", {"minimum": 0, "default": 0}),
        ("modelartifacts", ".spec.allowPatterns", {"maxItems": 32}),
        ("modelartifacts", ".spec.ignorePatterns[]", {"minLength": 1, "maxLength": 256}),
        (
            "modelartifacts",
            ".spec.source.huggingFace.repository",
            {"minLength": 1, "maxLength": 256},
        ),
        ("modelartifacts", ".spec.source.modelScope.revision", {"maxLength": 255}),
        ("modelartifacts", ".spec.source.persistentVolumeClaim.path", {"maxLength": 1024}),
    ],
)
def test_the_schemas_have_the_documented_bounds(plural: str, path: str, bounds: Json) -> None:
    node = field(plural, path)
    assert {key: node.get(key) for key in bounds} == bounds


def test_expected_digest_pattern_agrees_with_is_digest() -> None:
    assert field("modelartifacts", ".spec.expectedDigest")["pattern"] == "^sha256:[0-9a-f]{64}$"
    assert is_digest(SAMPLES["expectedDigest"])


@pytest.mark.parametrize(
    ("plural", "spec", "expected"),
    [
        ("modelstorebindings", {"quota": {"bytes": "10GB"}}, "write 10G or 10Gi"),
        ("modelstorebindings", {"quota": {"bytes": "10GiB"}}, "write 10G or 10Gi"),
        ("modelstorebindings", {"quota": {"bytes": "10Gi"}}, ""),
        ("modelstorebindings", {"quota": {"bytes": 10}}, ""),
        ("modelprefetches", {"retention": {"ttlAfterLastUse": "3d"}}, "72h for three days"),
        ("modelprefetches", {"retention": {"ttlAfterLastUse": "72 h"}}, "72h for three days"),
        ("modelprefetches", {"retention": {"ttlAfterLastUse": "1h30m"}}, ""),
    ],
)
def test_invalid_units_are_rejected_with_an_example(plural: str, spec: Json, expected: str) -> None:
    """The CRDs' CEL rules reject values such as `10GB` or `3d`, and show a valid spelling."""
    rules = CelRules(schema(plural), Features(OLDEST_MINOR))
    broken = [str(cause) for cause in rules.broken({"spec": spec}, None, ratchets=False)]
    expected_matches = [True] if expected else []
    assert [expected in cause for cause in broken] == expected_matches


def test_the_printer_columns_of_a_prefetch_are_stable() -> None:
    """The columns of `kubectl get modelprefetches` must not change, because scripts read them."""
    specs = {crd["spec"]["names"]["kind"]: crd["spec"] for crd in emulated_kube.definitions()}
    columns = specs["ModelPrefetch"]["versions"][0]["additionalPrinterColumns"]
    assert {column["name"]: column["jsonPath"] for column in columns} == {
        "Artifact": ".spec.artifactRef.name",
        "Binding": ".spec.bindingRef.name",
        "Ready": ".status.readyNodes",
        "Desired": ".status.desiredNodes",
        "Pinned": ".spec.retention.pinned",
        "Age": ".metadata.creationTimestamp",
    }
