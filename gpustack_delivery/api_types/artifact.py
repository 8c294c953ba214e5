"""ModelArtifact: a model's source, and the commit and digest that it resolved to.

The spec is immutable. The worker writes the status; the node plugin reads both to authorize a mount
and to find the files. An unknown kind of source reads as None.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Any, Final, Self

from gpustack_delivery.api_types.conditions import (
    TRUE,
    Condition,
    Conditions,
    find,
    holds,
    read_conditions,
)
from gpustack_delivery.api_types.metadata import Metadata
from gpustack_delivery.api_types.patterns import Patterns
from gpustack_delivery.api_types.resources import Json
from gpustack_delivery.api_types.sources import RemoteSource, SourceKind, UploadedSource
from gpustack_delivery.api_types.wire import Always, Time, Wire

# The Degraded reason when the source denies a public model and the refused-source Setting is Keep.
SOURCE_REFUSED: Final = "SourceRefused"
FINALIZER: Final = "worker.gpustack.ai/model-artifact-protection"
RESOLVED: Final = "Resolved"
DEGRADED: Final = "Degraded"
HUB_UNREACHABLE: Final = "HubUnreachable"  # set only with Degraded, under an expectedDigest
WITHHELD: Final = "Withheld"  # present only while the digest is an unconfirmed expectedDigest
SIGNED: Final = "Signed"  # present only after a signature was verified
_SIGNER_SEPARATOR: Final = ", "
CREDENTIAL_EXPIRING: Final = "CredentialExpiring"  # removed instead of becoming False
CREDENTIAL_MISSING: Final = "CredentialMissing"  # present only while a volume omits the Secret

# The attributes of the inline volume that mounts an artifact.
ATTRIBUTE_ARTIFACT: Final = "artifact"
ATTRIBUTE_UID: Final = "artifactUID"
ATTRIBUTE_DIGEST: Final = "manifestDigest"


class DigestSource(StrEnum):
    """Where the digest came from: the hub's listing or `spec.expectedDigest`."""

    HUB = "Hub"
    EXPECTED = "Expected"


@dataclass(frozen=True, slots=True)
class ClaimSource:
    """A folder of a claim in the same namespace; an empty path is its root."""

    claim_name: str
    path: str = ""


@dataclass(frozen=True, slots=True)
class ImageSource:
    """An image volume, pinned by digest."""

    reference: str


type ArtifactSource = RemoteSource | UploadedSource | ClaimSource | ImageSource


def read_source(wire: Mapping[str, Any]) -> ArtifactSource | None:
    """Read `spec.source`; None if it has no member this version knows."""
    for kind in SourceKind:
        member = wire.get(kind.value)
        if member is not None:
            return RemoteSource.from_wire(kind, member)
    uploaded = wire.get(UploadedSource.kind)
    if uploaded is not None:
        return UploadedSource(uploaded.get("name", ""))
    claim = wire.get("persistentVolumeClaim")
    if claim is not None:
        return ClaimSource(claim.get("claimName", ""), claim.get("path", ""))
    image = wire.get("image")
    if image is not None:
        return ImageSource(image.get("reference", ""))
    return None


@dataclass(frozen=True, slots=True)
class ArtifactSpec:
    """An artifact's spec; `expected_digest` is empty if unset."""

    source: ArtifactSource | None
    patterns: Patterns = field(default_factory=Patterns)
    expected_digest: str = ""

    @classmethod
    def from_wire(cls, wire: Mapping[str, Any]) -> Self:
        """Read a spec."""
        patterns = Patterns(
            tuple(wire.get("allowPatterns") or ()), tuple(wire.get("ignorePatterns") or ())
        )
        return cls(read_source(wire.get("source") or {}), patterns, wire.get("expectedDigest", ""))


@dataclass(frozen=True, slots=True)
class Resolved(Wire):
    """`status.resolved`: what the artifact resolved to. The digest never changes.

    A claim or an image has only a `resolved_time`. Under `DigestSource.EXPECTED` there is a digest
    but no revision, file count or size, until the source confirms the digest.
    """

    resolved_time: Always[Time] = 0.0
    manifest_digest: str = ""
    digest_source: DigestSource | None = None
    revision: str = ""
    file_count: int = 0
    size_bytes: int = 0
    last_validated_time: Time | None = None

    @property
    def is_proved(self) -> bool:
        """Whether the source has listed this digest for the artifact's own credential.

        Only such a listing gives a revision. An expected digest may have been copied from anywhere.
        """
        return bool(self.revision)

    @classmethod
    def from_wire(cls, wire: Mapping[str, Any]) -> Self:
        """Read `status.resolved`; `digestSource` defaults to Hub if there is a digest."""
        resolved = super(Resolved, cls).from_wire(wire)
        if resolved.manifest_digest and not resolved.digest_source:
            return replace(resolved, digest_source=DigestSource.HUB)
        return resolved


