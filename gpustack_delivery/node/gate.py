"""Decides whether an artifact may have a cached tree, from the node's current spec and artifacts.

`decisions.node.access` has the policy. Every bind mount is checked here, no matter how its tree
reached the node. A download is also checked before it accepts a peer's listing, so that it does not
fetch a tree that its Pod would then be refused.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from gpustack_delivery.api_types.allowed_namespaces import AllowedNamespaces
from gpustack_delivery.api_types.artifact import ModelArtifact
from gpustack_delivery.api_types.sources import RemoteSource
from gpustack_delivery.decisions.authorization import MountGrant
from gpustack_delivery.decisions.node.access import may_have
from gpustack_delivery.kube.informer import Informer
from gpustack_delivery.node.configuration import Configuration
from gpustack_delivery.store.node_cache import NodeCache


@dataclass(frozen=True, slots=True)
class TreeGate:
    """Checks an artifact's access to a cached tree. Thread-safe."""

    artifacts: Informer[ModelArtifact]
    configuration: Configuration

    def admits(self, grant: MountGrant, allowed: AllowedNamespaces) -> bool:
        """Say whether an artifact may mount or fetch a cached tree.

        `allowed` records who is entitled to the tree.

        Without a valid spec, the Setting that trusts an `expectedDigest` alone counts as off.
        """
        spec = self.configuration.spec
        trusts = spec is not None and spec.trust_expected_digest
        return may_have(grant, allowed, self._artifacts(), trusts_digests=trusts)

    def untrusted(self, cache: NodeCache) -> Iterator[str]:
        """Yield the digests that a namespace has mounted, but would be refused now.

        Only the node can tell, because a tree's allowed namespaces are in no object.
        """
        mounted = {(one.pod_namespace, one.digest) for one in cache.references.all()}
        for artifact in self._artifacts():
            namespace, status = artifact.metadata.namespace, artifact.status
            source, patterns = artifact.spec.source, artifact.spec.patterns
            is_used = status.is_resolved and (namespace, status.digest) in mounted
            if not (is_used and status.resolved and isinstance(source, RemoteSource)):
                continue
            grant = MountGrant(artifact.metadata.uid, source, patterns, status.resolved, namespace)
            marker = cache.trees.marker(grant.digest)
            if marker and not self.admits(grant, marker.allowed_namespaces):
                yield grant.digest

    def _artifacts(self) -> Iterator[ModelArtifact]:
        yield from self.artifacts.items().values()  # copied only if the decision reads them
