"""`make cluster` delivers its models on a disk that the user's own files have mostly filled."""

from types import SimpleNamespace
from unittest.mock import Mock, call

import pytest

from tests.cluster.demo import make_room

_RAISED = [call("model-store-high-watermark", "93")]


@pytest.mark.parametrize(("free", "changes"), [(50, []), (21, _RAISED), (18, _RAISED)])
def test_the_watermark_is_raised_only_on_a_crowded_disk(monkeypatch, free, changes):
    """Reserved blocks are neither used nor free, and count against the watermark."""
    disk = SimpleNamespace(total=100, used=20, free=free)
    monkeypatch.setattr("shutil.disk_usage", lambda _: disk)
    cluster = Mock()
    screen = Mock()
    make_room(cluster, screen)
    assert cluster.set_setting.call_args_list == changes
    assert screen.say.called == bool(changes)
