"""The result of a tree's integrity check cannot be taken for "intact" by accident."""

import errno
from unittest.mock import Mock

import pytest

from gpustack_delivery.errors import HostFault
from gpustack_delivery.store.checks.judging import Judgement, State, judge


@pytest.mark.parametrize("state", State)
def test_a_judgement_cannot_be_used_as_a_condition(state):
    with pytest.raises(TypeError, match="no truth value"):
        bool(Judgement(state))


def test_damage_with_an_empty_reason_is_still_damage():
    assert not judge(lambda: Judgement.of_damage("")).intact


@pytest.mark.parametrize(
    ("error", "state"),
    [
        (OSError(errno.ENOENT, ""), State.DAMAGED),
        (OSError(errno.EIO, ""), State.UNKNOWN),
        (HostFault(""), State.UNKNOWN),
    ],
)
def test_a_check_that_raises_an_io_error_is_never_intact(error, state):
    judgement = judge(Mock(side_effect=error))
    assert judgement.state is state
    assert not judgement.intact
