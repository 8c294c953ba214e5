"""Replays the API server's recordings; hooks create the objects that they assume."""

from collections.abc import Callable
from functools import cache
from typing import Any

import pytest

from tests.emulator.comparison import read_token
from tests.emulator.replay import Hook, Session, all_cases, exchanges
from tests.emulator.servers import (
    DEFINITIONS,
    MERGE,
    WIDGETS,
    definition,
    made,
    session,
    unrelated_write,
    widget,
)


def _decoded(recording: str, name: str) -> Callable[[Session], dict[str, Any]]:
    """Return a replay hook that decodes the `continue` token of a recorded list response."""

    def observe(_: Session) -> dict[str, Any]:
        exchange = next(one for one in exchanges(recording) if one["name"] == name)
        return {"decoded": read_token(exchange["response"]["body"]["metadata"]["continue"])}

    return observe


def _pages(opened: Session) -> None:
    made("t2", *(widget(f"p{i}", labels={"i": str(i % 2)}) for i in range(5)))(opened)


def _release(opened: Session) -> None:
    for name in ("p1", "p2"):
        path = f"{WIDGETS.format('t2')}/{name}"
        opened.make("PATCH", path, {"metadata": {"finalizers": None}}, MERGE)


CONFIG_MAPS = "/api/v1/namespaces/t1/configmaps"


def _config_map(opened: Session) -> None:
    opened.make("POST", CONFIG_MAPS, {"metadata": {"name": "cm"}, "data": {"a": "1"}})
    opened.make("PATCH", f"{CONFIG_MAPS}/cm", {"data": {"a": "2"}}, "application/merge-patch+json")


def _create_plain_crd(opened: Session) -> None:
    opened.make("POST", DEFINITIONS, definition("plains", "Plain", status=False))


PRE = WIDGETS.format("t1") + "/pre"


def _lifecycle(opened: Session) -> None:
    path = WIDGETS.format("t1")
    opened.make("POST", path, widget("w1"))
    opened.make("PATCH", f"{path}/w1", {"spec": {"size": 3}}, MERGE)
    opened.make("PATCH", f"{path}/w1/status", {"status": {"phase": "Ready"}}, MERGE)
    opened.make("DELETE", f"{path}/w1")


def _guarded(opened: Session) -> None:
    path = WIDGETS.format("t1")
    opened.make("POST", path, widget("w2", finalizers=["rig.example.io/guard"]))
    opened.make("DELETE", f"{path}/w2")
    opened.make("PATCH", f"{path}/w2", {"metadata": {"finalizers": None}}, MERGE)


def _version_312(opened: Session) -> None:
    unrelated_write(opened)
    opened.bindings.version("312", str(opened.api.store.version))


def _relabelled(opened: Session) -> None:
    for label in ("y", "x"):
        opened.make("PATCH", PRE, {"metadata": {"labels": {"app": label}}}, MERGE)


def _resized(opened: Session) -> None:
    for path in (PRE, WIDGETS.format("t1") + "/other"):
        opened.make("PATCH", path, {"spec": {"size": 9}}, MERGE)


def _defined(opened: Session) -> None:
    opened.make("POST", DEFINITIONS, definition("gones", "Gone"))
    body = {"apiVersion": "rig.example.io/v1", "kind": "Gone", "metadata": {"name": "g"}}
    opened.make("POST", "/apis/rig.example.io/v1/namespaces/t1/gones", body)


def _delete_crd(opened: Session) -> None:
    opened.make("DELETE", f"{DEFINITIONS}/gones.rig.example.io")
    opened.api.settle()


def _compacted(opened: Session) -> None:
    for index in range(6):
        path = f"{WIDGETS.format('t1')}/e{index}"
        opened.make("PATCH", path, {"spec": {"size": 50 + index}}, MERGE)
    opened.api.compact()


def _rows(opened: Session) -> None:
    _plain(opened)
    _map(opened)
    for index, size in enumerate((1, 2)):
        spec = {"size": size, "tags": ["a", "b"]}
        opened.make("POST", WIDGETS.format("t1"), widget(f"t{index}", spec))
    condition = {
        "type": "Ready", "status": "True", "reason": "Ok", "message": "",
        "lastTransitionTime": "2026-01-01T00:00:00Z",
    }  # fmt: skip
    status = {"phase": "Ready", "node": "node-a", "conditions": [condition]}
    opened.make("PATCH", WIDGETS.format("t1") + "/t0/status", {"status": status}, MERGE)


