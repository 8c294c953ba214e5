"""The in-process target's SIGKILL leaves the cache as a real one would."""

from pathlib import Path

from spec_tests.targets.in_process import copy_cache


def test_the_copy_of_a_cache_keeps_hard_links(tmp_path: Path) -> None:
    """Hard links within the cache are kept in the copy, which shares no inode with the original."""
    root = tmp_path / "cache"
    copy = tmp_path / "copy"
    (root / "partial").mkdir(parents=True)
    (root / "weights").write_bytes(b"1")
    (root / "partial/link").hardlink_to(root / "weights")
    copy_cache(root, copy)
    assert (copy / "weights").samefile(copy / "partial/link")
    assert not (copy / "weights").samefile(root / "weights")
