"""How the suite adapts the installed plugin's Pod for a test on a real cluster."""

from contextlib import closing
from unittest.mock import Mock, patch
from urllib.parse import urlsplit

import pytest
import requests

from spec_tests import hub_names
from spec_tests.targets import Unsupported, resolving
from spec_tests.targets.cluster import plugin_world
from spec_tests.targets.cluster.machine import plugin_pod
from spec_tests.targets.cluster.plan import Lane
from spec_tests.worlds import OTHER_HOST, WorldOptions

FLAG = "--peer-sync-max-serving-streams"


def arguments_for_one_stream(*installed: list[str]) -> list[list[str]]:
    """Return each plugin container's arguments as the suite rewrites them for `peer_streams=1`."""
    containers = [{"args": arguments} for arguments in installed]
    pod = {"spec": {"serviceAccountName": "plugin", "containers": containers, "volumes": []}}
    site = plugin_world.Site(Mock(), Mock(template=pod), Mock(), "127.0.0.1", "gw0")
    options = WorldOptions(peer_streams=1)
    with (
        patch.multiple(plugin_world, plugin_pod=Mock(return_value=pod), PluginPod=Mock()),
        closing(plugin_world.PluginBackend(site, options, Lane.PEERS, 0)) as backend,
    ):
        backend.start_plugin(Mock())
    return [container["args"] for container in containers]


def test_only_the_container_with_the_flag_gets_the_stream_limit() -> None:
    plugin, sidecar = arguments_for_one_stream([f"{FLAG}=8"], ["--verbose"])
    assert plugin[-1] == f"{FLAG}=1"
    assert sidecar == ["--verbose"]


def test_the_stream_limit_is_unsupported_for_a_plugin_without_the_flag() -> None:
    with pytest.raises(Unsupported, match=FLAG):
        arguments_for_one_stream(["--streams=8"])


def test_the_plugins_pod_reaches_every_hub_by_its_host_aliases() -> None:
    """The Pod has no DNS. The hub is below a path, and a download passes the content host."""
    template = {"spec": {"containers": [], "volumes": []}}
    (alias,) = plugin_pod(template, Mock(), "127.0.0.1")["spec"]["hostAliases"]
    site = plugin_world.Site(Mock(), Mock(template=template), Mock(), "127.0.0.1", "gw0")
    world = object.__new__(plugin_world.PluginWorld)
    with (
        resolving.in_this_process(dict.fromkeys(alias["hostnames"], alias["ip"])),
        closing(plugin_world.PluginBackend(site, WorldOptions(), Lane.ANY, 0)) as world.backend,
    ):
        world.hub = hub = world.backend.hub
        with world.another_hub(host=OTHER_HOST) as other:
            for each in (hub, other):
                each.add_repository("acme/tiny", {"model.safetensors": b"weights"})
            for url in (hub.url, other.url, *hub_names.near_misses(hub)):
                assert urlsplit(url).hostname in alias["hostnames"]
                assert url.endswith(hub_names.ENDPOINT_PATH)
                file = f"{url}/acme/tiny/resolve/main/model.safetensors"
                assert requests.get(file, timeout=30).content == b"weights"
    assert {entry.host_name for entry in hub.requests.entries()} == set(hub_names.NAMES)
