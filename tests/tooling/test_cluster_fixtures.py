"""When the tests on a real cluster are skipped, and when they fail."""

from unittest.mock import Mock

import pytest

from spec_tests.waiting import WaitTimeout
from tests.cluster import conftest as fixtures
from tests.cluster.config import NEWEST, ClusterUnavailable, ProgramFailed


@pytest.fixture
def host(monkeypatch):
    host = Mock()
    for name in ("programs", "images", "Cluster"):
        monkeypatch.setattr(fixtures, name, getattr(host, name))
    monkeypatch.delenv("CLUSTER_KEEP", raising=False)
    return host


def test_a_host_without_the_programs_is_a_reason_to_skip(host):
    reason = host.programs.find.side_effect = ClusterUnavailable("runc not found")
    with fixtures.started("tests", NEWEST) as found:
        assert found is reason


def test_an_image_that_does_not_build_is_a_failure(host):
    host.images.side_effect = ProgramFailed("buildah failed")
    with pytest.raises(ProgramFailed), fixtures.started("tests", NEWEST):
        pass


@pytest.mark.parametrize("error", [ProgramFailed, WaitTimeout, KeyboardInterrupt])
def test_a_start_that_ends_early_is_a_failure_and_leaves_nothing_running(host, error):
    cluster = host.Cluster()
    cluster.start.side_effect = error("no node")
    with pytest.raises(error), fixtures.started("tests", NEWEST):
        pass
    assert [call[0] for call in cluster.method_calls] == ["stop", "start", "stop"]
