"""Parses the paths of the Hugging Face hub and formats its errors."""

import re
from dataclasses import dataclass
from urllib.parse import unquote

from emulator.hubs.replies import HubReply, json_reply

API = ["api", "models"]


class Problem(Exception):
    """An error response of the hub."""

    def __init__(self, status: int, code: str, message: str, *, commit: str = "") -> None:
        super().__init__(message)
        self.status = status
        self.code = code
        self.commit = commit

    def reply(self) -> HubReply:
        """Return the error response: JSON, and headers that clients read."""
        message = str(self)
        reply = json_reply({"error": message}, self.status)
        if self.code:
            reply.headers.append(("X-Error-Code", self.code))
        printable = re.sub(r"[^ -~]", "?", message)
        reply.headers.append(("X-Error-Message", printable))
        if self.commit:
            reply.headers.append(("X-Repo-Commit", self.commit))
        return reply


@dataclass(frozen=True, slots=True)
class HubPath:
    """A parsed path. The verb is `info`, `tree` or `resolve`, and `cached` marks resolve-cache."""

    repository: str
    verb: str
    revision: str = "main"
    path: str = ""
    cached: bool = False


def split(path: str) -> list[str]:
    """Return a path's percent-decoded segments. Raises Problem if they are not UTF-8."""
    try:
        return [unquote(segment, errors="strict") for segment in path.split("/")[1:]]
    except UnicodeDecodeError:
        raise Problem(400, "", "The path is not UTF-8") from None


def parse(segments: list[str]) -> HubPath:
    """Parse a URL path into repository, endpoint, revision and file. Raises Problem 404."""
    if segments[:3] == ["api", "resolve-cache", "models"] and len(segments) > 6:
        name = "/".join(segments[3:5])
        commit = segments[5]
        path = "/".join(segments[6:])
        return HubPath(name, "resolve", commit, path, cached=True)
    in_api = segments[:2] == API
    if in_api:
        segments = segments[2:]
        verbs = {"revision", "tree"}
    else:
        verbs = {"resolve"}
    for size in (2, 1):  # owner and name, or only a name
        name = "/".join(segments[:size])
        rest = segments[size:]
        if rest and rest[0] in verbs:
            revision, path = _revision(rest[1:])
            verb = "info" if rest[0] == "revision" else rest[0]
            return HubPath(name, verb, revision, path)
    if in_api and len(segments) in {1, 2}:
        return HubPath("/".join(segments), "info")
    raise Problem(404, "", "Sorry, we can't find the page you are looking for.")


def _revision(segments: list[str]) -> tuple[str, str]:
    size = 3 if segments[:1] == ["refs"] else 1  # only a full ref, like refs/pr/1, has slashes
    return "/".join(segments[:size]), "/".join(segments[size:])
