"""Decides whether a node may send a source the Secret of a mount call.

kubelet passes the data of whichever Secret the volume's `nodePublishSecretRef` names, without its
name, type or annotations, and plugins may not read Secrets. Only the worker can therefore judge a
Secret. It records a checksum of the credential that it sends itself, and a node sends no other.
"""

from collections.abc import Mapping
from typing import Final

from gpustack_delivery.api_types.sources import RemoteSource
from gpustack_delivery.api_types.sources.purposes import credential_checksum, is_foreign
from gpustack_delivery.decisions.authorization import MountPermit
from gpustack_delivery.errors import NotReadyError
from gpustack_delivery.redaction import Token

_OTHER_SECRET: Final = (
    "the volume's Secret was not sent to the source, because its credential is not the one that "  # noqa: S105
    "the ModelArtifact uses: nodePublishSecretRef must name the Secret of the artifact's "
    "secretRef. If it does, that Secret has just changed, and the mount waits until the worker "
    "has read it"
)


def mount_credential(permit: MountPermit, secret: Mapping[str, str]) -> Token | None:
    """Return the credential with which a mount's download asks the source, or None to send none.

    Rules: NS-DL-03, NS-DL-22.

    Raises:
        NotReadyError: the call has a credential that the artifact does not use.
    """
    source = permit.source
    if not (isinstance(source, RemoteSource) and source.secret_name):
        return None
    token = source.credential(secret)
    if token is None:
        return None
    if permit.credential_checksum:
        matches = permit.credential_checksum == credential_checksum(permit.namespace, source, token)
    else:  # the contract asks no worker for a checksum, so the token's own form has to do
        matches = not (source.kind.is_model_hub and is_foreign(source.kind, token))
    if not matches:
        raise NotReadyError(_OTHER_SECRET)
    return token
