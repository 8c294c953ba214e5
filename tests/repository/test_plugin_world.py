"""How the suite adapts the installed plugin's Pod for a test on a real cluster."""

from __future__ import annotations

from contextlib import closing
from unittest.mock import Mock, patch

import pytest

from spec_tests.targets import Unsupported
from spec_tests.targets.cluster import plugin_world
from spec_tests.targets.cluster.plan import Lane
from spec_tests.worlds import WorldOptions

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
