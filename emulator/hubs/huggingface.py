"""A Hugging Face hub on loopback, with the endpoints that downloads need.

- `GET /api/whoami-v2`: the token's user, or 401
- `GET /api/models/{repo}[/revision/{rev}]`: the commit that the revision names now, and its files;
  with `blobs=true` their sizes and digests, too
- `GET /api/models/{repo}/tree/{rev}[/{dir}]`: files and folders in pages, the next one in `Link`
- `HEAD, GET /{repo}/resolve/{rev}/{path}`: a git blob's bytes, or a redirect for an LFS file
- `HEAD, GET /api/resolve-cache/models/{owner}/{name}/{commit}/{path}`: a git blob's bytes

A revision is one escaped segment. Errors have the real hub's status, X-Error-Code and
X-Error-Message. A private repository looks missing, and without a token a missing one is 401.
The redirect of a GET with a Range is signed for that range alone.
"""

import base64
import binascii
import gzip
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any
from urllib.parse import parse_qsl, quote, urlencode

from emulator.http_server import Request
from emulator.hubs.content import Bytes
from emulator.hubs.hub import Hub
from emulator.hubs.huggingface_routes import HubPath, Problem, parse, split
from emulator.hubs.replies import HubReply, Subject, content_reply, json_reply, redirect_reply
from emulator.hubs.repository import Commit, CommittedFile, Repository

_MASKED = "*" * 64
_EXPANDED_PAGE_ENTRIES = 50


@dataclass(frozen=True, slots=True)
class HuggingFaceQuirks:
    """Optional quirks of the real hub. They change the paths and byte counts in the request log.

    Args:
        resolve_cache: a git blob is behind a relative redirect to /api/resolve-cache/.
        compresses: a client that accepts gzip gets the whole git blob gzipped, despite a Range.
    """

    resolve_cache: bool = False
    compresses: bool = False


@dataclass(frozen=True, slots=True)
class _Caller:
    """A user, an anonymous client, or a client with an unknown token."""

    user: str = ""
    unknown_token: bool = False

    def reads(self, repository: Repository) -> bool:
        return bool(self.user) and self.user in repository.readers


