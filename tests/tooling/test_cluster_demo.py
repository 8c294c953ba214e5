"""`make cluster` delivers its models on a disk that the user's own files have mostly filled."""

from types import SimpleNamespace
from unittest.mock import Mock, call

import pytest

from tests.cluster.demo import make_room

_RAISED = [call("model-store-high-watermark", "93")]


@pytest.mark.parametrize(("free", "changes"), [(50, []), (21, _RAISED), (18, _RAISED)])
def test_the_watermark_is_raised_only_on_a_crowded_disk(monkeypatch, free, changes):
    """`make cluster` raises the cache's high watermark if the user's disk is mostly full.

    Blocks that are reserved for root count as used.
    """
    disk = SimpleNamespace(total=100, used=20, free=free)
    monkeypatch.setattr("shutil.disk_usage", lambda _: disk)
    cluster = Mock()
    screen = Mock()
    make_room(cluster, screen)
    assert cluster.set_setting.call_args_list == changes
    assert screen.say.called == bool(changes)
