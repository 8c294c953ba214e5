"""From a digest that a mount asks for to a published tree: list, download, verify, rename."""

import fnmatch
import hashlib
import os
import shutil
import threading
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlsplit

import requests

from conformance.minimal.clock import Clock

Json = dict[str, Any]
Entry = tuple[str, int, str]  # digest, size and path of a file, as in the canonical manifest


class Failure(Exception):
    """A failed delivery. Its args are a reason from the contract and a message naming no tenant."""


@dataclass
class Attempt:
    """The latest attempt for a digest."""

    state: str = "Downloading"
    size: int = 0
    received: int = 0
    reason: str = ""
    message: str = ""
    failures: int = 0
    retry_at: float = 0.0


@dataclass
class Cache:
    """A node's models and download attempts. `broken` names a guarantee to violate on purpose."""

    root: Path
    clock: Clock
    broken: str
    attempts: dict[str, Attempt] = field(default_factory=dict)
    lock: threading.Lock = field(default_factory=threading.Lock)

    def tree(self, digest: str) -> Path | None:
        """Return the folder of a cached model, or None unless a marker file says it is complete."""
        folder = self.root / "trees" / digest.removeprefix("sha256:")
        marked = (folder / "digest").is_file() or self.broken == "marker"
        return folder / "tree" if marked and (folder / "tree").is_dir() else None

    def start_or_join(self, digest: str, source: Source) -> Attempt:
        """Start a model's download, or return the attempt that runs, backs off or succeeded."""
        with self.lock:
            last = self.attempts.get(digest, Attempt("Failed"))
            waits = last.retry_at > self.clock.now()
            arrived = last.state == "Ready" and self.tree(digest)  # published during this call
            if waits or arrived or (last.state == "Downloading" and self.broken != "join"):
                return last
            attempt = self.attempts[digest] = Attempt(failures=last.failures)
        threading.Thread(target=run, args=(self, digest, source, attempt), daemon=True).start()
        return attempt


@dataclass
class Source:
    """Where an artifact's files are, which of them it wants, and the token of its mount."""

    endpoint: str
    artifact: Json
    token: str

    def __post_init__(self) -> None:
        self.repository = self.artifact["spec"]["source"]["huggingFace"]["repository"]
        self.revision = self.artifact["status"]["resolved"]["revision"]

    def wants(self, path: str) -> bool:
        """Return whether the artifact's patterns keep a file."""

        def matches(key: str) -> bool:
            patterns = self.artifact["spec"].get(key, [])
            whole = [each + "*" if each.endswith("/") else each for each in patterns]
            return any(fnmatch.fnmatchcase(path, each) for each in whole)

        allowed = matches("allowPatterns") or not self.artifact["spec"].get("allowPatterns")
        return allowed and not matches("ignorePatterns")


def run(cache: Cache, digest: str, source: Source, attempt: Attempt) -> None:
    """Download and publish a model; record success, or the failure and retry time, in `attempt`."""
    name = digest.removeprefix("sha256:")
    partial = cache.root / "partial" / f"{name}.{id(attempt)}"
    if cache.broken == "publication":  # write straight into the published tree
        partial = cache.root / "trees" / name
        (partial / "tree").mkdir(parents=True)
        (partial / "digest").write_text(digest, "ascii")
    try:
        deliver(cache, digest, source, attempt, partial)
        attempt.state, attempt.failures = "Ready", 0
    except (Failure, OSError) as error:  # The errors of requests are OSErrors too.
        shutil.rmtree(partial, ignore_errors=True)
        known = error.args if isinstance(error, Failure) else ("SourceUnavailable", "I/O error")
        attempt.reason, attempt.message = known
        url = getattr(getattr(error, "request", None), "url", "")  # Go's errors begin with it
        attempt.message += {"tenant": f" {source.repository}", "url": url}.get(cache.broken, "")
        attempt.retry_at = cache.clock.now() + min(60 * 2**attempt.failures, 3600)
        attempt.state, attempt.failures = "Failed", attempt.failures + 1
    cache.clock.changed.set()


