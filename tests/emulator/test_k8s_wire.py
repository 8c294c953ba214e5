"""Kubernetes protobuf: bodies as kubectl and Go clients send them."""

import base64
import gc
import gzip
import json
import subprocess
import sys
import weakref
from pathlib import Path
from typing import Any

import pytest

from emulator.errors import ApiError
from emulator.k8s_wire import decode, encode, encode_event, openapi_v2_document, schema
from emulator.kinds import typed
from emulator.kinds.catalogue import builtin_kinds
from emulator.kinds.kind import Kind

TOKEN_REQUEST = (
    b"k8s\x00\n(\n\x18authentication.k8s.io/v1\x12\x0cTokenRequest\x12\x1a\n\x10\n\x00\x12\x00\x1a"
    b'\x00"\x00*\x002\x008\x00B\x00\x12\x00\x1a\x04\n\x00\x12\x00\x1a\x00"\x00'
)
WHO_AM_I = encode({"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"})

_RECORDED = gzip.decompress(Path(__file__).with_name("go_samples.jsonl.gz").read_bytes())
SAMPLES = {sample["name"]: sample for sample in map(json.loads, _RECORDED.splitlines())}
"""Objects that Go has encoded as protobuf and as JSON; `make kubernetes-schema` records them."""


def can_i(verb: str, resource: str, subresource: str = "") -> bytes:
    """Return the SelfSubjectAccessReview that `kubectl auth can-i` sends, as protobuf."""
    attributes = {"namespace": "t1", "verb": verb, "group": "rig.example.io", "resource": resource}
    spec = {"resourceAttributes": {**attributes, "subresource": subresource}}
    return encode(
        {"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectAccessReview", "spec": spec}
    )


def field(number: int, content: bytes) -> bytes:
    """Encode a short length-delimited protobuf field."""
    return bytes([number << 3 | 2, len(content)]) + content


def wrapped(api_version: str, kind: str, content: bytes = b"") -> bytes:
    """Wrap a short message in Kubernetes' protobuf envelope."""
    type_ = field(1, api_version.encode()) + field(2, kind.encode())
    return b"k8s\x00" + field(1, type_) + field(2, content)


def without_nulls(value: Any) -> Any:
    """Return a JSON value without the members that are null."""
    if isinstance(value, dict):
        return {name: without_nulls(part) for name, part in value.items() if part is not None}
    return [without_nulls(part) for part in value] if isinstance(value, list) else value


@pytest.mark.parametrize("name", SAMPLES)
def test_protobuf_is_read_as_the_json_that_go_writes(name: str) -> None:
    """Every field has the same name and value, and zeros are left out in the same places."""
    found = decode(base64.b64decode(SAMPLES[name]["protobuf"]))
    assert without_nulls(found) == without_nulls(SAMPLES[name]["json"])


@pytest.mark.parametrize("kind", builtin_kinds(), ids=lambda kind: kind.resource.kind)
def test_decoding_a_served_kind_keeps_every_field_that_go_sends(kind: Kind) -> None:
    name = f"{kind.resource.api_version}/{kind.resource.kind}"
    for variant in ("values", "zeros"):
        sample = SAMPLES[f"{name} {variant}"]
        for body in (decode(base64.b64decode(sample["protobuf"])), sample["json"]):
            assert kind.decode(body)[1] == []


def test_a_time_of_an_early_year_keeps_four_digits() -> None:
    """The year 1 is decoded as `0001`, because Go parses only four-digit years."""
    metadata = {"creationTimestamp": "0001-01-01T01:00:00Z"}
    body = decode(encode({"apiVersion": "v1", "kind": "Pod", "metadata": metadata}))
    assert typed.decode("V1Pod", body)[0]["metadata"] == metadata


def test_every_served_kind_has_a_sample() -> None:
    """Every kind that the emulator serves has a protobuf sample that Go has encoded."""
    served = {f"{kind.resource.api_version}/{kind.resource.kind}" for kind in builtin_kinds()}
    served |= {"v1/Binding", "policy/v1/Eviction", "autoscaling/v1/Scale"}
    assert {f"{kind} values" for kind in served} <= SAMPLES.keys()


@pytest.mark.parametrize("api_version", ["v1", "apps/v1", "meta.k8s.io/v1", "example.io/v2"])
def test_delete_options_are_read_in_any_group(api_version: str) -> None:
    """DeleteOptions are decoded under any apiVersion, and keep a grace period of zero."""
    assert decode(wrapped(api_version, "DeleteOptions", b"\x08\x00"))["gracePeriodSeconds"] == 0


def test_a_field_of_a_newer_version_is_ignored() -> None:
    """An unknown protobuf field is skipped, since newer clients send new fields even if empty."""
    body = wrapped("v1", "ConfigMap", field(1, field(1, b"a")) + field(15, b""))
    assert decode(body) == {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}}


@pytest.mark.parametrize(
    ("body", "code"),
    [
        (b"{}", 400),
        (b"k8s\x00\xff\xff\xff", 400),
        (wrapped("v1", "Pod", b"\xff"), 400),
        (wrapped("v1", "Pod", field(1, field(8, b"\x08" + b"\xff" * 8 + b"\x7f"))), 400),
        (wrapped("apps/v1", "ControllerRevision", field(2, field(1, b"{"))), 400),
        (wrapped("example.io/v1", "Widget"), 415),
        (wrapped("v2", "ConfigMap"), 415),
    ],
)
def test_an_undecodable_body_is_refused(body: bytes, code: int) -> None:
    """Invalid protobuf, times and embedded JSON are 400, and a kind that is not built in is 415."""
    with pytest.raises(ApiError) as caught:
        decode(body)
    assert caught.value.code == code


def test_metadata_survives_a_protobuf_round_trip() -> None:
    first = next(iter(SAMPLES.values()))["json"]
    assert first["metadata"]["managedFields"][0]["fieldsV1"]
    partial = {
        "kind": "PartialObjectMetadata",
        "apiVersion": "meta.k8s.io/v1",
        "metadata": first["metadata"],
    }
    assert decode(encode(partial)) == partial
    event = encode_event("ADDED", partial)
    assert int.from_bytes(event[:4], "big") == len(event) - 4
    read = schema.message_class("meta.v1.WatchEvent").FromString(event[4:])
    assert read.field1 == b"ADDED"
    assert read.field2.field1 == encode(partial)


def test_the_openapi_document_has_its_version_and_title() -> None:
    info = field(1, b"Kubernetes") + field(2, b"v1.30.0")
    assert openapi_v2_document("Kubernetes", "v1.30.0") == field(1, b"2.0") + field(2, info)


@pytest.mark.slow
def test_a_cluster_starts_without_loading_the_schema() -> None:
    """The schema is loaded only when the first protobuf request arrives."""
    program = (
        "from emulator import Cluster, k8s_wire\n"
        "with Cluster() as cluster: cluster.add_node('a')\n"
        "assert k8s_wire.schema._table.cache_info().misses == 0\n"
    )
    subprocess.run([sys.executable, "-c", program], check=True)  # noqa: S603 - our own program


def test_the_class_of_a_nested_message_is_never_garbage_collected():
    """If one thread collects such a class while another decodes a body, protobuf crashes."""
    pod_class = schema.message_class(schema.message_of("v1", "Pod"))
    pod_spec_class = weakref.ref(type(pod_class().field2))
    gc.collect()
    assert pod_spec_class() is not None
