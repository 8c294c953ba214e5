"""A tenant's signature file cannot exhaust the memory of the worker, which all tenants share."""

import base64
import json
import tracemalloc

import pytest

from gpustack_delivery.api_types.patterns import MAX_FILES
from gpustack_delivery.errors import SourceError
from gpustack_delivery.signatures.bundles import verify_bundle
from gpustack_delivery.sources.checksums import SIGNATURE, read_checksums

EMPTY_OBJECTS = b"[" + b"{}," * 1_000_000 + b"{}]"


def envelope(payload):
    return json.dumps({"dsseEnvelope": {"payload": base64.b64encode(payload).decode()}}).encode()


@pytest.mark.parametrize(
    "read",
    [
        lambda: verify_bundle(EMPTY_OBJECTS, [], 0.0),
        lambda: read_checksums(SIGNATURE, EMPTY_OBJECTS),
        lambda: read_checksums(SIGNATURE, envelope(EMPTY_OBJECTS)),
    ],
    ids=["to verify", "for checksums", "in the payload"],
)
def test_a_million_empty_objects_are_refused_unparsed(read):
    tracemalloc.start()
    try:
        with pytest.raises(SourceError):
            read()
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 8 * len(EMPTY_OBJECTS)


def test_the_signature_of_a_model_with_the_most_files_is_read():
    files = [{"name": str(n), "algorithm": "sha256", "digest": "a" * 64} for n in range(MAX_FILES)]
    predicate = {"serialization": {"method": "files"}, "resources": files}
    content = envelope(json.dumps({"predicate": predicate}).encode())
    assert len(read_checksums(SIGNATURE, content)) == MAX_FILES
