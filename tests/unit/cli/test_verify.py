"""`verify` names every kind of damage, lists no intact file, and judges as the plugin does."""

import json
import os
import resource
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from gpustack_delivery.__main__ import main
from gpustack_delivery.api_types.manifest import Manifest, ManifestEntry
from gpustack_delivery.host.hashing import Hashing
from gpustack_delivery.store.layout import LAYOUT
from tests.unit.node.harness import NodeHarness

FILES = {"config.json": b"{}", "w/model.bin": bytes(range(256)) * 16, "w/empty": b""}


@pytest.fixture
def digest(node: NodeHarness) -> str:
    """Download and mount one model, leave the plugin running, and return the model's digest."""
    return node.start_with_mount(FILES)


def verify(node: NodeHarness, *arguments: str) -> int:
    """Run `verify` on the node's cache in this process, and return its exit status."""
    return main(["verify", "--cache-root", str(node.cache), *arguments])


def snapshot(root: Path) -> dict[str, tuple[int, int, int, float]]:
    """Return the inode, mode, size and mtime of everything below a directory."""
    return {
        str(path): ((s := path.lstat()).st_ino, s.st_mode, s.st_size, s.st_mtime_ns)
        for path in sorted(root.rglob("*"))
    }


def test_intact_trees_pass_while_the_plugin_runs(
    node: NodeHarness, digest: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """`verify` checks all cached models or the named ones, prints a summary and changes none."""
    other = node.add_artifact("other", repository="org/o", files={"a": b"1"})
    node.mount(other, "u2", name="other")
    before = snapshot(node.cache / "published")
    assert verify(node) == 0
    assert capsys.readouterr().out.startswith("2 trees, 4 files, ")
    assert verify(node, digest, digest) == 0
    assert capsys.readouterr().out.startswith("1 tree, 3 files, ")
    assert verify(node, other) == 0
    assert capsys.readouterr().out.startswith("1 tree, 1 file, ")
    assert snapshot(node.cache / "published") == before


@pytest.mark.parametrize("unreadable", ["marker", "manifest.json", "."])
def test_a_missing_permission_is_not_reported_as_damage(
    node: NodeHarness, digest: str, unreadable: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """Damaged trees get deleted, so an unprivileged user is told to run it as root."""
    node.stop()  # seteuid affects its threads too
    node.root.chmod(0o755)
    tree = node.cache / "published" / digest.removeprefix("sha256:")
    for name in ("marker", "manifest.json"):
        (tree / name).chmod(0o644)
    (tree / unreadable).chmod(0)
    own = os.geteuid()
    os.seteuid(own or 65534)
    try:
        status = verify(node)
    finally:
        os.seteuid(own)
    (tree / unreadable).chmod(0o755)
    assert status == 2
    assert capsys.readouterr().err.count("as root") == 1


def flip(path: Path) -> None:
    """Flip one bit in the middle of a file."""
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)


def replace(path: Path, make: Callable[[Path], object]) -> None:
    """Delete a file, and call `make` to create something else at its path."""
    path.unlink()
    make(path)


def chmod_all(tree: Path, directory: int, file: int) -> None:
    """Set the modes of everything in a tree, if it exists."""
    paths = [tree, *tree.rglob("*")] if tree.exists() else []
    for path in paths:
        if not path.is_symlink():
            mode = directory if path.is_dir() else file
            path.chmod(mode)


@pytest.mark.parametrize(
    ("damage", "expected"),
    [
        (lambda d: flip(d / "tree/w/model.bin"), "'w/model.bin': its content does not have its"),
        (lambda d: (d / "tree/w/model.bin").write_bytes(b"x"), "it has 1 bytes in place of 4096"),
        (lambda d: (d / "tree/config.json").unlink(), "'config.json': the file is missing"),
        (lambda d: (d / "tree/w/new").write_text("x"), "'w/new': the file is not listed"),
        (lambda d: (d / "tree/deep").mkdir(), "'deep': the directory is not listed"),
        (lambda d: (d / "tree/a\nb").write_text("x"), "'a\\nb': the file is not listed"),
        (lambda d: (d / "tree/l").symlink_to("w"), "'l': the file is not listed"),
        (lambda d: replace(d / "tree/w/empty", os.mkfifo), "'w/empty': it is not a regular file"),
        (
            lambda d: replace(d / "tree/config.json", lambda p: p.symlink_to(d / "marker")),
            "'config.json': it is not a regular file",
        ),
        (lambda d: (d / "tree").rename(d / "elsewhere"), "a file or directory is missing"),
        (lambda d: (d / "marker").write_text("{"), "its marker is missing"),
        (lambda d: (d / "manifest.json").unlink(), "its listing is missing"),
        (lambda d: (d / "manifest.json").write_text('{"entries": []}'), "its listing is missing"),
    ],
)
def test_every_damage_is_named(
    node: NodeHarness,
    digest: str,
    capsys: pytest.CaptureFixture[str],
    damage: Callable[[Path], object],
    expected: str,
) -> None:
    tree = node.tree(digest)
    chmod_all(tree, 0o755, 0o644)
    damage(tree.parent)
    chmod_all(tree, 0o555, 0o444)
    assert verify(node, digest) == 1
    *lines, totals = capsys.readouterr().out.splitlines()
    assert expected in lines[0]
    assert all(line.startswith(f"{digest}: ") for line in lines)
    assert len(lines) == 1 or "a file or directory is missing" in expected
    assert totals.endswith(": 1 damaged")


@pytest.mark.parametrize("place", ["config.json", "w", "."])
def test_a_changed_mode_is_restored(node: NodeHarness, digest: str, place: str) -> None:
    """`verify` resets changed permissions, and does not count them as damage to the model."""
    path = node.tree(digest) / place
    before = path.stat().st_mode
    path.chmod(0o777)
    assert verify(node) == 0
    assert path.stat().st_mode == before


def test_progress_is_shown_on_a_terminal(
    node: NodeHarness,
    digest: str,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    monkeypatch.setenv("TERM", "xterm")
    assert verify(node) == 0
    out, err = capsys.readouterr()
    assert f"hashing {digest[:15]}…" in err
    assert err.endswith("\x1b[2K")  # the line is erased
    assert out.startswith("1 tree, 3 files, ")


def test_json_output_has_each_trees_file_count_size_and_damages(
    node: NodeHarness, digest: str, capsys: pytest.CaptureFixture[str]
) -> None:
    (node.tree(digest) / "config.json").unlink()
    assert verify(node, "--output=json") == 1
    assert json.loads(capsys.readouterr().out) == [
        {
            "digest": digest,
            "fileCount": 3,
            "sizeBytes": 4098,
            "damages": [{"path": "config.json", "what": "the file is missing"}],
        }
    ]


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["--cache-root", "{root}/missing"], "missing does not exist"),
        (["--cache-root", "{root}/cache/layout"], "not a model cache"),
        (["--cache-root", "{root}"], "not a model cache"),
        (["sha256:123"], "DIGEST must be sha256:"),
        (["sha256:" + "0" * 64], "not published"),
        (["../ledger"], "DIGEST must be sha256:"),
    ],
)
def test_bad_input_is_one_line_and_status_two(
    node: NodeHarness,
    digest: str,
    capsys: pytest.CaptureFixture[str],
    arguments: list[str],
    expected: str,
) -> None:
    """Arguments are checked before anything is hashed."""
    assert verify(node, *(argument.format(root=node.root) for argument in arguments)) == 2
    output = capsys.readouterr()
    assert output.out == ""
    assert expected in output.err
    assert output.err.count("\n") == 1


