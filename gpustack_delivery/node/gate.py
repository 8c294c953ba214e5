"""Authorizes a node's mounts and downloads by the artifacts and ModelGrants that exist now.

Only `MountGate.admit` makes a `MountPermit` on a node, and both a bind mount and a download need
one. The gate never looks at the cache, so a refusal does not tell whether the node has the model.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

from gpustack_delivery.api_types.artifact import ModelArtifact
from gpustack_delivery.api_types.grant import ModelGrant
from gpustack_delivery.decisions.authorization import (
    KubeletDirectory,
    MountPermit,
    MountRequest,
    authorize,
)
from gpustack_delivery.decisions.entitlement import Entitlement, entitlement, refusal_of
from gpustack_delivery.errors import RefusedError, UnknownArtifactError, UnverifiableError
from gpustack_delivery.kube.contact import CUT_OFF_SECONDS
from gpustack_delivery.kube.informer import Informer
from gpustack_delivery.node.configuration import Configuration

_CUT_OFF: Final = (
    "the plugin is cut off from the API server and {}; ask an administrator to check this node, or "
    "use another one"
)
_NO_GRANTS: Final = (
    "the hub has not confirmed this artifact's expectedDigest, and the plugin has not been able to "
    "read the ModelGrants; if that lasts, ask an administrator to check the plugin's role"
)


@dataclass(frozen=True, slots=True)
class MountGate:
    """Decides whether a volume may have its model. Thread-safe.

    Args:
        kubelet: the folder that every target lies in.
        cut_off: returns why the informers may be out of date, or None.
    """

    kubelet: KubeletDirectory
    artifacts: Informer[ModelArtifact]
    grants: Informer[ModelGrant]
    configuration: Configuration
    cut_off: Callable[[], str | None]

    def admit(self, request: MountRequest) -> MountPermit:
        """Check a request against the mount rules, and its artifact's entitlement to the model.

        A plugin that is cut off would not learn of a revocation, or that a namespace has a new
        owner. It therefore admits only public models.

        Rule: NS-AUT-10.

        Raises:
            RefusedError: the request violates a rule, which the message names.
            UnverifiableError: the answer depends on objects that the plugin cannot read now.
        """
        artifact = self.artifact(request)
        try:
            permit = authorize(request, self.kubelet, artifact)
        except UnknownArtifactError:
            if self.cut_off():
                why = "does not know this ModelArtifact"
                raise UnverifiableError(_CUT_OFF.format(why)) from None
            raise
        knows_grants = self.grants.synced and self.grants.outage.seconds < CUT_OFF_SECONDS
        spec = self.configuration.spec
        found = artifact and entitlement(
            artifact,
            _lazily(self.artifacts),
            _lazily(self.grants) if knows_grants else (),
            trusts_digests=spec is not None and spec.trust_expected_digest,
        )
        if found is not Entitlement.PUBLIC and self.cut_off():
            raise UnverifiableError(_CUT_OFF.format("mounts only public models"))
        if found:
            return permit
        if not knows_grants:
            raise UnverifiableError(_NO_GRANTS)
        self.grants.restart_watch()  # the grant may have just been created
        raise RefusedError(refusal_of(artifact))

    def artifact(self, request: MountRequest) -> ModelArtifact | None:
        """Look up the volume's artifact in the namespace that kubelet gives for the Pod.

        Rules: NS-AUT-04, NS-AUT-09.
        """
        return self.artifacts.get(request.artifact, request.pod_namespace)


def _lazily[Record](informer: Informer[Record]) -> Iterator[Record]:
    """Yield an informer's objects. Most mounts read none, and then none are copied."""
    yield from informer.items().values()
