"""A check that is cancelled reports neither an intact tree nor a damaged one."""

import pytest

from gpustack_delivery.store.checks.comparing import READ_BYTES, compare
from gpustack_delivery.store.checks.judging import INTACT, State
from gpustack_delivery.store.checks.tree_check import TreeCheck
from gpustack_delivery.store.markers import Marker
from tests.unit.store.ingesting import HASHING, Folder, noise


def test_a_file_that_was_hashed_in_part_is_not_reported_as_damaged(tmp_path):
    content = noise(READ_BYTES + 1)
    (tmp_path / "f").write_bytes(content)
    entry = Folder(tmp_path, {"f": content}).entries["f"]
    hashed = []
    judgement = compare(tmp_path / "f", entry, HASHING, lambda: bool(hashed), hashed.append)
    assert hashed == [READ_BYTES]
    assert judgement.state is State.UNKNOWN


@pytest.mark.parametrize(("cancelled", "state"), [(False, State.DAMAGED), (True, State.UNKNOWN)])
def test_a_tree_whose_files_were_not_hashed_is_not_reported_as_intact(
    tmp_path, monkeypatch, cancelled, state
):
    entry = Folder(tmp_path, {"f": b"right"}).entries["f"]
    (tmp_path / "tree").mkdir(exist_ok=True)
    (tmp_path / "tree" / "f").write_bytes(b"wrong")
    monkeypatch.setattr(TreeCheck, "files", lambda _: INTACT)
    check = TreeCheck(tmp_path, Marker("", 0, 0, 0.0), lambda: None, HASHING, unverified=[entry])
    assert check.everything(None, lambda: cancelled).state is state
