"""A shared containerd root with unpacked images, hard-linked into each new node.

Unpacking and deleting the images per node would dominate the run time. Hard links are safe because
containerd never modifies a layer.
"""

import fcntl
import shutil
import subprocess
import tempfile
import threading
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final

from tests.cluster.config import Config, ProgramFailed, last_lines
from tests.cluster.images import Image
from tests.cluster.waiting import eventually

_MAX_IMAGES: Final = 6
_CONFIG: Final = 'version = 2\ndisabled_plugins = ["io.containerd.grpc.v1.cri"]\n'


def provide(config: Config, images: Sequence[Image], root: Path) -> None:
    """Create a new node's containerd root with the images in it."""
    store, part = config.downloads / "containerd", root.with_suffix(".part")
    config.run("rm", "-rf", part)
    with (config.downloads / "containerd.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        _update(config, images, store)
        config.run("cp", "--archive", "--link", store, part)
    for database in part.rglob("*.db"):  # containerd modifies these in place
        copy = database.with_suffix(".copy")
        shutil.copyfile(database, copy)
        copy.rename(database)
    part.rename(root)


def _update(config: Config, images: Sequence[Image], store: Path) -> None:
    """Import images into `store`, the containerd root for new nodes; reset it if it is full."""
    stamp = store / "images"
    stored = stamp.read_text().splitlines() if stamp.exists() else []
    new = [image for image in images if image.state not in stored]
    if not new:
        return
    if store.exists() and (not stored or len(stored) >= _MAX_IMAGES):
        old = tempfile.mkdtemp(dir=config.downloads)
        store.rename(Path(old, store.name))
        removal = partial(shutil.rmtree, old)
        threading.Thread(target=removal, name="old-images").start()  # a test need not wait for it
        stored, new = [], list(images)
    store.mkdir(exist_ok=True)
    stamp.unlink(missing_ok=True)  # an interrupted update resets the store
    with tempfile.TemporaryDirectory() as state:
        settings, socket = Path(state, "config.toml"), Path(state, "containerd.sock")
        settings.write_text(_CONFIG)
        where = ("--root", store, "--state", Path(state, "run"), "--address", socket)
        command = ("unshare", "--mount", "containerd", "--config", settings, *where)
        log_file = config.downloads / "containerd.log"
        with log_file.open("w") as log:
            containerd = subprocess.Popen(  # noqa: S603 - the cluster's own program
                [str(arg) for arg in command], env=config.environment(), stdout=log, stderr=log
            )
        ctr = ("ctr", "--address", str(socket), "--namespace", "k8s.io", "images")

        def is_ready() -> bool:
            if containerd.poll() is not None:
                raise ProgramFailed(f"containerd has ended. {last_lines(log_file)}")
            return config.succeeds(*ctr, "list")

        try:
            eventually(is_ready, "containerd")
            load(config, new, ctr)
        finally:
            containerd.terminate()
            containerd.wait()
    stamp.write_text("\n".join([*stored, *(image.state for image in new)]))


def load(config: Config, images: Sequence[Image], ctr: Sequence[str]) -> None:
    """Import images into a running containerd; `ctr` is the `ctr images` command prefix."""
    for image in images:
        config.run(*ctr, "import", image.archive, what="unpacking an image")
        for other in image.names[1:]:
            config.run(*ctr, "tag", "--force", image.names[0], other)
