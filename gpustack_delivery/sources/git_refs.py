"""Resolves a branch or tag by git's smart HTTP protocol, to cross-check ModelScope's API.

The ref advertisement consists of pkt-lines: four hex digits of length, then `<commit> <ref>`, the
first with capabilities after a NUL. An annotated tag has a second, peeled line (`<ref>^{}`) with
its commit. `HEAD` is ignored, so an unknown revision never resolves to the default branch.
"""

import re
from base64 import b64encode
from collections.abc import Iterator, Mapping
from typing import Final

from gpustack_delivery.errors import SourceError
from gpustack_delivery.net.http import Http
from gpustack_delivery.redaction import Token
from gpustack_delivery.sources.api import call, unavailable, unexpected_response

_MEDIA_TYPE: Final = "application/x-git-upload-pack-advertisement"
_LINE: Final = re.compile(rb"([0-9a-f]{40}) (\S[^\n]*)\n?")
_UNREADABLE: Final = "git's list of refs cannot be read"


def advertised_commit(http: Http, repository: str, revision: str, token: Token | None) -> str:
    """Return the commit of a tag or else a branch; for an annotated tag, its peeled entry.

    Rule: AR-MS-01.

    Raises:
        SourceError: always `SourceUnavailable`, even for a denial, because the hub's API has just
            resolved this revision.
    """
    headers = {"User-Agent": "git/2.39", "Accept": _MEDIA_TYPE}
    if token:
        # git uses basic authentication; on redirects `Http` drops it like a bearer token.
        credentials = b64encode(f"oauth2:{token.reveal()}".encode()).decode()
        headers["Authorization"] = f"Basic {credentials}"
    url = f"{repository}/info/refs?service=git-upload-pack"
    try:
        response = call(http, "GET", url, None, headers=headers)
    except SourceError as error:
        failure = unavailable(
            f"git: {error}", answered=error.answered, pause_seconds=error.pause_seconds
        )
        raise failure.because(error.cause).at(error.host, error.route) from error
    if response.status != 200:
        message = f"git: HTTP {response.status}"
        if response.status in {404, 405, 501}:
            message += ", no list of refs: a mirror without it needs a full commit as revision"
        raise unexpected_response(response, message)
    if not response.headers.get("Content-Type", "").startswith(_MEDIA_TYPE):
        raise unavailable(_UNREADABLE)
    refs = _refs(response.body)
    for name in (f"refs/tags/{revision}^{{}}", f"refs/tags/{revision}", f"refs/heads/{revision}"):
        if name in refs:
            return refs[name]
    raise unavailable("git knows no such branch or tag, although the hub answers for it")


def _refs(body: bytes) -> Mapping[str, str]:
    refs = {}
    for packet in _packets(body):
        if packet.startswith(b"# service="):
            continue
        found = _LINE.fullmatch(packet.partition(b"\0")[0])
        if found is None:
            raise unavailable(_UNREADABLE)
        refs[found[2].decode("utf-8", "replace")] = found[1].decode()
    if not refs:
        raise unavailable("git advertises no refs")
    return refs


def _packets(body: bytes) -> Iterator[bytes]:
    at = 0
    while at < len(body):
        head = body[at : at + 4]
        if re.fullmatch(rb"[0-9a-fA-F]{4}", head) is None:
            raise unavailable(_UNREADABLE)
        length = int(head, 16)
        if length == 0:
            at += 4
            continue
        if length < 4 or at + length > len(body):
            raise unavailable(_UNREADABLE)
        yield body[at + 4 : at + length]
        at += length
