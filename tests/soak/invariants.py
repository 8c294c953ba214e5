"""A node's invariants, checked from outside the plugin in the mount table and the files.

Always:
- A target has one read-only mount, with exactly its digest's files.
- A mount has a reference to its digest: written before the bind, removed after the unmount.
- A folder under `published` with a marker is complete.
- A `.verified` file of a partial has its whole, right content.

After a restart:
- The references are exactly the live mounts.
- There is no trash, no half-written record, no unmarked tree and at most one partial per digest.
"""

import json
import re
from collections.abc import Mapping, Set
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from gpustack_delivery.ports import Mount, Mounts
from gpustack_delivery.store.incoming.state import _key
from tests.soak.cluster import SoakModel

_UNLISTED: Final = "tree/unlisted"
_PUBLISHED: Final = {"marker", "manifest.json", "tree"}
_TREE: Final = re.compile(r"/(?:published|trash)/([0-9a-f]{64})[^/]*/tree$")


@dataclass(frozen=True, slots=True)
class NodeState:
    """Reads and checks the mounts and the cache of one node.

    Args:
        root: the root folder of the mount namespace that the plugin runs in.
        table: that namespace's mount table.
        models: the expected content, by the hex of its digest.
    """

    root: Path
    kubelet: Path
    cache: Path
    table: Mounts
    models: Mapping[str, SoakModel]

    def check_mounts(self) -> None:
        """Check every mount, and every tree that could be mounted."""
        for mount in self._kubelet_mounts():
            self.check_mount(mount.target)
            assert self._recorded().get(str(mount.target)) == _mounted_hex(mount), (
                f"a mount without its record: {mount.target}"
            )
        for folder in self._children("published"):
            if _has_marker(folder):
                self._check_content(folder / "tree", self.models[folder.name])
        for state in self.inside(self.cache).glob("partial/*/*/state"):
            model = self.models[state.parents[1].name]
            for path, content in model.files.items():
                found = _content(state / f"{_key(model.manifest.by_path[path])}.verified")
                assert found in (None, content), f"verified {path} of {model.name} is corrupt"

    def check_mount(self, target: Path) -> None:
        """Check that a target has exactly one read-only mount, with its model's exact files."""
        found = [mount for mount in self._kubelet_mounts() if mount.target == target]
        assert len(found) == 1, f"{len(found)} mounts at {target}"
        assert found[0].read_only, f"a writable mount at {target}"
        match = _TREE.search(found[0].root)
        assert match, f"{target} is corrupt: it shows {found[0].root}"
        self._check_content(self.inside(target), self.models[match[1]])

    def check_references(self) -> None:
        """Check that the references recorded on disk match the mount table exactly."""
        live = {str(mount.target): _mounted_hex(mount) for mount in self._kubelet_mounts()}
        assert self._recorded() == live, f"records {self._recorded()} of mounts {live}"

    def check_recovered(self) -> None:
        """Check that a started plugin has cleaned up after the killed ones."""
        self.check_references()
        # The plugin runs, and may move a tree with a note of damage to the trash meanwhile.
        trash = set(self._children("trash"))
        awaited = {  # a damaged tree whose replacement takes files from it
            path
            for path in trash
            if (path / "damaged").exists() and f"sha256:{path.name[:64]}" not in self.published()
        }
        assert trash == awaited, f"something is left in the trash: {trash - awaited}"
        for folder in self._children("published"):
            try:
                names = {path.name for path in folder.iterdir()}
            except FileNotFoundError:
                continue
            assert "marker" in names, f"published without a marker: {folder}"
            assert names - {"damaged"} == _PUBLISHED
        for folder in self._children("partial"):
            assert len(list(folder.iterdir())) == 1, f"orphans in {folder}"
        for where in ("ledger/refs", "ledger/digests"):
            torn = [p for p in self._children(where) if p.suffix != ".json"]
            assert torn == [], f"half written records: {torn}"

    def digest_at(self, target: Path) -> str | None:
        """Return the digest that is mounted at a target."""
        found = [mount for mount in self._kubelet_mounts() if mount.target == target]
        if not found:
            return None
        return f"sha256:{_mounted_hex(found[-1])}"

    def mounted_digests(self) -> set[str]:
        return {f"sha256:{_mounted_hex(mount)}" for mount in self._kubelet_mounts()}

    def published(self) -> set[str]:
        return {f"sha256:{path.name}" for path in self._children("published") if _has_marker(path)}

    def missing_bytes(self, unwanted: Set[str] = frozenset()) -> int:
        """Return the bytes of all models that are neither published nor checkpointed.

        Args:
            unwanted: digests that will not be mounted again.
        """
        missing = 0
        for name, model in self.models.items():
            folder = self.inside(self.cache / "published" / name)
            if model.digest in unwanted:
                continue
            if not _has_marker(folder) or self._damaged(folder):
                missing += model.size_bytes - self._checkpointed_bytes(name)
        return missing

    def damage(self, name: str) -> None:
        """Make a tree count as damaged by adding an unlisted folder; its files stay intact."""
        (self.inside(self.cache / "published" / name) / _UNLISTED).mkdir()

    def _damaged(self, folder: Path) -> bool:
        return (folder / _UNLISTED).exists()

    def inside(self, path: Path) -> Path:
        """Translate a path in the plugin's mount namespace to one that this process can open."""
        return self.root / path.relative_to("/")

    def _checkpointed_bytes(self, name: str) -> int:
        """Return the checkpointed and finished bytes of a digest's newest partial."""
        attempts = sorted(self._children(f"partial/{name}"), key=lambda path: int(path.name))
        if not attempts:
            return 0
        state = attempts[-1] / "state"
        model = self.models[name]
        safe = {}
        for path in state.glob("*.json"):
            record = json.loads(path.read_bytes())
            if len(_content(path.with_suffix(".part")) or b"") >= record["offset"]:
                safe[record["path"]] = record["offset"]
        for file, content in model.files.items():
            key = _key(model.manifest.by_path[file])
            if content == _content(state / f"{key}.verified"):
                safe[file] = len(content)
            elif content in map(
                _content, [*state.glob(f"{key}.*.part"), attempts[-1] / "tree" / file]
            ):
                safe.setdefault(file, len(content))  # it is hashed again
        return sum(safe.values())

    def _recorded(self) -> dict[str, str]:
        """Return the mounts that the plugin has recorded on disk, as digest hex by mount path."""
        paths = [p for p in self._children("ledger/refs") if p.suffix == ".json"]
        records = [json.loads(path.read_bytes()) for path in paths]
        return {record["targetPath"]: record["hex"] for record in records}

    def _kubelet_mounts(self) -> list[Mount]:
        return [m for m in self.table.table() if m.target.is_relative_to(self.kubelet)]

    def _children(self, where: str) -> list[Path]:
        folder = self.inside(self.cache / where)
        if not folder.is_dir():
            return []
        return sorted(folder.iterdir())

    def _check_content(self, tree: Path, model: SoakModel) -> None:
        found = {str(p.relative_to(tree)): _content(p) for p in tree.rglob("*") if p.is_file()}
        wrong = sorted(
            p for p in found.keys() | model.files.keys() if found.get(p) != model.files.get(p)
        )
        assert wrong == [], f"{model.name} at {tree} is corrupt: {wrong}"


def _content(path: Path) -> bytes | None:
    """Return a file's bytes, None for one that is gone or cannot be read."""
    try:
        return path.read_bytes()
    except OSError:
        return None


def _has_marker(folder: Path) -> bool:
    """Return whether a folder has a completion marker for the digest that it is named after."""
    try:
        marker = json.loads((folder / "marker").read_bytes())
    except OSError, ValueError:
        return False
    return bool(marker["digest"] == f"sha256:{folder.name}")


def _mounted_hex(mount: Mount) -> str:
    match = _TREE.search(mount.root)
    return match[1] if match else mount.root
