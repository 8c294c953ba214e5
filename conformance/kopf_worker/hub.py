"""Hugging Face: a revision's commit, a commit's manifest, and whether it can still be read."""

from __future__ import annotations

import hashlib
import re
from fnmatch import fnmatchcase
from typing import Any
from urllib.parse import quote, urljoin, urlsplit

import requests

from .api import Json


class HubError(Exception):
    """Its one argument is the reason for the conditions."""


class Hub:
    """One repository, read with one token."""

    def __init__(self, endpoint: str, repository: str, token: str) -> None:
        self._endpoint, self._repository = endpoint, repository
        self._api = f"{endpoint}/api/models/{repository}"
        self._headers = {"Authorization": f"Bearer {token}"} if token else {}

    def resolve(self, revision: str, spec: Json) -> Json:
        """Return status.resolved, without its times."""
        commit = self._json(f"{self._api}/revision/{quote(revision, safe='')}")[0]["sha"]
        files = sorted(self._files(commit), key=lambda file: file[0].encode())
        files = [file for file in files if _kept(file[0], spec)]
        if not files:
            raise HubError("EmptyManifest")
        lines = "".join(f"{digest} {size} {path}\n" for path, size, digest in files)
        digest = hashlib.sha256(f"gpustack-manifest v1\n{lines}".encode()).hexdigest()
        return {
            "revision": commit,
            "manifestDigest": f"sha256:{digest}",
            "digestSource": "Hub",
            "fileCount": len(files),
            "sizeBytes": sum(size for _, size, _ in files),
        }

    def probe(self, commit: str) -> None:
        path = quote(min(self._files(commit))[0])
        self._ask("HEAD", f"{self._endpoint}/{self._repository}/resolve/{commit}/{path}")

    def _files(self, commit: str) -> list[tuple[str, int, str]]:
        files, url = [], f"{self._api}/tree/{commit}?recursive=true"
        while url:
            if urlsplit(url).netloc != urlsplit(self._endpoint).netloc:
                raise HubError("SourceUnavailable")
            page, url = self._json(url)
            files += [_file(entry) for entry in page if entry["type"] != "directory"]
        if len({path for path, _, _ in files}) < len(files):
            raise HubError("InvalidManifest")
        return files

    def _json(self, url: str) -> tuple[Any, str]:
        """Return a page, and the address of the next."""
        answer = self._ask("GET", url)
        following = answer.links.get("next")
        try:
            return answer.json(), urljoin(url, following["url"]) if following else ""
        except ValueError:
            raise HubError("SourceUnavailable") from None

    def _ask(self, method: str, url: str) -> requests.Response:
        try:
            answer = requests.request(
                method, url, headers=self._headers, timeout=30, allow_redirects=False
            )
        except requests.RequestException:
            raise HubError("SourceUnavailable") from None
        code = answer.headers.get("X-Error-Code")
        if answer.status_code == 404 and code == "RevisionNotFound":
            raise HubError("RevisionNotFound")
        if answer.status_code in {401, 403, 404} or code == "GatedRepo":
            raise HubError("AccessDenied")
        if not answer.ok:
            raise HubError("SourceUnavailable")
        return answer


def _file(entry: Json) -> tuple[str, int, str]:
    """Return path, size and digest of a listed file."""
    path, size, lfs = entry["path"], entry["size"], entry.get("lfs")
    digest = f"sha256:{lfs['oid']}" if lfs else f"gitsha1:{entry['oid']}"
    if "*" in digest:
        raise HubError("AccessDenied")
    if (
        entry["type"] != "file"
        or (lfs and lfs["size"] != size)
        or not re.fullmatch(r"sha256:[0-9a-f]{64}|gitsha1:[0-9a-f]{40}", digest)
        or re.search(r"[\x00-\x1f\x7f-\x9f\ud800-\udfff]", path)
        or {"", ".", ".."} & set(path.split("/"))
    ):
        raise HubError("InvalidManifest")
    return path, size, digest


def _kept(path: str, spec: Json) -> bool:
    def among(patterns: list[str]) -> bool:
        return any(fnmatchcase(path, each + "*" * each.endswith("/")) for each in patterns)

    return among(spec.get("allowPatterns") or ["*"]) and not among(spec.get("ignorePatterns", []))
