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
    UPGRADING,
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
        self._unmigrated = KeyIndex[ModelArtifact, str](
            lambda _, one: [UPGRADING] if predates_grants(one.status) else []
        )
        self._grants = KeyIndex[ModelGrant, GrantSpec](lambda _, grant: [grant.spec])
        informers.artifacts.subscribe(self._artifact_changed)
        informers.grants.subscribe(self._grant_changed)
        informers.node_stores.subscribe(
            lambda *_: self._controller.enqueue_all(self._unmigrated.keys(UPGRADING))
        )
        self._settings.subscribe(lambda: self._controller.enqueue_all(informers.artifacts.items()))

    def _artifact_changed(
        self, key: Key, old: ModelArtifact | None, new: ModelArtifact | None
    ) -> None:
        for index in (self._fallbacks, self._listed, self._unmigrated):
            index.changed(key, old, new)
        self._controller.enqueue(key)
        for digest in _vouches_for(old) ^ _vouches_for(new):
            self._controller.enqueue_all(self._fallbacks.keys(digest))

    def _grant_changed(self, key: Key, old: ModelGrant | None, new: ModelGrant | None) -> None:
        self._grants.changed(key, old, new)
        for grant in filter(None, (old, new)):
            self._controller.enqueue_all(self._fallbacks.keys(grant.spec.manifest_digest))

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
        upgrading = predates_grants(status) and not made and not self._has_evidence(artifact)
        condition = withheld_condition(artifact, found, upgrading=upgrading)
        return with_condition(status, condition, self._clock.now())

    def _has_evidence(self, artifact: ModelArtifact) -> bool:
        """Return whether a model has copies, and all of them are reported by new plugins.

        A node lists no copies while its disk is away, so their absence decides nothing.
        """
        reported = {copy.was_open is not None for copy in self._copies(artifact)}
        return reported == {True}

    def _is_owed(self, artifact: ModelArtifact) -> bool:
        """Return whether an artifact relied on an import of an earlier release."""
        return predates_grants(artifact.status) and was_imported(
            list(self._copies(artifact)), list(self._listed_artifacts(artifact))
        )

    def _listed_artifacts(self, artifact: ModelArtifact) -> Iterator[ModelArtifact]:
        """Yield the artifacts for which a source has listed the same digest, revoked ones too."""
        for namespace, name in self._listed.keys(artifact.spec.expected_digest):
            if other := self._informers.artifacts.get(name, namespace):
                yield other

    def _copies(self, artifact: ModelArtifact) -> Iterator[HeldCopy]:
        for store in self._informers.node_stores.items().values():
            yield from _copies_on(store, artifact.spec.expected_digest)


def _copies_on(store: NodeModelStore, digest: str) -> Iterator[HeldCopy]:
    reported = store.status.formerly_open
    for entry in store.status.models.possibly_stale:
        if entry.digest == digest and entry.state is ModelState.READY:
            yield HeldCopy(entry.source, None if reported is None else digest in reported)


def _spec_for(artifact: ModelArtifact) -> GrantSpec:
    return GrantSpec(artifact.metadata.namespace, artifact.spec.expected_digest)


def _digests(artifact: ModelArtifact, *, fallback: bool) -> set[str]:
    status = artifact.status
    return {status.digest} if status.digest and status.is_fallback == fallback else set()


def _vouches_for(artifact: ModelArtifact | None) -> set[str]:
    if artifact is None or not artifact.status.is_resolved:
        return set()
    return _digests(artifact, fallback=False)
