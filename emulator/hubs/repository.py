"""Repositories: immutable commits, movable refs and LFS rules.

A ref may move between two requests, so a handler calls `resolve` once and uses that commit.
"""

import fnmatch
import threading
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

from emulator.hubs import git_objects
from emulator.hubs.content import Bytes, Content
from emulator.hubs.errors import HubError
from emulator.hubs.folder import read_folder

Files = Path | str | Mapping[str, bytes | Content]
"""A folder, or contents by path."""

_FIRST_COMMIT_SECONDS = 1_767_225_600  # the beginning of 2026; each commit is a minute later


@dataclass(frozen=True, slots=True)
class LfsRule:
    """Which files are LFS files: by pattern, as .gitattributes has it, or by size.

    A pattern with a slash in it is matched against the whole path, others against the name.
    """

    patterns: tuple[str, ...] = (
        "*.safetensors", "*.bin", "*.pt", "*.pth", "*.ckpt", "*.onnx", "*.gguf", "*.h5",
        "*.msgpack", "*.npz", "*.npy", "*.pkl", "*.parquet", "*.tflite", "*.model", "*.zip",
        "*.gz", "*.tar", "*.tgz", "*.xz", "*.7z", "*.arrow", "*.ot", "*.pb",
    )  # fmt: skip
    size_bytes: int = 10 * 1024 * 1024

    def covers(self, path: str, size_bytes: int) -> bool:
        """Return whether a file is stored in LFS, because of its size or its name."""
        if size_bytes > self.size_bytes:
            return True
        name = path.rpartition("/")[2]
        for pattern in self.patterns:
            subject = path if "/" in pattern else name
            if fnmatch.fnmatchcase(subject, pattern):
                return True
        return False


@dataclass(frozen=True)
class CommittedFile:
    """One file of a commit."""

    path: str
    content: Content
    lfs: bool

    @property
    def size_bytes(self) -> int:
        """The content's size, also for an LFS file."""
        return self.content.size_bytes

    @cached_property
    def pointer(self) -> bytes:
        """The LFS pointer that git stores in place of the content."""
        return git_objects.pointer(self.content.sha256, self.size_bytes)

    @cached_property
    def oid(self) -> str:
        """The git blob id of the content or, for an LFS file, of its pointer."""
        if self.lfs:
            return git_objects.object_id("blob", self.pointer)
        return self.content.git_sha1

    @property
    def etag(self) -> str:
        """What identifies the content: SHA-256 for an LFS file, git's blob id otherwise."""
        if self.lfs:
            return self.content.sha256
        return self.oid


@dataclass(frozen=True)
class Commit:
    """A commit: its files by path, and the git tree ids of its folders, "" being the root."""

    id: str
    title: str
    seconds: int
    files: Mapping[str, CommittedFile] = field(repr=False)
    directories: Mapping[str, str] = field(repr=False)

    def below(self, directory: str, *, recursive: bool) -> list[str]:
        """Return the paths of files and folders in a folder, sorted; "" is the root."""
        prefix = f"{directory}/" if directory else ""
        return sorted(
            path
            for path in {*self.files, *self.directories} - {directory}
            if path.startswith(prefix) and (recursive or "/" not in path[len(prefix) :])
        )


@dataclass(frozen=True, slots=True)
class Ref:
    """A ref's commit, and the tag object of an annotated tag."""

    commit: str
    tag_object: str = ""


class Repository:
    """A model repository, whose branches can be committed to and moved while it is served.

    `name` is `owner/name` or a bare name; `Hub.add_repository` describes the options.
    """

    def __init__(
        self,
        name: str,
        *,
        private: bool = False,
        gated: bool = False,
        readers: Iterable[str] = (),
        lfs: LfsRule | None = None,
    ) -> None:
        if not 1 <= len(name.split("/")) <= 2 or not all(name.split("/")):
            raise HubError(f"{name!r} is not a repository name: write owner/name")
        self.name = name
        self.private = private
        self.gated = gated
        self.readers = set(readers)
        self._lfs = lfs or LfsRule()
        self._lock = threading.Lock()
        self._commits: dict[str, Commit] = {}
        self._refs: dict[str, Ref] = {}

    def commit(self, files: Files, *, branch: str = "main", title: str = "Upload files") -> str:
        """Replace a branch's files, creating the branch if needed; return the commit id.

        Raises:
            HubError: the folder cannot be served.
        """
        if isinstance(files, Path | str):
            files = read_folder(Path(files))
        entries = {}
        for path, content in files.items():
            if isinstance(content, bytes):
                entries[path] = self._file(path, Bytes(content))
            else:
                entries[path] = self._file(path, content)
        directories = git_objects.tree_ids({path: file.oid for path, file in entries.items()})
        with self._lock:
            parent = self._refs.get(f"refs/heads/{branch}", Ref("")).commit
            seconds = _FIRST_COMMIT_SECONDS + 60 * len(self._commits)
            identifier = git_objects.commit_id(directories[""], parent, title, seconds)
            self._commits[identifier] = Commit(identifier, title, seconds, entries, directories)
            self._refs[f"refs/heads/{branch}"] = Ref(identifier)
        return identifier

    def point(self, ref: str, commit: str) -> None:
        """Make or move a ref: `refs/heads/main`, `refs/tags/v1`, `refs/pr/1`.

        Raises:
            HubError: there is no such commit, or the ref does not start with `refs/`.
        """
        self._point(ref, Ref(commit))

    def tag(self, name: str, commit: str) -> None:
        """Make or move an annotated tag, which git advertises with an object of its own.

        Raises:
            HubError: there is no such commit.
        """
        tag_object = git_objects.tag_id(commit, name, _FIRST_COMMIT_SECONDS)
        self._point(f"refs/tags/{name}", Ref(commit, tag_object))

    def resolve(self, revision: str) -> Commit | None:
        """Return the commit that a branch, tag, full ref or full commit id resolves to."""
        with self._lock:
            for ref in (f"refs/heads/{revision}", f"refs/tags/{revision}", revision):
                if ref in self._refs:
                    return self._commits[self._refs[ref].commit]
            return self._commits.get(revision)

    def refs(self) -> dict[str, Ref]:
        """Return every ref by its full name, as it is now."""
        with self._lock:
            return dict(self._refs)

    def _point(self, name: str, ref: Ref) -> None:
        if not name.startswith("refs/"):
            raise HubError(f"write the ref out, such as refs/heads/{name}")
        with self._lock:
            if ref.commit not in self._commits:
                raise HubError(f"{self.name} has no commit {ref.commit!r}")
            self._refs[name] = ref

    def _file(self, path: str, content: Content) -> CommittedFile:
        return CommittedFile(path, content, self._lfs.covers(path, content.size_bytes))
