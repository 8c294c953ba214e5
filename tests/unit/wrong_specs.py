"""Generates invalid specs of every kind from its CRD's schema and valid examples."""

import copy
import json
from collections.abc import Iterator
from typing import Any, Final

from gpustack_delivery.api_types.resources import Json
from gpustack_delivery.api_types.wire import camel_case
from gpustack_delivery.decisions.settings import NODE_FIELDS
from tests.unit.emulated_kube import definitions

type Step = str | int
type FieldPath = tuple[Step, ...]
DIGEST: Final = "sha256:" + "0" * 64
ODD: Final = "模\n\x1b[31m\N{RIGHT-TO-LEFT OVERRIDE}\0"
SELECTOR: Final = {
    "matchLabels": {"a": "b"},
    "matchExpressions": [{"key": "a", "operator": "In", "values": ["b"]}],
}
TEMPLATE: Final = {
    "metadata": {"labels": {"a": "b"}, "annotations": {"a": "b"}},
    "spec": {
        "nodeSelector": {"no-node": "is-like-this"},
        "containers": [{"name": "c", "image": "i", "volumeMounts": []}],
        "initContainers": [],
        "volumes": [],
        "affinity": {"nodeAffinity": {}},
    },
}
WRONG: Final[dict[str, tuple[object, ...]]] = {
    "string": (5, True, [], {}, "", " ", ODD, "x" * 70_000, "../..", "-", "9" * 400 + "h"),
    "integer": ("5", 1.5, True, [], {}, -1, 0, 1, 2**31, 2**63 - 1, 2**63, -(2**63)),
    "boolean": ("true", 1, [], {}),
    "array": ("x", 5, {}, [], [None], ["x"] * 1000),
    "object": ("x", 5, True, [], {}),
    "quantity": ("", "x", True, [], {}, 1.5, -1, "-1Gi", "1e999", "9" * 400, "0"),
}
GOOD: Final[dict[str, tuple[Json, ...]]] = {
    "ModelArtifact": (
        {
            "source": {
                "huggingFace": {
                    "repository": "org/model",
                    "revision": "main",
                    "secretRef": {"name": "token"},
                }
            },
            "allowPatterns": ["*"],
            "ignorePatterns": ["*.md"],
            "expectedDigest": DIGEST,
        },
        {
            "source": {
                "modelScope": {
                    "repository": "org/model",
                    "revision": "master",
                    "secretRef": {"name": "token"},
                }
            }
        },
        {
            "source": {
                "s3": {
                    "endpoint": "lake",
                    "bucket": "models",
                    "prefix": "a/b",
                    "checksums": "s3://lists/a/SHA256SUMS",
                    "secretRef": {"name": "token"},
                }
            }
        },
        {
            "source": {
                "azureBlob": {
                    "account": "acme",
                    "container": "models",
                    "prefix": "a/b",
                    "checksums": "az://lists/a/SHA256SUMS",
                    "secretRef": {"name": "token"},
                }
            }
        },
        {"source": {"oci": {"reference": "registry.example/a:b", "secretRef": {"name": "token"}}}},
        {"source": {"uploaded": {"name": "a/b"}}, "expectedDigest": DIGEST},
        {"source": {"persistentVolumeClaim": {"claimName": "claim", "path": "a/b"}}},
        {"source": {"image": {"reference": f"image@{DIGEST}"}}},
    ),
    "ModelStore": (
        {
            "nodeSelector": SELECTOR,
            "watermarks": {"highPercent": 80, "lowPercent": 70},
            "download": {"concurrency": 4, "bytesPerSecond": 1000},
        },
    ),
    "ModelStoreBinding": (
        {"storeRefs": [{"name": "store"}], "quota": {"bytes": "1Gi"}, "allowPinned": True},
    ),
    "ModelPrefetch": (
        {
            "artifactRef": {"name": "artifact"},
            "bindingRef": {"name": "binding"},
            "placement": {"instanceTypes": ["type"]},
            "minReady": 0,
            "retention": {"pinned": False, "ttlAfterLastUse": "72h"},
        },
        {
            "artifactRef": {"name": "artifact"},
            "bindingRef": {"name": "binding"},
            "placement": {"nodeSelector": SELECTOR},
        },
    ),
    "ModelDeployment": (
        {
            "model": {"artifactRef": {"name": "artifact"}, "mountPath": "/model"},
            "roles": [{"name": "r", "instanceType": "type", "replicas": 1, "template": {}}],
        },
        {"roles": [{"name": "r", "template": TEMPLATE}]},
    ),
    "Instance": (
        {
            "additionalVolumes": [
                {
                    "name": "v",
                    "mountPath": "/model",
                    "model": {"artifactRef": {"name": "artifact"}},
                }
            ],
            "template": {},
        },
        {"template": TEMPLATE},
    ),
    "InstanceType": (
        {
            "acceleratable": True,
            "acceleratorGroup": "nvidia",
            "generalGroup": "generic",
            "os": "linux",
            "arch": "amd64",
        },
    ),
    "NodeModelStore": (
        {
            "watermarks": {"highPercent": 80, "lowPercent": 70},
            "download": {"concurrency": 4, "bytesPerSecond": 1000},
            "hub": {
                "huggingFaceEndpoint": "http://hub",
                "modelScopeEndpoint": "http://hub",
                "s3Endpoints": "lake=http://hub",
                "ociRegistries": "registry.example=http://hub",
                "azureAccounts": "acme=http://hub",
                "httpsProxy": "http://proxy",
                "noProxy": "host",
                "caBundleConfigMap": "bundle",
            },
            "kubelet": {
                "nodefsAvailable": "10%",
                "imagefsAvailable": "10%",
                "imageGCHighThresholdPercent": 85,
            },
            "store": "store",
            "trustExpectedDigest": True,
            "pinned": [DIGEST],
            "kept": [DIGEST],
        },
    ),
    "ModelGrant": ({"namespace": "team-a", "manifestDigest": DIGEST},),
}