def test_a_cache_with_another_layout_version_is_refused(
    node: NodeHarness, digest: str, capsys: pytest.CaptureFixture[str]
) -> None:
    (node.cache / "layout").write_text("gpustack-model-store v9\n")
    assert verify(node) == 2
    assert "another layout" in capsys.readouterr().err


@pytest.mark.parametrize("damaged", [False, True])
def test_a_tree_removed_during_hashing_is_reported_only_if_damaged(
    node, digest, monkeypatch, capsys, damaged
):
    trees = node.plugin._cache.trees
    start = Hashing.start

    def take_away(*arguments):
        if damaged and trees.has(digest):
            trees.discard_damaged(trees.marker(digest), "a file is wrong")
        trees.remove(digest, in_use=lambda _: False)
        return start(*arguments)

    monkeypatch.setattr(Hashing, "start", take_away)
    assert verify(node, "-o", "json") == damaged
    assert len(json.loads(capsys.readouterr().out)) == damaged


def test_a_large_file_needs_little_memory(node: NodeHarness) -> None:
    """A sparse file of 400 MB is hashed within 300 MB of address space."""
    size = 400 << 20
    entry = ManifestEntry("big", size, "sha256:" + "0" * 64)
    manifest = Manifest.of([entry])
    tree = node.tree(manifest.digest)
    tree.mkdir(parents=True)
    (node.cache / "layout").write_bytes(LAYOUT)
    listing = f'{{"entries": [{{"path": "big", "size": {size}, "digest": "{entry.digest}"}}]}}'
    (tree.parent / "manifest.json").write_text(listing)
    with (tree / "big").open("wb") as file:
        file.truncate(size)
    run = subprocess.run(  # noqa: S603 - our own command line
        [sys.executable, "-m", "gpustack_delivery", "verify", "--cache-root", str(node.cache)],
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_DATA, (300 << 20, 300 << 20)),
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert run.stderr.endswith("the next mount downloads the damaged files again\n")
    assert run.returncode == 1
    assert "'big': its content does not have its sha256 digest" in run.stdout
