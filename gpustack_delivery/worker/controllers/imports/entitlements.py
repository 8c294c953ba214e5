"""Keeps the Withheld condition of the artifacts that fell back to their expected digest.

It has its own queue, because the artifact controller may wait for a hub for minutes.

Releases up to 0.6.0 let every namespace mount an imported model. The namespaces whose artifacts
relied on that get a ModelGrant, once: the condition records that an artifact has been migrated, so
a grant that an administrator withdraws does not come back.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from gpustack_delivery.api_types.artifact import WITHHELD, ArtifactStatus, ModelArtifact
from gpustack_delivery.api_types.grant import GrantSpec, ModelGrant
from gpustack_delivery.api_types.node_store import ModelState, NodeModelStore
from gpustack_delivery.api_types.resources import MODEL_ARTIFACTS, MODEL_GRANTS
from gpustack_delivery.decisions.artifacts.artifact_conditions import (
    with_condition,
    without_condition,
)
from gpustack_delivery.decisions.artifacts.earlier_imports import HeldCopy, was_imported
from gpustack_delivery.decisions.entitlement import (
    entitlement,
    predates_grants,
    withheld_condition,
)
from gpustack_delivery.decisions.settings import TRUST_EXPECTED_DIGEST
from gpustack_delivery.errors import AlreadyExistsError
from gpustack_delivery.kube.informer import Key
from gpustack_delivery.kube.key_index import KeyIndex
from gpustack_delivery.kube.objects import get_or_none
from gpustack_delivery.worker.controllers import ControllerContext, Reconciler

_THREADS: Final = 2


class Entitlements(Reconciler):
    """The controller of the Withheld condition; keys are an artifact's namespace and name."""

    def __init__(self, context: ControllerContext) -> None:
        informers = context.informers
        super().__init__(
            context, "entitlements", threads=_THREADS, initial_keys=informers.artifacts.items
        )
        self._fallbacks = KeyIndex[ModelArtifact, str](lambda _, one: _digests(one, fallback=True))
        self._listed = KeyIndex[ModelArtifact, str](lambda _, one: _digests(one, fallback=False))
        self._grants = KeyIndex[ModelGrant, GrantSpec](lambda _, grant: [grant.spec])
        informers.artifacts.subscribe(self._artifact_changed)
        informers.grants.subscribe(self._grant_changed)
        informers.node_stores.subscribe(self._store_changed)
        self._settings.subscribe(lambda: self._controller.enqueue_all(informers.artifacts.items()))

    def _artifact_changed(
        self, key: Key, old: ModelArtifact | None, new: ModelArtifact | None
    ) -> None:
        self._fallbacks.changed(key, old, new)
        self._listed.changed(key, old, new)
        self._controller.enqueue(key)
        for digest, _ in _vouches_for(old) ^ _vouches_for(new):
            self._controller.enqueue_all(self._fallbacks.keys(digest))

    def _grant_changed(self, key: Key, old: ModelGrant | None, new: ModelGrant | None) -> None:
        self._grants.changed(key, old, new)
        for grant in filter(None, (old, new)):
            self._controller.enqueue_all(self._fallbacks.keys(grant.spec.manifest_digest))

    def _store_changed(
        self, _key: Key, old: NodeModelStore | None, new: NodeModelStore | None
    ) -> None:
        for digest, _ in _copies_on(old).items() ^ _copies_on(new).items():
            self._controller.enqueue_all(self._fallbacks.keys(digest))

    def _reconcile(self, key: Key) -> None:
        namespace, name = key
        cached = self._informers.artifacts.get(name, namespace)
        if cached is None or not (self._is_owed(cached) or self._judge(cached) != cached.status):
            return
        # A stale cache must not repeat the migration, which could undo a withdrawal.
        body = get_or_none(self._kube, MODEL_ARTIFACTS, name, namespace)
        if body is None:
            return
        artifact = ModelArtifact.from_wire(body)
        made = None
        if self._is_owed(artifact):
            grant = _spec_for(artifact).to_object()
            with suppress(AlreadyExistsError):
                self._kube.create(MODEL_GRANTS, grant)
            made = ModelGrant.from_wire(grant)
        status = self._judge(artifact, made)
        if status != artifact.status:
            written = body | {"status": status.to_wire(body.get("status"))}
            self._kube.update(MODEL_ARTIFACTS, written, subresource="status")

    def _judge(self, artifact: ModelArtifact, made: ModelGrant | None = None) -> ArtifactStatus:
        """Return an artifact's status with its Withheld condition; `made` is a brand-new grant."""
        status = artifact.status
        if not status.is_fallback:
            return without_condition(status, WITHHELD)
        names = (name for _, name in self._grants.keys(_spec_for(artifact)))
        found = entitlement(
            artifact,
            self._listed_artifacts(artifact),
            filter(None, (made, *map(self._informers.grants.get, names))),
            trusts_digests=TRUST_EXPECTED_DIGEST.value(self._settings.values()),
        )
        upgrading = not made and self._is_owed(artifact) is None
        condition = withheld_condition(artifact, found, upgrading=upgrading)
        return with_condition(status, condition, self._clock.now())

    def _is_owed(self, artifact: ModelArtifact) -> bool | None:
        """Return whether the upgrade owes an artifact a grant, or None if that is not yet known."""
        if not predates_grants(artifact.status):
            return False
        stores = self._informers.node_stores.items().values()
        copies = (_copies_on(store).get(artifact.spec.expected_digest) for store in stores)
        return was_imported(list(filter(None, copies)), list(self._listed_artifacts(artifact)))

    def _listed_artifacts(self, artifact: ModelArtifact) -> Iterator[ModelArtifact]:
        """Yield the artifacts for which a source has listed the same digest, revoked ones too."""
        for namespace, name in self._listed.keys(artifact.spec.expected_digest):
            if other := self._informers.artifacts.get(name, namespace):
                yield other


def _copies_on(store: NodeModelStore | None) -> dict[str, HeldCopy]:
    """Return a node's whole copies by digest."""
    if store is None:
        return {}
    opened = store.status.formerly_open
    return {
        entry.digest: HeldCopy(entry.source, None if opened is None else entry.digest in opened)
        for entry in store.status.models.possibly_stale
        if entry.state is ModelState.READY
    }


def _spec_for(artifact: ModelArtifact) -> GrantSpec:
    return GrantSpec(artifact.metadata.namespace, artifact.spec.expected_digest)


def _digests(artifact: ModelArtifact, *, fallback: bool) -> set[str]:
    status = artifact.status
    return {status.digest} if status.digest and status.is_fallback == fallback else set()


def _vouches_for(artifact: ModelArtifact | None) -> set[tuple[str, bool]]:
    """Return the digest that an artifact confirms, if any, and whether for all namespaces."""
    if artifact is None or not artifact.status.is_resolved:
        return set()
    return {(digest, not artifact.secret_name) for digest in _digests(artifact, fallback=False)}
