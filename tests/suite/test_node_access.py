"""The suite reads the files of a real node through its privileged Pod."""

import hashlib
from types import SimpleNamespace

import pytest

from spec_tests.targets.cluster.access import RemotePath
from spec_tests.targets.cluster.agent import Operations

MIB = 2**20


@pytest.mark.parametrize("size", [0, 1, 8 * MIB, 8 * MIB + 1])
def test_a_remote_file_is_read_in_chunks(tmp_path, size):
    """Each call returns at most 4 MiB, because encoding a whole large file could time out."""
    answers = []

    def call(name, *args):
        answers.append(getattr(Operations(), name)(*args))
        return answers[-1]

    class NodePath(RemotePath):
        machine = SimpleNamespace(access=SimpleNamespace(call=call), locate=str)

    content = hashlib.shake_128().digest(size)
    (tmp_path / "weights").write_bytes(content)
    assert NodePath(str(tmp_path), "weights").read_bytes() == content
    assert max(map(len, answers)) <= 4 * MIB
