"""Decides whether an artifact may have a cached tree, from the node's current spec and artifacts.

`decisions.node.access` has the policy. Every bind mount is checked here, no matter how its tree
reached the node. A download is also checked before it accepts a peer's listing, so that it does not
fetch a tree that its Pod would then be refused.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from gpustack_delivery.api_types.allowed_namespaces import AllowedNamespaces
from gpustack_delivery.api_types.artifact import ModelArtifact
from gpustack_delivery.decisions.authorization import MountGrant
from gpustack_delivery.decisions.node.access import may_have
from gpustack_delivery.kube.informer import Informer
from gpustack_delivery.node.configuration import Configuration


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

    def _artifacts(self) -> Iterator[ModelArtifact]:
        yield from self.artifacts.items().values()  # copied only if the decision reads them
