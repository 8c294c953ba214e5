"""Keeps the worker's CA in the `caBundle` of the APIServices.

The chart does not know the certificate, so every replica injects the CA before serving and then
every minute. An APIService that is missing or points to another Service is ignored.
"""

import logging
from typing import Final

from gpustack_delivery.api_types.resources import Resource
from gpustack_delivery.kube.objects import get_or_none
from gpustack_delivery.ports import Kube
from gpustack_delivery.worker.certificates import bundle_with
from gpustack_delivery.worker.public_api.request_info import SERVED, VERSION

API_SERVICES: Final = Resource(
    "apiregistration.k8s.io", "v1", "apiservices", "APIService", namespaced=False
)

_log = logging.getLogger(__name__)


def inject_ca(kube: Kube, service: str, namespace: str, ca_pem: str) -> None:
    """Add a CA to the APIServices of one Service, where they lack it.

    Raises:
        KubeError: one cannot be read or written now.
    """
    for group in SERVED:
        name = f"{VERSION}.{group}"
        found = get_or_none(kube, API_SERVICES, name)
        if found is None:
            continue
        spec = found.get("spec") or {}
        backend = spec.get("service") or {}
        if backend.get("name") != service or backend.get("namespace") != namespace:
            continue
        current = spec.get("caBundle") or ""
        bundle = bundle_with(current, ca_pem)
        if bundle == current:
            continue
        # No resourceVersion: the status changes often, and only the bundle is patched.
        kube.merge_patch(API_SERVICES, name, {"spec": {"caBundle": bundle}})
        _log.info("the APIService %s trusts the worker's certificate", name)
