"""Kubernetes protobuf: bodies as kubectl and Go clients send them."""

from __future__ import annotations

from typing import Any

import pytest

from emulator.errors import ApiError
from emulator.k8s_wire import decode, encode, encode_event, kubernetes_pb2

TOKEN_REQUEST = (
    b"k8s\x00\n(\n\x18authentication.k8s.io/v1\x12\x0cTokenRequest\x12\x1a\n\x10\n\x00\x12\x00\x1a"
    b'\x00"\x00*\x002\x008\x00B\x00\x12\x00\x1a\x04\n\x00\x12\x00\x1a\x00"\x00'
)


def wrapped(api_version: str, kind: str, message: Any) -> bytes:
    """Return a message as a body."""
    unknown = kubernetes_pb2.Unknown(raw=message.SerializeToString())
    unknown.typeMeta.apiVersion, unknown.typeMeta.kind = api_version, kind
    encoded: bytes = unknown.SerializeToString()
    return b"k8s\x00" + encoded


WHO_AM_I = wrapped(
    "authentication.k8s.io/v1", "SelfSubjectReview", kubernetes_pb2.SelfSubjectReview()
)


def can_i(verb: str, resource: str, subresource: str = "") -> bytes:
    """Return the review that `kubectl auth can-i` sends."""
    review = kubernetes_pb2.SelfSubjectAccessReview()
    attributes = review.spec.resourceAttributes
    attributes.namespace, attributes.verb, attributes.group = "t1", verb, "rig.example.io"
    attributes.resource, attributes.subresource = resource, subresource
    return wrapped("authorization.k8s.io/v1", "SelfSubjectAccessReview", review)


def test_times_bytes_numbers_and_references() -> None:
    """Times, binary data, zeros that mean something, maps and lists keep their meaning."""
    secret = kubernetes_pb2.Secret()
    secret.metadata.name = "s"
    secret.metadata.labels["a"] = "b"
    secret.metadata.creationTimestamp.seconds = 1_767_225_600
    secret.metadata.ownerReferences.add(kind="Pod", name="p", uid="u", controller=False)
    secret.metadata.managedFields.add(manager="m").fieldsV1.Raw = b'{"f:data":{}}'
    secret.data["k"] = b"\x00\x01"
    read = decode(wrapped("v1", "Secret", secret))
    assert read["data"] == {"k": "AAE="}
    assert read["metadata"] == {
        "name": "s",
        "labels": {"a": "b"},
        "creationTimestamp": "2026-01-01T00:00:00Z",
        "ownerReferences": [{"kind": "Pod", "name": "p", "uid": "u", "controller": False}],
        "managedFields": [{"manager": "m", "fieldsV1": {"f:data": {}}}],
    }
    lease = kubernetes_pb2.Lease()
    lease.spec.leaseTransitions = 0
    lease.spec.renewTime.seconds, lease.spec.renewTime.nanos = 1_767_225_600, 5_000
    assert decode(wrapped("coordination.k8s.io/v1", "Lease", lease))["spec"] == {
        "leaseTransitions": 0,
        "renewTime": "2026-01-01T00:00:00.000005Z",
    }
    options = kubernetes_pb2.DeleteOptions(gracePeriodSeconds=0)
    assert decode(wrapped("v1", "DeleteOptions", options))["gracePeriodSeconds"] == 0


def test_a_field_that_is_not_known_is_refused() -> None:
    """An undeclared field is 415 instead of being dropped."""
    attributes = kubernetes_pb2.ResourceAttributes(verb="get")
    spec = b"\x0a" + bytes([len(attributes.SerializeToString()) + 2])
    spec += attributes.SerializeToString() + b"\x42\x00"  # field 8: a field selector
    review = kubernetes_pb2.SelfSubjectAccessReview()
    review.spec.ParseFromString(spec)
    with pytest.raises(ApiError, match="field 8 of ResourceAttributes") as caught:
        decode(wrapped("authorization.k8s.io/v1", "SelfSubjectAccessReview", review))
    assert caught.value.code == 415


@pytest.mark.parametrize(
    ("body", "code"),
    [
        (b"{}", 400),
        (b"k8s\x00\xff\xff\xff", 400),
        (wrapped("apps/v1", "ReplicaSet", kubernetes_pb2.Namespace()), 415),
        (wrapped("v2", "ConfigMap", kubernetes_pb2.ConfigMap()), 415),
    ],
)
def test_bodies_that_are_refused(body: bytes, code: int) -> None:
    """Invalid protobuf is 400, an unknown kind 415."""
    with pytest.raises(ApiError) as caught:
        decode(body)
    assert caught.value.code == code


def test_metadata_is_written_as_it_is_read() -> None:
    """Times, owners, managed fields and labels come back as they were, in events as well."""
    metadata = {
        "name": "a",
        "generation": 2,
        "creationTimestamp": "2026-01-01T00:00:00Z",
        "labels": {"x": "y"},
        "finalizers": ["example.io/last"],
        "ownerReferences": [{"kind": "Node", "name": "n", "uid": "1", "controller": True}],
        "managedFields": [
            {
                "manager": "m",
                "time": "2026-01-01T00:00:00Z",
                "fieldsV1": {"f:metadata": {}},
            }
        ],
    }
    partial = {"kind": "PartialObjectMetadata", "apiVersion": "meta.k8s.io/v1"}
    event = encode_event("ADDED", {**partial, "metadata": metadata})
    assert int.from_bytes(event[:4], "big") == len(event) - 4
    read = kubernetes_pb2.WatchEvent.FromString(event[4:])
    assert (read.type, read.object.raw) == ("ADDED", encode({**partial, "metadata": metadata}))
    envelope = kubernetes_pb2.Unknown.FromString(read.object.raw[4:])
    assert envelope.typeMeta.kind == "PartialObjectMetadata"
    # A ConfigMap has its metadata in the same place, and can be read.
    held = kubernetes_pb2.ConfigMap.FromString(envelope.raw)
    assert decode(wrapped("v1", "ConfigMap", held))["metadata"] == metadata
