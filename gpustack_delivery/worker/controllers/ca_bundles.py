"""Keeps the worker's CA in the `caBundle` of the webhook configurations.

The chart does not know the certificate, and an upgrade may reset the bundle. So every replica
injects the CA before it serves a certificate, and the leader again every minute. A missing
configuration is ignored. The same write adds the secret paths of `admission.callers`.
"""

import logging
from collections.abc import Callable
from typing import Final

from gpustack_delivery.api_types.resources import (
    MUTATING_WEBHOOKS,
    VALIDATING_WEBHOOKS,
    Json,
    Resource,
)
from gpustack_delivery.errors import ConflictError
from gpustack_delivery.kube.informer import Key
from gpustack_delivery.kube.objects import get_or_none
from gpustack_delivery.ports import Kube
from gpustack_delivery.worker.admission.callers import with_secret_path
from gpustack_delivery.worker.certificates import bundle_with
from gpustack_delivery.worker.controllers import ControllerContext, Reconciler

RESYNC_SECONDS: Final = 60.0
_ATTEMPTS: Final = 5
_CONFIGURATIONS: Final = {kind.plural: kind for kind in (MUTATING_WEBHOOKS, VALIDATING_WEBHOOKS)}

_log = logging.getLogger(__name__)


def webhook_configurations(name: str, of_pods: str) -> list[tuple[Resource, str]]:
    """Return the resource and the name of each of the worker's webhook configurations."""
    named = (MUTATING_WEBHOOKS, name), (VALIDATING_WEBHOOKS, name), (MUTATING_WEBHOOKS, of_pods)
    return [(resource, each) for resource, each in named if each]


def inject_ca_into_webhooks(kube: Kube, name: str, ca_pem: str, of_pods: str = "") -> None:
    """Add a CA to the `caBundle`s of the worker's webhook configurations.

    Those are the validating and the mutating one called `name`, and the mutating one `of_pods`.

    Raises:
        KubeError: one cannot be read or written.
    """
    for resource, each in webhook_configurations(name, of_pods):
        for left in reversed(range(_ATTEMPTS)):
            try:
                inject_ca(kube, resource, each, ca_pem)
                break
            except ConflictError:  # another replica was faster, perhaps with another certificate
                if not left:
                    raise


def inject_ca(kube: Kube, resource: Resource, name: str, ca_pem: str) -> None:
    """Add a CA to each `caBundle` of a webhook configuration, if it exists and lacks the CA."""
    configuration = get_or_none(kube, resource, name)
    if configuration is None:
        return
    webhooks = configuration.get("webhooks") or []
    updated = [
        with_secret_path(webhook | {"clientConfig": _with_ca(webhook["clientConfig"], ca_pem)})
        for webhook in webhooks
    ]
    if updated != webhooks:
        version = configuration["metadata"]["resourceVersion"]
        patch = {"metadata": {"resourceVersion": version}, "webhooks": updated}
        kube.merge_patch(resource, name, patch)
        _log.info("%s %s trusts the worker's certificate", resource.plural, name)


def _with_ca(client: Json, ca_pem: str) -> Json:
    return client | {"caBundle": bundle_with(client.get("caBundle") or "", ca_pem)}


class CaBundleWriter(Reconciler):
    """A controller that restores the worker's CA in its webhook configurations every minute."""

    def __init__(
        self, context: ControllerContext, name: str, ca_pem: Callable[[], str], of_pods: str = ""
    ) -> None:
        keys = [(kind.plural, each) for kind, each in webhook_configurations(name, of_pods)]
        super().__init__(context, "trust", threads=1, initial_keys=lambda: keys)
        self._ca_pem = ca_pem

    def _reconcile(self, key: Key) -> float | None:
        plural, name = key
        inject_ca(self._kube, _CONFIGURATIONS[plural], name, self._ca_pem())
        return RESYNC_SECONDS
