"""Finds the valid Settings that lack their effect because of something else in the cluster.

None of them is an error: the rest may be configured next, or the overlap may be intended.
"""

import logging
import os
import re
from collections.abc import Container, Iterator, Mapping
from typing import Any, Final

from gpustack_delivery.api_types.no_proxy import EVERY_HOST, read_hosts
from gpustack_delivery.api_types.plugin_pods import COMPONENT_SELECTOR, PluginPod
from gpustack_delivery.api_types.resources import CSI_DRIVERS, DRIVER_NAME, MODEL_STORES, PODS
from gpustack_delivery.api_types.stores import ModelStore
from gpustack_delivery.decisions import settings
from gpustack_delivery.decisions.messages import abbreviate
from gpustack_delivery.errors import KubeError
from gpustack_delivery.kube.objects import get_or_none, list_all
from gpustack_delivery.ports import Kube

_PROXY_VARIABLES: Final = ("HTTPS_PROXY", "https_proxy", "HTTP_PROXY", "http_proxy")
_PLAIN_URL: Final = re.compile(r"\bhttp://", re.IGNORECASE)
_log = logging.getLogger(__name__)


def idle_settings(
    kube: Kube, namespace: str, values: Mapping[str, str], stored: Container[str]
) -> dict[str, str]:
    """Return a sentence for each Setting that has no effect, or not everywhere, by name.

    Args:
        values: the Settings in force.
        stored: the names of those that an administrator has stored.
    """
    found = dict(_of_the_proxy(values))
    try:
        found.update(_of_the_nodes(kube, namespace, values, stored))
    except KubeError as error:
        _log.warning("the Settings' effects are not checked: %s %s", error, error.detail)
    return {setting.name: f"{setting.name} {why}" for setting, why in found.items()}


def _of_the_proxy(values: Mapping[str, str]) -> Iterator[tuple[settings.Setting[Any], str]]:
    proxy = settings.HTTPS_PROXY
    exceptions = settings.NO_PROXY
    if not values[proxy.name]:
        if values[exceptions.name] and not any(map(os.environ.get, _PROXY_VARIABLES)):
            why = f"neither {proxy.name} nor the worker's environment names a proxy"
            yield exceptions, f"has no effect, unless a plugin's environment names a proxy: {why}"
        return
    endpoints = [setting.name for setting in settings.ENDPOINTS.values()]
    plain = [name for name in endpoints if _PLAIN_URL.search(values[name])]
    if EVERY_HOST in read_hosts(values[exceptions.name]):
        yield proxy, f"has no effect, because {exceptions.name} excepts every host"
    elif plain:
        yield proxy, f"has no effect on the http URLs in {abbreviate(plain)}; it is only for https"


def _of_the_nodes(
    kube: Kube, namespace: str, values: Mapping[str, str], stored: Container[str]
) -> Iterator[tuple[settings.Setting[Any], str]]:
    mode = settings.DELIVERY_MODE
    by_node = mode.name in stored and values[mode.name] == settings.NODE_DELIVERY
    if by_node and get_or_none(kube, CSI_DRIVERS, DRIVER_NAME) is None:
        yield mode, f"has no effect but Pods that cannot start, without the CSIDriver {DRIVER_NAME}"
    peers = settings.PEER_SYNC
    if peers.name in stored and peers.value(values) and _lack_ports(kube, namespace):
        yield peers, "has no effect, because no plugin has a peer port; see modelManager.port"
    pooled = [one for one in settings.SETTINGS if one.pool_field and one.name in stored]
    if not pooled:
        return
    pools = list(map(ModelStore.from_wire, list_all(kube, MODEL_STORES)))
    for setting in pooled:
        names = [pool.metadata.name for pool in pools if setting.override_by(pool) is not None]
        if names:
            yield setting, f"has no effect on the nodes of the ModelStore {abbreviate(names)}"


def _lack_ports(kube: Kube, namespace: str) -> bool:
    """Return whether there are plugins and none has a peer port; stop at the first that has."""
    found = False
    for pod in list_all(kube, PODS, namespace, label_selector=COMPONENT_SELECTOR):
        if PluginPod.from_wire(pod).peer_port:
            return False
        found = True
    return found