class HuggingFaceHub(Hub):
    """A fake Hugging Face hub; clients take `url` as their endpoint."""

    page_entries = 1000  # per page of a tree
    signs_ranges = True  # a URL that was signed for a request with a Range serves only that range

    def __init__(self, *, quirks: HuggingFaceQuirks | None = None, **options: Any) -> None:
        """`options` are those of `Hub`."""
        super().__init__(**options)
        self._quirks = quirks or HuggingFaceQuirks()

    def reply_to(self, request: Request) -> tuple[HubReply, Subject]:
        try:
            if request.method not in {"GET", "HEAD"}:
                raise Problem(405, "", "Only downloads are emulated")
            caller = self._caller(request)
            segments = split(request.path)
            if segments == ["api", "whoami-v2"]:
                return _whoami(caller), Subject(frozenset({"whoami"}))
            route = parse(segments)
        except Problem as problem:
            return problem.reply(), Subject()
        try:
            if route.verb == "info":
                return self._info(route, caller, request), Subject(frozenset({"info"}))
            if route.verb == "tree":
                reply = self._tree(route, caller, request)
                return reply, Subject(frozenset({"tree"}), route.path)
            return self._resolve(route, caller, request)
        except Problem as problem:
            return problem.reply(), Subject(frozenset({route.verb}), route.path)

    def _caller(self, request: Request) -> _Caller:
        authorization = request.headers.get("Authorization")
        if authorization is None:
            return _Caller()
        scheme, _, token = authorization.partition(" ")
        if scheme.lower() == "bearer":
            user = self.find_user(token.strip())
            if user is not None:
                return _Caller(user)
        return _Caller(unknown_token=True)

    def _repository(self, route: HubPath, caller: _Caller) -> Repository:
        repository = self.find_repository(route.repository)
        if repository is not None and repository.private and not caller.reads(repository):
            repository = None
        if repository is not None and repository.gated and route.verb == "resolve":
            return self._gate(repository, caller)
        if caller.unknown_token:
            raise Problem(401, "", "Invalid credentials in Authorization header")
        if repository is None and not caller.user:
            raise Problem(401, "", "Invalid username or password.")
        if repository is None:
            raise Problem(404, "RepoNotFound", "Repository not found")
        return repository

    def _gate(self, repository: Repository, caller: _Caller) -> Repository:
        if caller.reads(repository):
            return repository
        text = f"Access to model {repository.name} is restricted"
        if not caller.user:
            text += ". You must have access to it and be authenticated to access it. Please log in."
            raise Problem(401, "GatedRepo", text)
        text += " and you are not in the authorized list."
        text += f" Visit https://huggingface.co/{repository.name} to ask for access."
        raise Problem(403, "GatedRepo", text)

    def _commit(self, repository: Repository, route: HubPath) -> Commit:
        commit = repository.resolve(route.revision)
        if commit is None:
            raise Problem(404, "RevisionNotFound", f"Invalid rev id: {route.revision}")
        return commit

    def _info(self, route: HubPath, caller: _Caller, request: Request) -> HubReply:
        repository = self._repository(route, caller)
        commit = self._commit(repository, route)
        detailed = dict(parse_qsl(request.query)).get("blobs", "").lower() in {"true", "1"}
        masked = repository.gated and not caller.reads(repository)
        when = _date(commit)
        gated = "auto" if repository.gated else False
        siblings = []
        for path in sorted(commit.files):
            sibling = {"rfilename": path}
            if detailed:
                sibling |= _blob(commit, path, masked=masked)
            siblings.append(sibling)
        return json_reply(
            {
                "_id": commit.id[:24],
                "id": repository.name,
                "modelId": repository.name,
                "author": repository.name.rpartition("/")[0],
                "sha": commit.id,
                "lastModified": when,
                "createdAt": when,
                "private": repository.private,
                "gated": gated,
                "disabled": False,
                "downloads": 0,
                "likes": 0,
                "tags": [],
                "siblings": siblings,
                "usedStorage": sum(file.size_bytes for file in commit.files.values()),
            }
        )

    def _tree(self, route: HubPath, caller: _Caller, request: Request) -> HubReply:
        repository = self._repository(route, caller)
        commit = self._commit(repository, route)
        if route.path not in commit.directories:
            raise Problem(
                404,
                "EntryNotFound",
                f"{route.path} does not exist on {route.revision!r}",
                commit=commit.id,
            )
        query = dict(parse_qsl(request.query))
        recursive = _is_true(query, "recursive")
        expand = _is_true(query, "expand")
        paths = commit.below(route.path, recursive=recursive)
        size = _EXPANDED_PAGE_ENTRIES if expand else self.page_entries
        start = _position(query.get("cursor", ""))
        masked = repository.gated and not caller.reads(repository)
        page = [
            _entry(commit, path, masked=masked, expand=expand)
            for path in paths[start : start + size]
        ]
        reply = json_reply(page)
        reply.headers.append(("X-Repo-Commit", commit.id))
        if start + size < len(paths):
            cursor = base64.urlsafe_b64encode(str(start + size).encode()).decode()
            origin = f"{self.url.partition('://')[0]}://{request.headers.get('Host', '')}"
            following = urlencode(query | {"cursor": cursor})
            url = f"{origin}{self.endpoint_path}{request.path}?{following}"
            reply.headers.append(("Link", f'<{url}>; rel="next"'))
        return reply

    def _resolve(
        self, route: HubPath, caller: _Caller, request: Request
    ) -> tuple[HubReply, Subject]:
        repository = self._repository(route, caller)
        commit = self._commit(repository, route)
        file = commit.files.get(route.path)
        if file is None:
            raise Problem(404, "EntryNotFound", "Entry not found", commit=commit.id)
        endpoints = {"resolve"}
        if file.lfs:
            only_range = ""
            if self.signs_ranges and request.method == "GET":
                only_range = request.headers.get("Range") or ""
            reply = redirect_reply(302, self.signed_url(file, only_range))
            reply.headers.append(("X-Linked-Size", str(file.size_bytes)))
            reply.headers.append(("X-Linked-Etag", f'"{file.etag}"'))
        elif self._quirks.resolve_cache and not route.cached and "/" in repository.name:
            target = f"/api/resolve-cache/models/{repository.name}/{commit.id}/{file.path}"
            location = f"{self.endpoint_path}{quote(target)}?etag=%22{file.etag}%22"
            reply = redirect_reply(307, location)
            reply.headers.append(("X-Linked-Etag", f'"{file.etag}"'))
        else:
            reply = self._blob_reply(file, request)
            name = quote(file.path.rpartition("/")[2], safe="")
            reply.headers.append(("Content-Disposition", f"inline; filename*=UTF-8''{name}"))
            endpoints.add("bytes")
        reply.headers.append(("X-Repo-Commit", commit.id))
        return reply, Subject(frozenset(endpoints), route.path)

    def _blob_reply(self, file: CommittedFile, request: Request) -> HubReply:
        reply = content_reply(file.content, file.etag, request)
        if self._quirks.compresses and "gzip" in (request.headers.get("Accept-Encoding") or ""):
            data = gzip.compress(b"".join(file.content.pieces(0, file.size_bytes)), mtime=0)
            headers = [("ETag", f'W/"{file.etag}"'), ("Content-Encoding", "gzip")]
            return HubReply(200, headers, Bytes(data), 0, len(data))
        return reply