def _plain(opened: Session) -> None:
    opened.make("POST", DEFINITIONS, definition("plains", "Plain", status=False))
    path = "/apis/rig.example.io/v1/namespaces/t1/plains"
    body = {"apiVersion": "rig.example.io/v1", "kind": "Plain", "metadata": {"name": "p"}}
    opened.make("POST", path, {**body, "spec": {"a": 1}, "status": {"s": 1}})
    opened.make("PATCH", f"{path}/p", {"status": {"s": 2}}, MERGE)


def _map(opened: Session) -> None:
    path = "/api/v1/namespaces/t1/configmaps"
    opened.make("POST", path, {"metadata": {"name": "cm"}, "data": {"a": "1"}})
    opened.make("PATCH", f"{path}/cm", {"data": {"a": "2", "b": "2"}}, MERGE)


def _objects(opened: Session) -> None:
    path = WIDGETS.format("t1")
    opened.make("POST", path, widget("s0", labels={"app": "x", "tier": "a"}))
    opened.make("POST", path, widget("s1", {"size": 1, "mode": "Exclusive"}, labels={"app": "y"}))
    opened.make("POST", path, widget("s2"))
    for name, node in (("pa", "node-a"), ("pb", "node-b"), ("pc", "")):
        spec = {"containers": [{"name": "c", "image": "i"}], **({"nodeName": node} if node else {})}
        opened.make(
            "POST", "/api/v1/namespaces/t2/pods", {"metadata": {"name": name}, "spec": spec}
        )


HOOKS: dict[str, dict[str, Hook]] = {
    "02-crud": {
        "bad propagationPolicy": Hook(before=_release),
        "list all namespaces": Hook(before=_pages),
        "decoded continue token": Hook(observe=_decoded("02-crud", "list limit=2")),
        "list empty namespace": Hook(before=unrelated_write),
    },
    "03-patch-apply": {"strategic-merge-patch on ConfigMap": Hook(before=_config_map)},
    "04-status-scale-subresource": {
        "CRD without status subresource: create keeps status": Hook(before=_create_plain_crd)
    },
    "05-validation-pruning-defaulting": {},
    "06-watch": {
        "list to start from": Hook(before=made("t1", widget("pre", labels={"app": "x"}))),
        "ADDED, MODIFIED (spec), MODIFIED (status), DELETED from a list resourceVersion": Hook(
            during=_lifecycle
        ),
        "finalizer deletion: MODIFIED with deletionTimestamp, then DELETED": Hook(during=_guarded),
        "label selector: leaving the selector gives DELETED, entering gives ADDED": Hook(
            before=_version_312, during=_relabelled
        ),
        "field selector metadata.name": Hook(before=made("t1", widget("other")), during=_resized),
        "allowWatchBookmarks with timeoutSeconds=4: a BOOKMARK shortly before the timeout": Hook(
            during=made("t1", widget("bm"))
        ),
        "watch while its CRD is deleted": Hook(before=_defined, during=_delete_crd),
    },
    "07-expired-410": {
        "decoded inconsistent continue token": Hook(
            observe=_decoded(
                "07-expired-410", "list continue after compaction and an API server restart"
            )
        ),
        "list limit=2 before compaction": Hook(
            before=made("t1", *(widget(f"e{index}") for index in range(6)))
        ),
        "list continue after compaction and an API server restart": Hook(before=_compacted),
    },
    "08-table-and-partial": {
        "Table of a list (default includeObject=Metadata)": Hook(before=_rows),
    },
    "09-selectors": {"labelSelector app=x": Hook(before=_objects)},
    "10-core-objects": {},
}
"""The replay hooks, by recording and exchange name."""


@cache
def played(recording: str) -> Session:
    with session(controllers=recording == "06-watch") as opened:
        return opened.play(recording, HOOKS[recording])


@pytest.mark.parametrize(("recording", "name"), all_cases(HOOKS))
def test_exchange_as_recorded(recording: str, name: str) -> None:
    played(recording).check(name)
