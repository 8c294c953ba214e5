"""Proves that a model hub sends a model's weights to a credential.

A listing proves nothing, and neither does a hub's word that a repository is public: a mirror may
list to everybody, and serve `config.json` too, but refuse the weights by their type, folder or
size. Asking for every file would use up the hub's rate limit, so the largest file of each type and
folder stands for the others. For most models that is one request.
"""

import posixpath
import re
from collections.abc import Callable, Iterable
from typing import Final

from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.errors import ResolutionReason, SourceError
from gpustack_delivery.net.http import Http, HttpResponse
from gpustack_delivery.net.signing import Credential
from gpustack_delivery.net.transport import is_compressed
from gpustack_delivery.sources.api import check_access, no_proof
from gpustack_delivery.sources.timeouts import for_each

MOST_FILES: Final = 8
# A gated repository may show these files to everybody.
_MODEL_CARD: Final = re.compile(
    r"(?:.*/)?(?:readme|licen[cs]e|notice)[^/]*|.*\.(?:md|html?|pdf|png|jpe?g|gif|svg|webp|mp4)",
    re.IGNORECASE,
)
_WEIGHTS: Final = re.compile(
    r".*\.(?:bin|ckpt|engine|gguf|h5|msgpack|nemo|npz|onnx|ot|pb|plan|pth?|safetensors|tflite)",
    re.IGNORECASE,
)
_LARGE_BYTES: Final = 64 << 20  # more than any tokenizer, so weights of a format not named above
# Unlike 202 or 5xx, these do not ask for patience. The exceptions are about a proxy or the timing.
_FINAL_STATUSES: Final = frozenset({200, *range(300, 500)}) - {304, 407, 408, 421, 423, 425, 429}


def proving_files(files: Iterable[ManifestEntry]) -> list[ManifestEntry]:
    """Return the files that stand for a model's weights, the largest first.

    The largest file outside the model card is always among them, whatever its name.
    """
    ordered = sorted(files, key=lambda one: (_is_card(one), -one.size_bytes, one.path))
    kinds: dict[tuple[str, str], ManifestEntry] = {}
    for entry in ordered:
        large = entry.size_bytes >= _LARGE_BYTES and not _is_card(entry)
        if not kinds or large or _WEIGHTS.fullmatch(entry.path):
            kind = posixpath.dirname(entry.path), posixpath.splitext(entry.path)[1]
            kinds.setdefault(kind, entry)
    return list(kinds.values())[:MOST_FILES]


def prove_weights(
    http: Http,
    files: Iterable[ManifestEntry],
    url_of: Callable[[ManifestEntry], str],
    token: Credential,
    refusal: Callable[[HttpResponse], SourceError],
    *,
    head_first: bool,
) -> None:
    """Check that a hub sends the weights among `files`, or redirects to their download URLs.

    Args:
        refusal: turns an error response into an error.
        head_first: ask for the largest file with a HEAD, as `check_access` describes.

    Raises:
        SourceError: the hub refuses one of them, or its answer proves nothing.
    """
    chosen = proving_files(files)
    if not chosen:
        raise SourceError(ResolutionReason.EMPTY_MANIFEST, "the commit holds no selected file")

    def check(entry: ManifestEntry) -> None:
        by_head = head_first and entry is chosen[0]
        response = check_access(http, url_of(entry), token, entry, refusal, head_first=by_head)
        if response.status == 200 and _has_another_size(response, entry.size_bytes):
            raise no_proof(response, "something other than the file")

    # One at a time, so that none is sent after a refusal, or past the end of a rate limit.
    try:
        for entry in chosen:
            for_each(check, [entry])
    except SourceError as error:
        error.withheld = error.status in _FINAL_STATUSES and not error.pause_seconds
        raise


def _is_card(entry: ManifestEntry) -> bool:
    return bool(_MODEL_CARD.fullmatch(entry.path))


def _has_another_size(response: HttpResponse, size_bytes: int) -> bool:
    """Return whether the answer to a request for one byte is an error text or a Git LFS pointer."""
    headers = response.headers
    if not size_bytes or is_compressed(headers):
        return False
    if total := headers.get("Content-Range", "").partition("/")[2].strip():
        return total not in {"*", str(size_bytes)}
    return headers.get("Content-Length", "1") not in {"1", str(size_bytes)}