def deliver(cache: Cache, digest: str, source: Source, attempt: Attempt, partial: Path) -> None:
    """Download and verify every file beside the published trees, and publish them in one step."""
    hub = requests.Session()
    if source.token:
        hub.headers["Authorization"] = f"Bearer {source.token}"
    if cache.broken == "log":
        print("asking with", dict(hub.headers))  # noqa: T201 - the log
    if cache.broken == "redirect":
        hub.rebuild_auth = lambda *_: None  # type: ignore[method-assign]
    entries = [entry for entry in listing(cache, hub, source) if source.wants(entry[2])]
    lines = ["gpustack-manifest v1", *(f"{sha} {size} {path}" for sha, size, path in entries), ""]
    listed = "sha256:" + hashlib.sha256("\n".join(lines).encode()).hexdigest()
    if listed != digest and cache.broken != "manifest":
        raise Failure("IntegrityMismatch", "the listing is not what was resolved")
    attempt.size = sum(size for _, size, _ in entries)
    cache.clock.changed.set()
    for entry in entries:
        download(cache, hub, source, attempt, entry, partial / "tree" / entry[2])
    (partial / "digest").write_text(digest, "ascii")
    for path in (*partial.rglob("*"), partial):
        sync(path)
    final = cache.root / "trees" / digest.removeprefix("sha256:")
    if final != partial:
        shutil.rmtree(final, ignore_errors=True)  # whatever is there has lost its marker
        partial.rename(final)
    sync(final.parent)


def listing(cache: Cache, hub: requests.Session, source: Source) -> list[Entry]:
    """Return every file of the resolved commit, sorted as the manifest has them."""
    revision = "main" if cache.broken == "revision" else source.revision
    page = f"{source.endpoint}/api/models/{source.repository}/tree/{revision}?recursive=true"
    found: list[Entry] = []
    while page:
        answer = checked(hub.get(page, timeout=30))
        for file in answer.json():
            if "*" in file.get("lfs", {}).get("oid", ""):
                raise Failure("AccessDenied", "the hub hides the digests of this repository")
            if file["type"] == "file":
                known = (
                    f"sha256:{file['lfs']['oid']}" if "lfs" in file else f"gitsha1:{file['oid']}"
                )
                found.append((known, file["size"], file["path"]))
        page = answer.links.get("next", {}).get("url", "")
        if page and urlsplit(page).hostname != urlsplit(source.endpoint).hostname:
            raise Failure("SourceUnavailable", "the next page is on another host")
    return sorted(found, key=lambda entry: entry[2].encode())


def download(
    cache: Cache, hub: requests.Session, source: Source, attempt: Attempt, entry: Entry, to: Path
) -> None:
    """Write one file and hash it while it arrives."""
    known, size, name = entry
    escaped = name if cache.broken == "escaping" else quote(name)
    url = f"{source.endpoint}/{source.repository}/resolve/{source.revision}/{escaped}"
    blob = hashlib.sha1(b"blob %d\0" % size)  # noqa: S324 - git chose it
    digest = hashlib.sha256() if known.startswith("sha256:") else blob
    to.parent.mkdir(parents=True, exist_ok=True)
    with checked(hub.get(url, stream=True, timeout=30)) as answer, to.open("wb") as file:
        for piece in answer.iter_content(1 << 16):
            digest.update(piece)
            attempt.received += file.write(piece)
    right = known.endswith(f":{digest.hexdigest()}") and to.stat().st_size == size
    if not right and cache.broken != "hash":
        raise Failure("IntegrityMismatch", "a file is not what was listed")


def checked(answer: requests.Response) -> requests.Response:
    """Return a 200 response, or raise a Failure with the contract's reason."""
    if answer.status_code == 200:
        return answer
    denied = answer.status_code in {401, 403, 404}
    reason = "AccessDenied" if denied else "SourceUnavailable"
    raise Failure(reason, f"the hub answered {answer.status_code}")


def sync(path: Path) -> None:
    """Make a file or a folder durable."""
    os.fsync(descriptor := os.open(path, os.O_RDONLY))
    os.close(descriptor)
