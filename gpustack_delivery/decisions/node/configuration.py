"""Merges and validates a node's effective configuration.

The worker calls `merge` to compute the spec of each NodeModelStore. The ModelStore that selects the
node overrides the cluster's Settings. An invalid field keeps its last valid value. If there is
none, the node gets no NodeModelStore until the field is corrected. The plugin calls `check` on the
spec that it receives.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeVar

from gpustack_delivery.decisions import settings as rules
from gpustack_delivery.decisions.addresses import object_name_problem, proxy_problem
from gpustack_delivery.decisions.node.capacity import DISABLED_SIGNAL
from gpustack_delivery.errors import ConfigurationFault
from gpustack_delivery.vocabulary import settings
from gpustack_delivery.vocabulary.node_store import (
    DownloadLimits,
    HubAccess,
    KubeletThresholds,
    NodeStoreSpec,
    Watermarks,
)
from gpustack_delivery.vocabulary.quantity import parse
from gpustack_delivery.vocabulary.sources import HubKind
from gpustack_delivery.vocabulary.stores import ModelStore

_PERCENT: Final = re.compile(r"[0-9]{1,3}(\.[0-9]{1,6})?%")

Value = TypeVar("Value")


@dataclass(frozen=True, slots=True)
class Merged:
    """The result of `merge`.

    Args:
        spec: the spec without its pins, or None if no spec should be written.
        faults: one message for each invalid value.
    """

    spec: NodeStoreSpec | None
    faults: tuple[str, ...] = ()


def winner(stores: Sequence[ModelStore], labels: Mapping[str, str]) -> ModelStore | None:
    """Return the ModelStore that applies to a node: of those that select it, the first by name.

    Rules: MP-RES-01, MP-RES-03.
    """
    matching = (store for store in stores if store.spec.node_selector.matches(labels))
    return min(matching, key=lambda store: store.metadata.name, default=None)


def merge(
    values: Mapping[str, str],
    stores: Sequence[ModelStore],
    labels: Mapping[str, str],
    kubelet: KubeletThresholds | None,
    stored: NodeStoreSpec | None,
) -> Merged:
    """Merge the Settings, the node's ModelStore and kubelet's thresholds into the node's spec.

    A field that the ModelStore leaves out keeps the Setting's value. A value that fails its check
    is replaced by the one in the stored spec.

    Rules: MP-RES-02, NS-OWN-04, NS-OWN-05.

    Args:
        values: every Setting's effective value, unchecked.
        stores: every ModelStore.
        labels: the node's labels.
        kubelet: the thresholds of the node's kubelet, or None if they were never read.
        stored: the node's current spec, or None if it has none.
    """
    broken = {store.metadata.name for store in stores if not store.spec.node_selector.is_valid}
    if stored is not None and stored.store in broken:
        # It is unknown whether the store still selects the node, so leave the spec unchanged.
        return Merged(None, (f"the node selector of ModelStore {stored.store} is malformed",))
    store = winner(stores, labels)
    parts = _Parts(values)
    overrides = store.spec if store else None
    watermarks = parts.take(
        lambda: _watermarks(values, overrides.watermarks if overrides else None),
        stored.watermarks if stored else None,
        "watermarks",
    )
    limits = _limits(parts, store, stored.download if stored else None)
    hub = _hub_access(parts, stored.hub if stored else None)
    peers = parts.setting(settings.PEER_SYNC, rules.parse_switch, _of(stored, "peer_sync_enabled"))
    trusted = stored is not None and stored.trust_expected_digest
    trusts = parts.setting(settings.TRUST_EXPECTED_DIGEST, rules.parse_switch, trusted)
    if watermarks is None or limits is None or hub is None or peers is None:
        return Merged(None, tuple(parts.faults))
    spec = NodeStoreSpec(
        watermarks=watermarks,
        download=limits,
        hub=hub,
        kubelet=kubelet,
        store=store.metadata.name if store else "",
        peer_sync_enabled=peers,
        trust_expected_digest=bool(trusts),
    )
    return Merged(spec, tuple(parts.faults))


def hub_access(values: Mapping[str, str]) -> HubAccess:
    """Return the endpoints, proxy and CA bundle with which the worker itself reaches the hubs.

    Raises:
        ConfigurationFault: one of these Settings is invalid; the message names it.
    """
    parts = _Parts(values)
    access = _hub_access(parts, None)
    if access is None:
        raise ConfigurationFault("; ".join(parts.faults))
    return access


def check(spec: NodeStoreSpec) -> tuple[str, ...]:
    """Return a message for each invalid field of a spec. This is the plugin's own check.

    Rule: NS-RES-22.
    """
    low, high = spec.watermarks.low_percent, spec.watermarks.high_percent
    problems = []
    if not 1 <= low < high <= rules.MAX_HIGH_PERCENT:
        problems.append(
            f"watermarks: low {low} and high {high} must keep "
            f"1 <= low < high <= {rules.MAX_HIGH_PERCENT}"
        )
    if not 1 <= spec.download.concurrency <= rules.MAX_CONCURRENCY:
        problems.append(
            f"download.concurrency: {spec.download.concurrency} must be "
            f"from 1 to {rules.MAX_CONCURRENCY}"
        )
    if spec.download.bytes_per_second < 0:
        problems.append("download.bytesPerSecond: must not be negative")
    hub = spec.hub
    named = {
        **{kind.record.access_key: _endpoint_problem(kind, hub.endpoint(kind)) for kind in HubKind},
        "httpsProxy": hub.https_proxy and proxy_problem(hub.https_proxy),
        "caBundleConfigMap": hub.ca_bundle_config_map
        and object_name_problem(hub.ca_bundle_config_map),
    }
    problems += [f"hub.{name}: {problem}" for name, problem in named.items() if problem]
    if spec.kubelet is not None:
        problems += _kubelet_problems(spec.kubelet)
    return tuple(problems)


def read_thresholds(configz: object, kind: str = "evictionHard") -> KubeletThresholds:
    """Read the thresholds from kubelet's configz response; a malformed one counts as unset.

    Rule: NS-OWN-06.

    Args:
        kind: `evictionHard` or `evictionSoft`.

    Raises:
        ValueError: the response has no kubeletconfig.
    """
    configuration = configz.get("kubeletconfig") if isinstance(configz, Mapping) else None
    if not isinstance(configuration, Mapping):
        raise ValueError("the answer holds no kubeletconfig")
    eviction = configuration.get(kind)
    signals: Mapping[str, Any] = eviction if isinstance(eviction, Mapping) else {}
    percent = configuration.get("imageGCHighThresholdPercent")
    usable = type(percent) is int and 0 <= percent <= 100
    return KubeletThresholds(
        nodefs_available=_threshold(signals.get("nodefs.available")),
        imagefs_available=_threshold(signals.get("imagefs.available")),
        image_gc_high_percent=percent if usable else None,
    )


class _Parts:
    """Computes the parts of a spec and collects their errors."""

    def __init__(self, values: Mapping[str, str]) -> None:
        self._values = values
        self.faults: list[str] = []

    def take(self, compute: Callable[[], Value], last: Value | None, name: str) -> Value | None:
        """Return the computed part. If it is invalid, record why and return the last valid one.

        Rule: NS-OWN-05.
        """
        try:
            return compute()
        except ValueError as fault:
            kept = "there is no valid value yet" if last is None else "the last valid value stays"
            self.faults.append(f"{name}: {fault}; {kept}")
            return last

    def setting(
        self, setting: settings.Setting, parse_text: Callable[[str], Value], last: Value | None
    ) -> Value | None:
        """Return one Setting's value, or the last valid one, or None."""
        text = self._values[setting.name]
        return self.take(lambda: parse_text(text), last, f"Setting {setting.name}")


