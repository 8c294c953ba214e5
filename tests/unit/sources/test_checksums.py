"""Tests the checksum formats of common tools, and malformed checksum files."""

import base64
import json

import pytest

from gpustack_delivery.errors import ResolutionReason, SourceError
from gpustack_delivery.sources.checksums import read_checksums, stored_path, write_checksums

HEX = "ab" * 32


def signature(method: str = "files", algorithm: str = "sha256") -> bytes:
    resources = [{"name": "sub/a b", "algorithm": algorithm, "digest": HEX}]
    statement = {"predicate": {"serialization": {"method": method}, "resources": resources}}
    payload = base64.b64encode(json.dumps(statement).encode()).decode()
    return json.dumps({"dsseEnvelope": {"payload": payload}}).encode()


@pytest.mark.parametrize(
    "content",
    [
        f"{HEX}  sub/a b\n".encode(),
        f"# made today\n\n{HEX} *./sub/a b\n{'0' * 64}  SHA256SUMS".encode(),
        f"{HEX} sub/a b\n".encode(),
        f"{HEX}  sub\\a b \r\n{'0' * 64}  SHA256SUMS \r\n".encode(),
        f"{HEX}  sub/a b\r{'0' * 64}  SHA256SUMS\r".encode(),
        f"SHA256 (sub/a b) = {HEX} \n".encode(),
        f"{HEX}  sub/a b\0{'0' * 64}  SHA256SUMS\0".encode(),
        f"SHA256 (sub/a b) = {HEX}\n".encode(),
        f"SHA2-256(sub/a b)= {HEX}\n".encode(),
        f"\\{HEX} *sub\\\\a b\n".encode(),
        f"{HEX.upper()}  .\\sub\\a b\r\n".encode(),
        f"{HEX}  sub/a b\r\n".encode("utf-8-sig"),
        f"SHA256 hash of sub\\a b:\r\n{HEX}\r\nCertUtil: -hashfile command completed.\r\n".encode(),
    ],
)
def test_the_formats_of_common_checksum_tools_are_read(content: bytes) -> None:
    ((path, digest),) = read_checksums("SHA256SUMS", content).items()
    assert stored_path(path, {"sub/a b"}) == "sub/a b"
    assert digest == HEX


def test_paths_with_backslashes_or_decomposed_accents_are_matched() -> None:
    digests = {"a\\b": HEX, " *c": HEX, "u\u0308": HEX}
    assert read_checksums("SHA256SUMS", write_checksums(digests).encode()) == digests
    assert stored_path("a ", {"a", "a "}) == "a "
    assert stored_path("u\u0308", {"\xfc"}) == "\xfc"
    assert read_checksums("model.sig", signature()) == {"sub/a b": HEX}


@pytest.mark.parametrize(
    ("name", "content", "why"),
    [
        ("SHA256SUMS", b"", "names no file"),
        ("SHA256SUMS", f"{HEX}  a\n{HEX[:40]}".encode(), "line 2: it may be half written"),
        ("SHA256SUMS", f"{HEX[:32]}  a\n".encode(), "line 1: that hash is MD5"),
        ("SHA256SUMS", f"{HEX * 2}  a\n".encode(), "line 1: that hash is SHA-512"),
        ("SHA256SUMS", b"\x1f\x8b\x08", "is packed with gzip"),
        ("SHA256SUMS", b"-----BEGIN PGP SIGNED MESSAGE-----\n", "line 1: .* PGP"),
        ("SHA256SUMS", b"\r\nAlgorithm   Hash   Path\r\n", "line 2: .* Get-FileHash"),
        ("SHA256SUMS", f"{HEX}  a\n".encode("utf-16"), "SHA256SUMS is not UTF-8"),
        ("SHA256SUMS", f"{HEX}  a\n{'0' * 64}  ./a\n".encode(), "two digests"),
        *(
            ("SHA256SUMS", f"{HEX}  {path}\n".encode(), "no path below its own folder")
            for path in ("../a", "a/../../b", "/etc/a", "C:\\a", "..\\a")
        ),
        ("model.sig", signature()[:-9], "half written"),
        ("model.sig", signature(method="shards"), "SHA-256 of whole files"),
        ("model.sig", signature(algorithm="blake2b"), "SHA-256 of whole files"),
    ],
)
def test_the_error_for_an_invalid_checksum_file_names_the_remedy(
    name: str, content: bytes, why: str
) -> None:
    with pytest.raises(SourceError, match=f"{why}.*gpustack-delivery checksums") as caught:
        read_checksums(name, content)
    assert caught.value.reason is ResolutionReason.INVALID_MANIFEST
