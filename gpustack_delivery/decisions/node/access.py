"""Decides which artifacts may use a tree. Knowing a digest is not enough.

An artifact's digest is *proved* if it was computed from the source's listing, fetched with the
artifact's own credential. The artifact's status then has a commit. An artifact that has the digest
only as its `expectedDigest` may have copied it from anywhere. Such an artifact gets a tree only if
its namespace is among the tree's *allowed namespaces*: all for a tree that was downloaded without a
Secret, and otherwise the namespaces that had proved the digest.
"""

from collections.abc import Iterable
from typing import Final

from gpustack_delivery.api_types.allowed_namespaces import (
    EVERYONE,
    UNRECORDED,
    AllowedNamespaces,
    Scope,
)
from gpustack_delivery.api_types.artifact import ModelArtifact
from gpustack_delivery.api_types.sources import RemoteSource
from gpustack_delivery.decisions.authorization import MountGrant

# `is_access_refusal` looks for this part, which the latest release's plugins send too.
REFUSAL_REMEDY: Final = (
    "let the artifact resolve at its hub, with a secretRef if the model is private, or ask an "
    "administrator to import the model on this node"
)
REFUSAL: Final = (
    "the hub has not confirmed this artifact's expectedDigest, and no copy is known to be public, "
    f"imported, or downloaded for the same namespace: {REFUSAL_REMEDY}"
)


def may_have(
    grant: MountGrant,
    allowed: AllowedNamespaces,
    artifacts: Iterable[ModelArtifact],
    *,
    trusts_digests: bool,
) -> bool:
    """Return whether an authorized artifact may use a tree, on this node or from a peer.

    An artifact with an unproved digest is also admitted if another resolved artifact proves the
    digest, either in the same namespace or without a Secret.

    Rule: NS-AUT-10.

    Args:
        grant: the artifact that asks for the tree.
        allowed: the namespaces that are recorded with the tree.
        artifacts: the artifacts of all namespaces; not read if the grant or `allowed` decides.
        trusts_digests: the Setting that lets a digest alone suffice.
    """
    if grant.resolved.is_proved or trusts_digests or _includes(allowed, grant.namespace):
        return True
    named_privately = False
    for artifact in artifacts:
        source = artifact.spec.source
        if not (_proves(artifact, grant.digest) and isinstance(source, RemoteSource)):
            continue
        entitled = _proved_for(source, artifact.metadata.namespace)
        if artifact.status.is_resolved and _includes(entitled, grant.namespace):
            return True
        # An artifact with a Secret suggests a private model, even if it is no longer resolved.
        if source.secret_name:
            named_privately = True
    # The contract's listing names no namespaces, so some peers' trees have none on record. Such a
    # tree is allowed unless an artifact suggests that it is private.
    return allowed == UNRECORDED and not named_privately


def allowed_namespaces_of(
    grants: Iterable[MountGrant], of_peers: Iterable[AllowedNamespaces]
) -> AllowedNamespaces:
    """Return who may mount a new tree. Only a grant whose digest the source confirmed adds to that.

    Args:
        grants: the artifacts that asked for the download.
        of_peers: the allowed namespaces that came with the peers' listings of the tree.
    """
    allowed = UNRECORDED
    for of_peer in of_peers:
        allowed |= of_peer
    for grant in grants:
        if grant.resolved.is_proved:
            allowed |= _proved_for(grant.source, grant.namespace)
    return allowed


def is_access_refusal(message: str) -> bool:
    """Return whether the message of a Pod's Event contains `REFUSAL`; no field says so."""
    return REFUSAL_REMEDY in message


def _proves(artifact: ModelArtifact, digest: str) -> bool:
    resolved = artifact.status.resolved
    return resolved is not None and resolved.is_proved and resolved.manifest_digest == digest


def _proved_for(source: RemoteSource, namespace: str) -> AllowedNamespaces:
    if source.secret_name:
        return AllowedNamespaces(Scope.NAMESPACES, frozenset({namespace}))
    return EVERYONE


def _includes(allowed: AllowedNamespaces, namespace: str) -> bool:
    return allowed.scope is Scope.EVERYONE or namespace in allowed.namespaces
