"""The lock of a folder that `pull` writes to."""

import errno
import fcntl
import os
import shutil
from unittest.mock import Mock

import pytest

from gpustack_delivery.store.media import folder_lock
from gpustack_delivery.store.media.folder_lock import ABANDONED_SECONDS, LOCK, lock_folder
from spec_tests.waiting import eventually
from tests.unit.fakes import ManualClock


class Skipping:
    """A fake clock that skips waits of under a second, such as those between polls of a lock."""

    seconds = 0.0

    def monotonic(self):
        """Return the total of the skipped waits, in seconds."""
        return self.seconds

    def wait(self, condition, seconds):
        """Skip a waiter's pauses, but let the lock's holder wait in real time."""
        if seconds < 1:
            self.seconds += seconds
        else:
            condition.wait(seconds)


def test_the_lock_of_a_killed_pull_on_this_machine_costs_no_wait(tmp_path):
    with lock_folder(tmp_path, Skipping(), None):
        shutil.copy(tmp_path / LOCK, tmp_path / "left")
        with pytest.raises(BlockingIOError), lock_folder(tmp_path, Skipping(), None):
            pass
    (tmp_path / "left").rename(tmp_path / LOCK)
    with lock_folder(tmp_path, Skipping(), None):
        pass
    assert not list(tmp_path.iterdir())


def test_a_lock_that_is_renewed_is_respected_without_flock(tmp_path):
    """A lock file is taken over only after its content has stopped changing for a while.

    On NFS with `nolock`, one machine does not see another's `flock`.
    """
    clock = Skipping()
    alive_seconds = 3 * ABANDONED_SECONDS

    def other_machine():
        (tmp_path / LOCK).write_text(f"other/1 {min(clock.seconds, alive_seconds) // 5}")

    other_machine()
    with lock_folder(tmp_path, clock, other_machine):
        assert clock.seconds == pytest.approx(alive_seconds + ABANDONED_SECONDS, abs=1)


def test_the_holder_renews_its_lock(tmp_path):
    """The holder keeps rewriting its lock file, as others take over one unchanged for a minute."""
    clock = ManualClock()
    with lock_folder(tmp_path, clock, None):
        first = (tmp_path / LOCK).read_bytes()
        eventually(lambda: clock.advance(5) or (tmp_path / LOCK).read_bytes() != first)


@pytest.mark.parametrize("lacks", ["locks", "permission to write"])
def test_an_abandoned_lock_is_taken_after_a_minute(tmp_path, monkeypatch, lacks):
    clock = Skipping()
    open_file = os.open
    (tmp_path / LOCK).write_text("other/1 1 0")

    def open_to_read(path, flags, *mode, **options):
        if flags & os.O_RDWR and not flags & os.O_CREAT:
            raise PermissionError
        return open_file(path, flags, *mode, **options)

    if lacks == "locks":
        monkeypatch.setattr(fcntl, "flock", Mock(side_effect=OSError(errno.ENOSYS, "")))
    else:
        monkeypatch.setattr(os, "open", open_to_read)
    with lock_folder(tmp_path, clock, Mock()):
        assert clock.seconds == pytest.approx(ABANDONED_SECONDS, abs=1)


def test_only_one_of_two_waiters_removes_an_abandoned_lock(tmp_path):
    """If both removed it, the second could delete the new lock of the first."""
    clock = Skipping()
    late = 2 * ABANDONED_SECONDS
    with (tmp_path / LOCK).open("w") as other:
        fcntl.flock(other, fcntl.LOCK_SH)
        with lock_folder(tmp_path, clock, lambda: clock.seconds > late and other.close()):
            assert other.closed


@pytest.mark.parametrize("step", ["_open", "_is_dead"])
def test_a_lock_that_is_released_while_a_waiter_looks_at_it_is_taken(tmp_path, monkeypatch, step):
    with lock_folder(tmp_path, Skipping(), None):
        shutil.copy(tmp_path / LOCK, tmp_path / "left")
    (tmp_path / "left").rename(tmp_path / LOCK)
    look = getattr(folder_lock._Holder, step)
    monkeypatch.setattr(
        folder_lock._Holder, step, lambda *args: (tmp_path / LOCK).unlink() or look(*args)
    )
    with lock_folder(tmp_path, Skipping(), Mock()):
        assert (tmp_path / LOCK).exists()


@pytest.mark.parametrize("handle", ["valid", "stale"])
def test_a_holder_that_was_taken_for_dead_does_not_delete_the_next_lock(tmp_path, handle):
    """Releasing a lock leaves the lock file alone if another process has replaced it.

    This also holds on NFS, where the handle of the holder's deleted lock file is stale.
    """
    with pytest.MonkeyPatch.context() as patch, lock_folder(tmp_path, Skipping(), None):
        (tmp_path / LOCK).unlink()
        (tmp_path / LOCK).write_text("next")
        if handle == "stale":
            patch.setattr(os, "fstat", Mock(side_effect=OSError(errno.ESTALE, "")))
    assert (tmp_path / LOCK).read_text() == "next"
