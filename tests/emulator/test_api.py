"""Concurrent writes, watches and the bounded history."""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from emulator.client import Client
from emulator.contracts import (
    ADMIN,
    ListOptions,
    Target,
)  # fmt: skip
from emulator.errors import ApiError
from emulator.objects import HISTORY
from tests.emulator.servers import config_map


def concurrently(count: int, act: Callable[[int], None]) -> list[BaseException]:
    """Run a function on many threads at the same time; return what they raised."""
    barrier = threading.Barrier(count, timeout=30)
    with ThreadPoolExecutor(count, initializer=barrier.wait) as pool:
        futures = [pool.submit(act, index) for index in range(count)]
    return [error for future in futures if (error := future.exception())]


def test_only_one_concurrent_create_of_a_name_succeeds(client: Client) -> None:

    def create(_: int) -> None:
        client.create(config_map("same"))

    raised = concurrently(8, create)
    assert [error.reason for error in raised if isinstance(error, ApiError)] == [
        "AlreadyExists"
    ] * 7


def test_concurrent_patches_of_different_fields_all_succeed(client: Client) -> None:
    client.create(config_map("shared", start="0"))

    def patch(index: int) -> None:
        for turn in range(10):
            change = {"data": {f"k{index}": str(turn)}}
            client.patch("v1", "ConfigMap", "shared", change, namespace="default")

    assert concurrently(8, patch) == []
    data = client.get("v1", "ConfigMap", "shared", namespace="default")["data"]
    assert data == {"start": "0", **{f"k{index}": "9" for index in range(8)}}


def test_a_watch_shows_concurrent_writes_once_and_in_order(client: Client) -> None:
    with client.watch("v1", "ConfigMap", namespace="default") as watch:

        def write(index: int) -> None:
            for turn in range(10):
                client.create(config_map(f"w-{index}-{turn}"))

        assert concurrently(8, write) == []
        watch.close()
        events = list(watch)
    versions = [int(object_["metadata"]["resourceVersion"]) for _, object_ in events]
    assert [type_ for type_, _ in events] == ["ADDED"] * 80
    assert versions == sorted(set(versions))


def test_history_is_bounded(client: Client) -> None:
    """A watch or a list page at a version that has left the history gets 410."""
    for index in range(3):
        client.create(config_map(f"m{index}"))
    target = Target(client.api.resource("", "v1", "configmaps"), "default")
    page = client.api.list(target, ListOptions(limit=2))
    for turn in range(HISTORY + 1):
        client.api.update(
            ADMIN, Target(target.resource, "default", "m0"), config_map("m0", t=str(turn))
        )
    old = ListOptions(resource_version=page.resource_version)
    events = list(client.api.watch(target, old))
    assert [(event.type, event.object["code"]) for event in events] == [("ERROR", 410)]
    with pytest.raises(ApiError) as refused:
        client.api.list(target, ListOptions(limit=2, continue_token=page.continue_token))
    assert refused.value.code == 410
    again = refused.value.status["metadata"]["continue"]
    rest = client.api.list(target, ListOptions(limit=2, continue_token=again))
    assert [one["metadata"]["name"] for one in rest.items] == ["m2"]