def _watermarks(values: Mapping[str, str], override: Watermarks | None) -> Watermarks:
    """Return the store's pair of watermarks if it has one, otherwise that of the Settings.

    Rule: MP-RES-01.
    """
    high_name, low_name = settings.HIGH_WATERMARK.name, settings.LOW_WATERMARK.name
    chosen = override
    if chosen is None:
        try:
            high = rules.parse_high_percent(values[high_name])
        except ValueError as fault:
            raise ValueError(f"Setting {high_name} {fault}") from None
        try:
            chosen = Watermarks(high, rules.parse_low_percent(values[low_name]))
        except ValueError as fault:
            raise ValueError(f"Setting {low_name} {fault}") from None
    if not 1 <= chosen.low_percent < chosen.high_percent <= rules.MAX_HIGH_PERCENT:
        raise ValueError(
            f"the low watermark must be below the high one, both from 1 to {rules.MAX_HIGH_PERCENT}"
        )
    return chosen


def _limits(
    parts: _Parts, store: ModelStore | None, last: DownloadLimits | None
) -> DownloadLimits | None:
    """Take each download limit from the store if it is set there, even to 0, or from its Setting.

    Rule: MP-RES-01.
    """
    concurrency = store.spec.concurrency if store else None
    speed = store.spec.bytes_per_second if store else None
    if concurrency is None:
        concurrency = parts.setting(
            settings.DOWNLOAD_CONCURRENCY, rules.parse_concurrency, _of(last, "concurrency")
        )
    if speed is None:
        speed = parts.setting(
            settings.DOWNLOAD_BANDWIDTH,
            rules.parse_bandwidth,
            _of(last, "bytes_per_second"),
        )
    if concurrency is None or speed is None:
        return None
    return DownloadLimits(concurrency, speed)