@dataclass(frozen=True, slots=True)
class NodeCounts(Wire):
    """Node counts by the digest's state; the percentage is None if no node is downloading.

    gpustack-operator's CRD requires all three counts.
    """

    ready: Always[int] = 0
    downloading: Always[int] = 0
    failed: Always[int] = 0
    downloading_percent: int | None = None


@dataclass(frozen=True, slots=True)
class LastAccess(Wire):
    """`status.lastAccess`: the connection and the Secret's version that last worked."""

    connection: str = ""
    secret_version: str = ""


@dataclass(frozen=True, slots=True)
class ArtifactStatus(Wire):
    """An artifact's status.

    `signers` has the labels of the signers whose signatures were verified. `accepted_role` names
    the ServiceAccount, endpoint and cloud role whose temporary keys the bucket last accepted.
    `credential_checksum` tells nodes which credential they may send to the source.
    """

    observed_generation: int = 0
    resolved: Resolved | None = None
    nodes: NodeCounts = NodeCounts()
    conditions: Conditions = ()
    signers: tuple[str, ...] = ()
    accepted_role: str = ""
    last_access: LastAccess = LastAccess()
    credential_checksum: str = ""

    @classmethod
    def from_wire(cls, wire: Mapping[str, Any]) -> Self:
        """Read a status, including the signers of one that an older release wrote."""
        status = super(ArtifactStatus, cls).from_wire(wire)
        if status.resolved and not wire["resolved"]:
            status = replace(status, resolved=None)
        if not status.signers and holds(status.conditions, SIGNED):
            status = replace(status, signers=read_signers(wire))
        return status

    def to_wire(self, stored: Mapping[str, Any] | None = None) -> Json:
        """Write a status over the stored one; the unknown keys of `resolved` are kept too."""
        wire = super(ArtifactStatus, self).to_wire(stored)
        if stored and self.resolved:
            wire["resolved"] = self.resolved.to_wire(stored.get("resolved"))
        return wire

    @property
    def digest(self) -> str | None:
        """The resolved manifest digest, or None. A claim or an image is resolved without one."""
        if not self.resolved:
            return None
        return self.resolved.manifest_digest or None

    @property
    def last_validated_time(self) -> float | None:
        """When the source last confirmed access, or None if it never has."""
        if not self.resolved:
            return None
        return self.resolved.last_validated_time

    @property
    def is_fallback(self) -> bool:
        """Whether the digest comes from `spec.expectedDigest`, and no hub has confirmed it."""
        return self.resolved is not None and self.resolved.digest_source is DigestSource.EXPECTED

    @property
    def is_resolved(self) -> bool:
        """Whether the artifact is mountable: Resolved=True and `status.resolved` is set."""
        return self.resolved is not None and holds(self.conditions, RESOLVED)


def signed_condition(signers: Sequence[str]) -> Condition:
    """Return the Signed condition, whose message lists the signers as `read_signers` expects."""
    return Condition(SIGNED, TRUE, "Verified", _SIGNER_SEPARATOR.join(signers))


def signer_label(name: str, fingerprint: str) -> str:
    """Return a signer's entry for `status.signers`: `NAME (FINGERPRINT)`."""
    return f"{name} ({fingerprint})"


def signer_name(label: str) -> str:
    """Return the name from a signer's label, `NAME (FINGERPRINT)`."""
    return label.partition(" ")[0]


def read_signers(status: Mapping[str, Any]) -> tuple[str, ...]:
    """Read `status.signers`, or else the Signed condition, where older releases stored them."""
    signers = status.get("signers")
    if signers:
        return tuple(map(str, signers))
    signed = find(read_conditions(status), SIGNED)
    if signed is None or signed.status != TRUE:
        return ()
    return tuple(signed.message.split(_SIGNER_SEPARATOR))


@dataclass(frozen=True, slots=True)
class ModelArtifact:
    """A ModelArtifact as the API server holds it."""

    metadata: Metadata
    spec: ArtifactSpec
    status: ArtifactStatus = field(default_factory=ArtifactStatus)

    @classmethod
    def from_wire(cls, body: Mapping[str, Any]) -> Self:
        """Parse the Kubernetes object from its JSON."""
        return cls(
            Metadata.from_wire(body),
            ArtifactSpec.from_wire(body.get("spec") or {}),
            ArtifactStatus.from_wire(body.get("status") or {}),
        )

    @property
    def secret_name(self) -> str | None:
        """Return the name of the Secret with the source's credential, or None."""
        source = self.spec.source
        if isinstance(source, RemoteSource):
            return source.secret_name or None
        return None
