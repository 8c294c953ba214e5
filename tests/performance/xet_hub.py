"""An emulated Hugging Face hub that also serves its large files by the Xet protocol.

A Xet client asks for a token, and then for the *reconstruction* of a range of a file. That lists
*terms*, each of which is a run of chunks in a stored block, a *xorb*. Here each term is a whole
xorb of its own, and its chunks are not compressed.
"""

import json
import re
from typing import Any, Final

from emulator.clock import SystemClock
from emulator.http_server import Request
from emulator.hubs import HuggingFaceHub
from emulator.hubs.content import Bytes, Content
from emulator.hubs.replies import HubReply, Subject, content_reply, json_reply, text_reply
from emulator.hubs.repository import Repository

XORBS: Final = "xorb"
"""The endpoint, as fault rules name it, that sends the bytes of files to a Xet client."""
_CHUNK_BYTES: Final = 64 << 10
_HEADER_BYTES: Final = 8
_TOKEN_SECONDS: Final = 3600
_RECONSTRUCTION: Final = re.compile(r"/v2/reconstructions/([0-9a-f]{64})")
_XORB: Final = re.compile(r"/xorbs/([0-9a-f]{64})/(\d+)")
_RANGE: Final = re.compile(r"bytes=(\d+)-(\d*)")


class XetHub(HuggingFaceHub):
    """A hub whose files have their SHA-256 as their Xet hash, in terms of `term_bytes`."""

    def __init__(self, term_bytes: int) -> None:
        super().__init__()
        self._term_bytes = term_bytes
        self._contents: dict[str, Content] = {}

    def add_repository(self, *arguments: Any, **options: Any) -> Repository:
        repository = super().add_repository(*arguments, **options)
        head = repository.resolve(self.default_branch)
        assert head is not None
        self._contents |= {file.content.sha256: file.content for file in head.files.values()}
        return repository

    def reply_to(self, request: Request) -> tuple[HubReply, Subject]:
        if "/xet-read-token/" in request.path:
            return self._token(), Subject()
        if asked := _RECONSTRUCTION.fullmatch(request.path):
            return self._reconstruction(asked[1], request), Subject()
        if asked := _XORB.fullmatch(request.path):
            xorb = self._xorb(self._contents[asked[1]], int(asked[2]))
            return content_reply(xorb, asked[1], request), Subject(frozenset({XORBS}))
        reply, subject = super().reply_to(request)
        if "tree" in subject.endpoints and reply.status == 200:
            entries = json.loads(b"".join(reply.content.pieces(0, reply.length)))
            for entry in entries:
                if "lfs" in entry:
                    entry["xetHash"] = entry["lfs"]["oid"]
            reply.content = json_reply(entries).content
            reply.length = reply.content.size_bytes
        return reply, subject

    def _token(self) -> HubReply:
        """Return the access to the store, which one library reads from the body and one not."""
        token, expires = "emulated", int(SystemClock().now()) + _TOKEN_SECONDS
        reply = json_reply({"casUrl": self.url, "accessToken": token, "exp": expires})
        reply.set_header("X-Xet-Cas-Url", self.url)
        reply.set_header("X-Xet-Access-Token", token)
        reply.set_header("X-Xet-Token-Expiration", str(expires))
        return reply

    def _reconstruction(self, digest: str, request: Request) -> HubReply:
        size = self._contents[digest].size_bytes
        asked = _RANGE.fullmatch(request.headers.get("Range") or "bytes=0-")
        assert asked is not None
        first, last = int(asked[1]), min(int(asked[2] or size), size - 1)
        if first >= size:
            return text_reply(416, "the range begins after the file's end\n")
        terms, xorbs = [], {}
        for start in range(first - first % self._term_bytes, last + 1, self._term_bytes):
            length = min(self._term_bytes, size - start)
            chunks = {"start": 0, "end": -(-length // _CHUNK_BYTES)}
            stored = {"start": 0, "end": length + chunks["end"] * _HEADER_BYTES - 1}
            name = f"{digest[:48]}{start:016x}"
            terms.append({"hash": name, "unpacked_length": length, "range": chunks})
            url = f"{self.url}/xorbs/{digest}/{start}"
            xorbs[name] = [{"url": url, "ranges": [{"chunks": chunks, "bytes": stored}]}]
        skipped = first % self._term_bytes
        return json_reply({"offset_into_first_range": skipped, "terms": terms, "xorbs": xorbs})

    def _xorb(self, content: Content, start: int) -> Bytes:
        """Return the term that begins at `start`, each chunk after its header.

        A header has the format's version, the stored size, the compression and the original size.
        """
        term = b"".join(content.pieces(start, min(self._term_bytes, content.size_bytes - start)))
        parts = []
        for at in range(0, len(term), _CHUNK_BYTES):
            chunk = term[at : at + _CHUNK_BYTES]
            size = len(chunk).to_bytes(3, "little")
            parts += [b"\0", size, b"\0", size, chunk]
        return Bytes(b"".join(parts))