def _is_true(query: dict[str, str], name: str) -> bool:
    return query.get(name, "").lower() in {"true", "1"}


def _whoami(caller: _Caller) -> HubReply:
    if not caller.user:
        return Problem(401, "", "Invalid username or password.").reply()
    return json_reply(
        {
            "type": "user",
            "id": caller.user,
            "name": caller.user,
            "fullname": caller.user,
            "isPro": False,
            "orgs": [],
            "auth": {
                "type": "access_token",
                "accessToken": {"displayName": "emulator", "role": "read"},
            },
        }
    )


def _position(cursor: str) -> int:
    try:
        return int(base64.urlsafe_b64decode(cursor or b"MA=="))
    except ValueError, binascii.Error:
        raise Problem(400, "", "Invalid cursor") from None


def _entry(commit: Commit, path: str, *, masked: bool, expand: bool) -> dict[str, Any]:
    entry: dict[str, Any]
    if path in commit.files:
        file = commit.files[path]
        entry = {"type": "file", "oid": file.oid, "size": file.size_bytes, "path": path}
        if file.lfs:
            oid = _MASKED if masked else file.content.sha256
            entry["lfs"] = {"oid": oid, "size": file.size_bytes, "pointerSize": len(file.pointer)}
    else:
        entry = {"type": "directory", "oid": commit.directories[path], "size": 0, "path": path}
    if expand:
        entry["lastCommit"] = {"id": commit.id, "title": commit.title, "date": _date(commit)}
    return entry


def _blob(commit: Commit, path: str, *, masked: bool) -> dict[str, Any]:
    """Return the extra fields that a file's entry has with `blobs=true`."""
    entry = _entry(commit, path, masked=masked, expand=False)
    blob = {"blobId": entry["oid"], "size": entry["size"]}
    if "lfs" in entry:
        blob["lfs"] = {"sha256": entry["lfs"].pop("oid"), **entry["lfs"]}
    return blob


def _date(commit: Commit) -> str:
    return datetime.fromtimestamp(commit.seconds, UTC).strftime("%Y-%m-%dT%H:%M:%S.000Z")