def _add_other_settings(spec: Json) -> None:
    """Give a node's spec the default of each Setting that it lacks; a new one needs no sample."""
    for setting, field in NODE_FIELDS.items():
        *parents, name = camel_case(field).split(".")
        part = spec
        for parent in parents:
            part = part.setdefault(parent, {})
        part.setdefault(name, setting.parse(setting.default))


_add_other_settings(*GOOD["NodeModelStore"])


def schemas() -> dict[str, Json]:
    """Return the OpenAPI schema of each CRD's `spec`, by kind."""
    found = {}
    for crd in definitions():
        (version,) = crd["spec"]["versions"]
        properties = version["schema"]["openAPIV3Schema"]["properties"]
        found[crd["spec"]["names"]["kind"]] = properties["spec"]
    return found


SCHEMAS: Final = schemas()


def walk(schema: Json, value: Any, path: FieldPath = ()) -> Iterator[tuple[FieldPath, Json]]:
    """Yield the path and schema of every field in a value."""
    yield path, schema
    for name, child in schema.get("properties", {}).items():
        if isinstance(value, dict) and name in value:
            yield from walk(child, value[name], (*path, name))
    extra = schema.get("additionalProperties")
    if isinstance(extra, dict):
        for name in value:
            yield from walk(extra, value[name], (*path, name))
    if "items" in schema and value:
        yield from walk(schema["items"], value[0], (*path, 0))
    if schema.get("x-kubernetes-preserve-unknown-fields") and "properties" not in schema:
        yield from walk_schemaless(value, path)


def walk_schemaless(value: Any, path: FieldPath) -> Iterator[tuple[FieldPath, Json]]:
    """Yield the path and inferred schema of every field in a schemaless value."""
    if isinstance(value, dict):
        items = value.items()
    else:
        items = enumerate(value)
    for step, inner in items:
        kinds = {"object": dict, "array": list, "string": str}
        form = next(name for name, kind in kinds.items() if isinstance(inner, kind))
        yield (*path, step), {"type": form}
        if form != "string":
            yield from walk_schemaless(inner, (*path, step))


def names(schema: Json, path: tuple[str, ...] = ()) -> Iterator[tuple[str, ...]]:
    """Yield the path of every property in a schema."""
    for name, child in schema.get("properties", {}).items():
        yield (*path, name)
        yield from names(child, (*path, name))
    if "items" in schema:
        yield from names(schema["items"], path)


def wrong_values(schema: Json) -> Iterator[object]:
    """Yield null, and the invalid and boundary values for a schema."""
    if schema.get("x-kubernetes-int-or-string"):
        kind = "quantity"
    else:
        kind = schema["type"]
    yield from (None, *WRONG[kind])
    for bound in ("minimum", "maximum"):
        if bound in schema:
            yield from (schema[bound] - 1, schema[bound], schema[bound] + 1)
    if "maxLength" in schema:
        yield from ("模" * schema["maxLength"], "a" * (schema["maxLength"] + 1))
    if "maxItems" in schema:
        yield [copy.deepcopy(WRONG["string"][9])] * (schema["maxItems"] + 1)


def with_value(good: Json, path: FieldPath, value: object) -> object:
    """Return a copy of a spec with one value replaced."""
    if not path:
        return value
    made = copy.deepcopy(good)
    parent: Any = made
    for step in path[:-1]:
        parent = parent[step]
    parent[path[-1]] = value
    return made


def wrong_specs(kind: str) -> Iterator[tuple[FieldPath, object, object]]:
    """Yield (field path, value, spec) for each invalid or boundary value put into a valid spec."""
    seen = set()
    for good in GOOD[kind]:
        for path, schema in walk(SCHEMAS[kind], good):
            for value in wrong_values(schema):
                spec = with_value(good, path, value)
                text = json.dumps(spec)
                if text not in seen:
                    seen.add(text)
                    yield path, value, spec
