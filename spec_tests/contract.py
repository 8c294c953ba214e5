"""The contract's names, digests and message formats.

They are deliberately written a second time: code shared with the implementation would share its
mistakes.
"""

import hashlib
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

GROUP: Final = "worker.gpustack.ai"
API: Final = f"{GROUP}/v1alpha1"
DRIVER: Final = "model.csi.gpustack.ai"
OPERATOR_NAMESPACE: Final = "gpustack-system"
SETTINGS_SECRET: Final = "gpustack-settings"
PROTECTION_DEFAULTS: Final = {
    "model-artifact-huggingface-endpoint": "https://huggingface.co",
    "model-artifact-modelscope-endpoint": "https://www.modelscope.cn",
    "model-artifact-https-proxy": "",
    "model-artifact-ca-bundle": "",
}
"""The defaults of the Settings whose last value a worker may keep when their key is removed.

The suite therefore stores the default before it removes such a key.
"""
SUITE_FINALIZER: Final = "conformance.gpustack.ai/held"
"""The only finalizer that a test may set, because the cleanup of a real cluster looks for it."""
HUB_ENDPOINT_SETTING: Final = "model-artifact-huggingface-endpoint"
PEER_AUDIENCE: Final = "gpustack-model-peer"
ACCELERATED: Final = "feature.gpustack.ai/acceleratable"

EPHEMERAL: Final = "csi.storage.k8s.io/ephemeral"
POD_NAMESPACE: Final = "csi.storage.k8s.io/pod.namespace"
POD_NAME: Final = "csi.storage.k8s.io/pod.name"
POD_UID: Final = "csi.storage.k8s.io/pod.uid"

FAILURE_REASONS: Final = (
    "InvalidRequest",
    "AccessDenied",
    "SourceUnavailable",
    "IntegrityMismatch",
    "InsufficientCapacity",
    "Canceled",
)

METADATA_BYTES: Final = 64 * 1024
"""How many bytes a plugin may store beside a tree, such as its marker and its listing."""

_SIZE: Final = r"\d+(?:\.\d+)? ?(?:[KMGTPE]i)?B"
PROGRESS: Final = re.compile(
    rf"materializing (?P<digest>sha256:[0-9a-f]{{4,64}})(?:…|\.\.\.)?:"
    rf" (?:listing.*|(?P<received>{_SIZE}) of (?P<total>{_SIZE}) received)"
)
"""The message of a mount call while its download runs."""


@dataclass(frozen=True, slots=True)
class ExpectedFile:
    """One file of a repository: its content, and whether the hub stores it as LFS."""

    path: str
    content: bytes
    lfs: bool

    @property
    def digest(self) -> str:
        """Return what the file must hash to: SHA-256 for LFS, the git blob SHA-1 for any other."""
        if self.lfs:
            return "sha256:" + hashlib.sha256(self.content).hexdigest()
        blob = b"blob %d\0" % len(self.content) + self.content
        return "gitsha1:" + hashlib.sha1(blob).hexdigest()  # noqa: S324 - git chose it


@dataclass(frozen=True, slots=True)
class ExpectedTree:
    """A set of files with its canonical manifest and digest."""

    files: tuple[ExpectedFile, ...]

    @property
    def manifest(self) -> bytes:
        """Return the canonical manifest of the files."""
        ordered = sorted(self.files, key=lambda file: file.path.encode())
        lines = [f"{file.digest} {len(file.content)} {file.path}" for file in ordered]
        return "".join(f"{line}\n" for line in ["gpustack-manifest v1", *lines]).encode()

    @property
    def digest(self) -> str:
        """Return the manifest digest, which is what a mount asks for."""
        return "sha256:" + hashlib.sha256(self.manifest).hexdigest()

    @property
    def size_bytes(self) -> int:
        """Return the sum of the files' sizes."""
        return sum(len(file.content) for file in self.files)

    def contents(self) -> Mapping[str, bytes]:
        """Return path and content, as a reader of the mounted tree must find them."""
        return {file.path: file.content for file in self.files}

    def only(self, *paths: str) -> ExpectedTree:
        """Return a tree with only these files."""
        return ExpectedTree(tuple(file for file in self.files if file.path in paths))


def almost(value: str) -> str:
    """Return a digest, a UID or a name with another last character."""
    return value[:-1] + ("1" if value.endswith("0") else "0")


def byte_bounds(figure: str) -> tuple[float, float]:
    """Return the range of bytes that a rounded size such as "1.5 MiB" may stand for."""
    number, unit = re.findall(r"[\d.]+|[A-Za-z]+", figure)
    scale = 1024 ** ("B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB").index(unit)
    step = 0.1 ** len(number.partition(".")[2])
    return (float(number) - step) * scale, (float(number) + step) * scale


def pseudo_random(size_bytes: int, seed: int) -> bytes:
    """Return incompressible bytes that depend only on the seed."""
    return hashlib.shake_128(b"%d" % seed).digest(size_bytes)


def large(mebibytes: int, seed: int) -> bytes:
    """Return many bytes quickly, no two mebibytes alike."""
    block = pseudo_random(2**20 - 8, seed)
    return b"".join(part for n in range(mebibytes) for part in (n.to_bytes(8, "big"), block))


def service_account_user(account: str) -> str:
    """Return the user name of a ServiceAccount in the operator namespace."""
    return f"system:serviceaccount:{OPERATOR_NAMESPACE}:{account}"


def one_file(path: str, content: bytes) -> ExpectedTree:
    """Return a tree of a single LFS file."""
    return ExpectedTree((ExpectedFile(path, content, lfs=True),))
