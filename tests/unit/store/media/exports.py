"""Exports for tests, and the kinds of damage that importing one again must repair."""

import os
import shutil

from gpustack_delivery.store.layout import hex_of
from gpustack_delivery.store.markers import encode_listing
from tests.unit.node.fake_hub import manifest_of


def write_export(folder, files, manifest=None):
    """Write a model's files and manifest to `folder` in the export layout; return the folder."""
    manifest = manifest or manifest_of(files)
    members = {f"tree/{name}": content for name, content in files.items()}
    for name, content in (members | {"manifest.json": encode_listing(manifest)}).items():
        path = folder / hex_of(manifest.digest) / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    return folder


def _overwrite(path):
    with path.open("r+b") as file:
        file.write(b"??")


def _rot(path):
    before = path.stat()
    _overwrite(path)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


DAMAGES = {
    "content": _overwrite,
    "silent rot": _rot,
    "size": lambda path: os.truncate(path, 1),
    "missing file": lambda path: path.unlink(),
    "missing folder": lambda path: shutil.rmtree(path.parent),
    "extra file": lambda path: path.with_name("new").touch(),
    "extra folder": lambda path: path.with_name("new").mkdir(),
    "symlink": lambda path: (path.unlink(), path.symlink_to("nowhere")),
    "fifo": lambda path: (path.unlink(), os.mkfifo(path)),
    "folder for a file": lambda path: (path.unlink(), path.mkdir()),
    "marker": lambda path: (path.parents[2] / "marker").unlink(),
    "listing": lambda path: (path.parents[2] / "manifest.json").write_text("{"),
}
"""Functions that damage a published tree, given the path of a file in one of its subfolders."""
