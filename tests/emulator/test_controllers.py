"""Retries and races of the garbage collector and the namespace and CRD controllers."""

import threading

import pytest

from emulator.client import Client
from emulator.controllers.definitions import DefinitionController
from emulator.errors import ApiError
from tests.emulator.servers import DenyDeletion, config_map, definition, running


def test_garbage_collection_retries_a_refused_delete() -> None:
    """A dependent is deleted as soon as admission stops denying its deletion."""
    gate = DenyDeletion()
    with running(gate) as client:
        owner = client.create(config_map("owner"))
        reference = {
            "apiVersion": "v1", "kind": "ConfigMap", "name": "owner",
            "uid": owner["metadata"]["uid"],
        }  # fmt: skip
        body = config_map("dependent")
        body["metadata"]["ownerReferences"] = [reference]
        client.create(body)
        gate.refusals = 1
        gone = threading.Event()
        client.api.store.observers.append(
            lambda change: gone.set() if change.key == "default/dependent" else None
        )
        client.delete("v1", "ConfigMap", "owner", namespace="default")
        assert gone.wait(30)
        assert [one["metadata"]["name"] for one in client.list("v1", "ConfigMap")] == []
        assert gate.refusals == 0


@pytest.mark.parametrize("code", [404, 409])
def test_namespace_deletion_is_retried_after_a_concurrent_write(code: int) -> None:
    gate = DenyDeletion(code)
    with running(gate) as client:
        client.create({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "team"}})
        body = config_map("dependent")
        body["metadata"]["namespace"] = "team"
        client.create(body)
        gate.refusals = 1
        client.delete("v1", "Namespace", "team")
        client.api.settle()
        assert gate.refusals == 0
        with pytest.raises(ApiError, match="not found"):
            client.get("v1", "Namespace", "team")


def test_default_namespace_cannot_be_deleted(client: Client) -> None:
    with pytest.raises(ApiError, match="this namespace may not be deleted"):
        client.delete("v1", "Namespace", "default")
    assert client.get("v1", "Namespace", "default")["status"]["phase"] == "Active"


@pytest.mark.parametrize("write", ["delete", "update"])
def test_a_definition_that_is_gone_is_not_served_again(
    client: Client, monkeypatch: pytest.MonkeyPatch, write: str
) -> None:
    """A write that races with a CRD's removal does not bring its resource back."""
    api_version = "apiextensions.k8s.io/v1"
    kind = "CustomResourceDefinition"
    name = "gones"
    client.create(definition(name, "Gone"))
    held = client.get(api_version, kind, f"{name}.rig.example.io")
    serve = DefinitionController.serve
    late = [True]

    def serve_late(self: DefinitionController, found: str) -> None:
        if late:
            late.clear()
            if write == "update":
                client.delete(api_version, kind, f"{name}.rig.example.io")
            client.api.settle()
        serve(self, found)

    monkeypatch.setattr(DefinitionController, "serve", serve_late)
    if write == "update":
        client.update({**held, "metadata": {**held["metadata"], "labels": {"a": "b"}}})
    else:
        client.delete(api_version, kind, f"{name}.rig.example.io")
    assert not late
    assert [one.plural for one in client.api.resources() if one.custom] == []
    assert client.api.store.collection(("rig.example.io", name)) is None
