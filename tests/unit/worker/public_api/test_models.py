"""Server-side apply through the public API, by a user who may patch but not create."""

import json

import pytest

from gpustack_delivery.httpd import Headers, Request
from gpustack_delivery.worker.public_api.models import ModelsApi
from gpustack_delivery.worker.public_api.request_info import parse
from gpustack_delivery.worker.public_api.rewriting import APPLY_PATCH, PUBLIC
from gpustack_delivery.worker.public_api.statuses import StatusError
from tests.unit.fakes import ManualClock
from tests.unit.worker.public_api.fake_forwarder import FakeForwarder, Reply, writes_through

PATH = f"/apis/{PUBLIC}/namespaces/team-a/modelartifacts/model"


def forwarded_uid(metadata: object, content_type: str = APPLY_PATCH) -> object:
    """Apply metadata to an existing artifact; return the UID that the API server receives."""
    forwarder = FakeForwarder(Reply(200, {"metadata": {"uid": "stored"}}))
    body = json.dumps({"apiVersion": PUBLIC, "metadata": metadata}).encode()
    request = Request("PATCH", PATH, PATH, "", Headers([("Content-Type", content_type)]), body)
    api = ModelsApi(forwarder, ManualClock())
    api.handle(parse(request), request, writes_through(forwarder), may_create=lambda: False)
    return json.loads(forwarder.requests[-1].body)["metadata"].get("uid")


@pytest.mark.parametrize(
    ("metadata", "content_type", "uid"),
    [
        (None, APPLY_PATCH, "stored"),
        ({"uid": ""}, APPLY_PATCH, "stored"),
        ({"uid": None}, APPLY_PATCH, "stored"),
        ({"uid": "given"}, APPLY_PATCH, "given"),
        ({}, APPLY_PATCH.upper(), "stored"),
    ],
)
def test_the_apply_always_has_a_uid(metadata: object, content_type: str, uid: str) -> None:
    """A server-side apply that has no UID is forwarded with the stored object's UID.

    Without a UID, the apply would recreate an object that was deleted meanwhile.
    """
    assert forwarded_uid(metadata, content_type) == uid


def test_metadata_must_be_an_object() -> None:
    with pytest.raises(StatusError) as raised:
        forwarded_uid("text")
    assert raised.value.code == 400
