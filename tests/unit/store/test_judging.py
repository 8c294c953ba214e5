"""The result of a tree's integrity check cannot be taken for "intact" by accident."""

import errno
from unittest.mock import Mock

import pytest

from gpustack_delivery.errors import HostError
from gpustack_delivery.store.checks.comparing import Defect
from gpustack_delivery.store.checks.judging import Judgement, State, judge
from gpustack_delivery.store.checks.verifying import TreeReport
from gpustack_delivery.store.owner.requests import Reply


@pytest.mark.parametrize(
    "result",
    [
        *State,
        *map(Judgement, State),
        TreeReport("sha256:0", Mock(), damages=[Defect("a", "its hash is wrong")]),
        Reply(mountable=False),
    ],
    ids=lambda result: type(result).__name__,
)
def test_the_result_of_a_check_cannot_be_used_as_a_condition(result):
    with pytest.raises(TypeError, match="no truth value"):
        bool(result)


def test_damage_with_an_empty_reason_is_still_damage():
    assert not judge(lambda: Judgement.of_damage("")).intact


@pytest.mark.parametrize(
    ("error", "state"),
    [
        (OSError(errno.ENOENT, ""), State.DAMAGED),
        (OSError(errno.EIO, ""), State.UNKNOWN),
        (HostError(""), State.UNKNOWN),
    ],
)
def test_a_check_that_raises_an_io_error_is_never_intact(error, state):
    judgement = judge(Mock(side_effect=error))
    assert judgement.state is state
    assert not judgement.intact
