"""The mean download progress in an artifact's `status.nodes`."""

import pytest

from gpustack_delivery.api_types.node_store import ModelEntry, ModelState
from gpustack_delivery.decisions.artifacts.node_counts import count


def downloading(downloaded: int, size: int = 100) -> ModelEntry:
    """Return a node's status entry for a running download."""
    return ModelEntry("d", ModelState.DOWNLOADING, size, downloaded)


@pytest.mark.parametrize(
    ("entries", "percent"),
    [
        ([downloading(0)], 0),
        ([downloading(54)], 50),
        ([downloading(55)], 55),
        ([downloading(99), downloading(10)], 50),
        ([downloading(500)], 100),
        ([downloading(7, 0), downloading(100)], 50),
    ],
)
def test_the_mean_progress_is_rounded_down_to_five_percent(
    entries: list[ModelEntry], percent: int
) -> None:
    """A node that reports more bytes than the size counts as 100%, and one without a size as 0%."""
    assert count(entries).downloading_percent == percent