def _hub_access(parts: _Parts, last: HubAccess | None) -> HubAccess | None:
    fields = {
        field: parts.setting(setting, parse_text, _of(last, field))
        for field, setting, parse_text in (
            *((k.record.access_field, k.record.setting, rules.hub_parser(k)) for k in HubKind),
            ("https_proxy", settings.HTTPS_PROXY, rules.parse_proxy),
            ("no_proxy", settings.NO_PROXY, rules.parse_no_proxy),
            ("ca_bundle_config_map", settings.CA_BUNDLE, rules.parse_config_map),
        )
    }
    known = {field: value for field, value in fields.items() if value is not None}
    return HubAccess(**known) if len(known) == len(fields) else None


def _endpoint_problem(kind: HubKind, text: str) -> str:
    if not text and kind is not HubKind.HUGGING_FACE:  # only this endpoint is required
        return ""
    try:
        rules.hub_parser(kind)(text)
    except ValueError as fault:
        return str(fault)
    return ""


def _of(record: object, field: str) -> Any:
    """Return a field of the last valid record, or None where there is none."""
    return None if record is None else getattr(record, field)


def _threshold(value: object) -> str:
    if value == DISABLED_SIGNAL:
        return "0%"  # means the same to kubelet, and older plugins understand it
    return value if isinstance(value, str) and not _threshold_problem(value) else ""


def _threshold_problem(text: str) -> str:
    if _PERCENT.fullmatch(text):
        return "" if float(text[:-1]) <= 100 else "must be at most 100%"
    try:
        return "" if parse(text) >= 0 else "must not be negative"
    except ValueError:
        return "must be a percentage or a quantity"


def _kubelet_problems(kubelet: KubeletThresholds) -> list[str]:
    named = {
        "nodefsAvailable": kubelet.nodefs_available
        and _threshold_problem(kubelet.nodefs_available),
        "imagefsAvailable": kubelet.imagefs_available
        and _threshold_problem(kubelet.imagefs_available),
    }
    problems = [f"kubelet.{name}: {problem}" for name, problem in named.items() if problem]
    percent = kubelet.image_gc_high_percent
    if percent is not None and not 0 <= percent <= 100:
        problems.append(f"kubelet.imageGCHighThresholdPercent: {percent} must be from 0 to 100")
    return problems
