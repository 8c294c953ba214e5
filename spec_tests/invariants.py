"""Sentences of the contract that hold for every stored version of an object.

They are checked after each test. A check looks only at what a program wrote, and leaves an
object's spec or status alone once the test has written it. It must not depend on how soon a
program sees a change, so most checks look at a single write.
"""

import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import datetime
from typing import Final

from emulator.contracts import Json
from spec_tests import contract
from spec_tests.history import StoredWrite

Findings = Iterator[tuple[str, str]]
"""Pairs of a rule and a description of how a stored version violates it."""

_REASONS_OF_CONDITIONS: Final = {
    ("Ready", "True"): ("NS-RES-21", "Serving"),
    ("CapacityLow", "True"): ("NS-RES-24", "NothingToRemove"),
    ("CapacityLow", "False"): ("NS-RES-25", "WithinWatermarks"),
}
_QUEUE_LABEL: Final = "kueue.x-k8s.io/queue-name"


def violations(writes: Sequence[StoredWrite]) -> Mapping[str, list[str]]:
    """Return the first violation of each rule in a history."""
    tenant_names = _tenant_names(writes)
    written_by_the_test: set[tuple[str, str]] = set()
    pins = _PinCheck()
    found: dict[str, list[str]] = {}
    for write in writes:
        pins.see(write)
        for part, check in _CHECKS.get(write.resource, {}).items():
            if not write.after or not write.changes(part):
                continue
            place = (write.metadata["uid"], part)
            if write.by_the_suite:
                if write.before or part != "status":  # A new object's status is its CRD's default.
                    written_by_the_test.add(place)
                continue
            if place in written_by_the_test:
                continue
            findings = list(check(write))
            if write.resource == "nodemodelstores":
                findings += _names_a_tenant(write.after.get(part), tenant_names)
                findings += pins.check(write)
            for rule, fault in findings:
                found.setdefault(rule, [f"{_version(write)} {fault}"])
    return found


def _version(write: StoredWrite) -> str:
    metadata = write.metadata
    name = "/".join(filter(None, (metadata.get("namespace"), metadata["name"])))
    return f"the stored version {metadata['resourceVersion']} of {write.after['kind']} {name}"


def _condition(found: Json, kind: str) -> Json:
    conditions: list[Json] = found.get("status", {}).get("conditions") or []
    for condition in conditions:
        if condition.get("type") == kind:
            return condition
    return {}


# NodeModelStore


def _node_status(write: StoredWrite) -> Findings:
    status = write.after.get("status", {})
    percent = status.get("capacity", {}).get("usedPercent", 0)
    if percent % 5:
        yield "NS-RES-06", f"has a usedPercent of {percent}, which is no multiple of 5"
    models = status.get("models") or []
    if len(models) > 256:
        yield "NS-RES-20", f"lists {len(models)} models, and may list 256"
    if len({entry.get("digest") for entry in models}) < len(models):
        yield "NS-RES-07", "lists a digest twice"
    for entry in models:
        yield from _entry(entry)
    for (kind, value), (rule, reason) in _REASONS_OF_CONDITIONS.items():
        condition = _condition(write.after, kind)
        if condition.get("status") == value and condition.get("reason") != reason:
            yield rule, f"has {kind}={value} with the reason {condition.get('reason')!r}"


def _entry(entry: Json) -> Findings:
    state = entry.get("state")
    last_use = entry.get("lastUsedTime")
    if state not in {"Downloading", "Ready", "Failed"}:
        yield "NS-RES-07", f"has an entry with an unknown state: {entry}"
    if last_use and datetime.fromisoformat(last_use).timestamp() % 3600:
        yield "NS-RES-08", f"has the lastUsedTime {last_use}, which is no full hour"
    if state != "Failed":
        return
    reason = entry.get("reason")
    needed = ["reason", "message"]
    # These two do not back off, so they have no next attempt to wait for.
    if reason not in {"InvalidRequest", "Canceled"}:
        needed.append("retryTime")
    missing = [key for key in needed if not entry.get(key)]
    if missing:
        yield "NS-RES-10", f"has a Failed entry without {' and '.join(missing)}: {entry}"
    if reason and reason not in contract.FAILURE_REASONS:
        yield "NS-FR-07", f"has the failure reason {reason!r}, which the contract does not list"


def _node_spec(write: StoredWrite) -> Findings:
    spec = write.after.get("spec", {})
    marks = spec.get("watermarks")
    download = spec.get("download")
    if marks and not 1 <= marks.get("lowPercent", 0) < marks.get("highPercent", 0) <= 95:
        yield "NS-OWN-05", f"has the invalid watermarks {marks}"
    if download and not (
        1 <= download.get("concurrency", 0) <= 64 and download.get("bytesPerSecond", 0) >= 0
    ):
        yield "NS-OWN-05", f"has the invalid download limits {download}"
    if write.before.get("spec", {}).get("kubelet") and not spec.get("kubelet"):
        yield "NS-OWN-07", "has lost spec.kubelet, which the version before it had"
    owned_before = write.before.get("metadata", {}).get("ownerReferences")
    if owned_before and not write.metadata.get("ownerReferences"):
        yield "NS-RES-02", "has lost the owner reference that the version before it had"


def _tenant_names(writes: Sequence[StoredWrite]) -> set[str]:
    """Return the namespaces and repositories of the artifacts that the writes create.

    The artifacts' own names are left out, because they may be common words.
    """
    names = set()
    for write in writes:
        if write.resource == "modelartifacts" and not write.before:
            names.add(write.metadata["namespace"])
            sources = write.after.get("spec", {}).get("source", {}).values()
            names.update(
                each["repository"] for each in sources if "/" in each.get("repository", "")
            )
    return names - {contract.OPERATOR_NAMESPACE, "default"}


def _names_a_tenant(part: Json | None, names: set[str]) -> Findings:
    text = json.dumps(part)
    for name in sorted(names):
        if name not in text:
            continue
        found = re.search(rf"\b{re.escape(name)}\b", text)
        if found:
            excerpt = text[max(found.start() - 60, 0) : found.end()]
            yield "NS-RES-13", f"names the tenant's {name}: …{excerpt}"


class _PinCheck:
    """Checks that a worker removes no pin until some write has given it a reason to."""

    def __init__(self) -> None:
        self._any_prefetch = False
        self._may_be_withdrawn = False

    def see(self, write: StoredWrite) -> None:
        """Note whether a write gives the worker a reason to remove a pin."""
        self._any_prefetch |= write.resource == "modelprefetches"
        if self._any_prefetch and not self._may_be_withdrawn:
            self._may_be_withdrawn = _may_withdraw_a_pin(write)

    def check(self, write: StoredWrite) -> Findings:
        """Yield a violation if a NodeModelStore loses a digest of spec.pinned without cause."""
        before = set(write.before.get("spec", {}).get("pinned") or ())
        after = set(write.after.get("spec", {}).get("pinned") or ())
        if before - after and not self._may_be_withdrawn:
            yield "MP-PIN-02", f"has lost the pin {min(before - after)}, which nobody withdrew"


def _may_withdraw_a_pin(write: StoredWrite) -> bool:
    """Return whether a write could be a worker's reason to remove a pin, now or later."""
    if write.resource in {"pods", "events", "configmaps"}:
        return False
    if not write.after or write.metadata.get("deletionTimestamp"):
        return True
    if not write.before:
        retention = write.after.get("spec", {}).get("retention") or {}
        return bool(retention.get("ttlAfterLastUse"))
    return _update_may_withdraw_a_pin(write)


def _update_may_withdraw_a_pin(write: StoredWrite) -> bool:
    before = write.before
    after = write.after
    match write.resource:
        case "nodes":
            return bool(before["metadata"].get("labels") != after["metadata"].get("labels"))
        case "nodemodelstores":
            return not _ready_digests(before) <= _ready_digests(after)
        case "modelartifacts":
            was = _condition(before, "Resolved").get("status")
            now = _condition(after, "Resolved").get("status")
            return bool(was == "True" and now != "True")
        case "modelstores":
            return bool(before["spec"].get("nodeSelector") != after["spec"].get("nodeSelector"))
    return write.changes("spec")


def _ready_digests(store: Json) -> set[str]:
    models = store.get("status", {}).get("models") or ()
    return {entry["digest"] for entry in models if entry.get("state") == "Ready"}


# the other kinds


def _artifact_status(write: StoredWrite) -> Findings:
    status = write.after.get("status", {})
    before = write.before.get("status", {}).get("resolved") or {}
    after = status.get("resolved") or {}
    if "huggingFace" in write.after["spec"]["source"]:
        rule = "AR-HF-01"
    else:
        rule = "AR-REV-02"
    for key in ("revision", "manifestDigest"):
        if before.get(key) and after.get(key) != before[key]:
            yield rule, f"changes status.resolved.{key} from {before[key]} to {after.get(key)}"
    expected = write.after["spec"].get("expectedDigest")
    digest = after.get("manifestDigest")
    resolved = _condition(write.after, "Resolved").get("status") == "True"
    if resolved and expected and digest and digest != expected:
        yield "AR-ANC-01", f"is resolved to {digest}, although it expects {expected}"
    percent = (status.get("nodes") or {}).get("downloadingPercent") or 0
    if percent % 5:
        yield "AR-RES-07", f"has a downloadingPercent of {percent}, which is no multiple of 5"


def _prefetch_status(write: StoredWrite) -> Findings:
    status = write.after.get("status", {})
    desired = status.get("desiredNodes", 0)
    ready = status.get("readyNodes", 0)
    downloading = status.get("downloadingNodes", 0)
    if ready + downloading > desired:
        yield "MP-STA-01", f"counts {ready} ready and {downloading} downloading of {desired} nodes"
    # After a change of the spec, a status may still be about the earlier minReady.
    unchanged = write.metadata.get("generation") == 1
    needed = min(write.after["spec"].get("minReady") or desired, desired)
    available = _condition(write.after, "Available").get("status") == "True"
    if unchanged and available and ready < needed:
        yield "MP-STA-02", f"is Available with {ready} of the {needed} ready nodes that it needs"


def _pod_metadata(write: StoredWrite) -> Findings:
    owners = {owner["kind"] for owner in write.metadata.get("ownerReferences") or ()}
    if "ModelPrefetch" in owners and _QUEUE_LABEL in (write.metadata.get("labels") or {}):
        yield "MP-POD-06", f"is a warm-up Pod with the label {_QUEUE_LABEL}"


_CHECKS: Final[Mapping[str, Mapping[str, Callable[[StoredWrite], Findings]]]] = {
    "nodemodelstores": {"spec": _node_spec, "status": _node_status},
    "modelartifacts": {"status": _artifact_status},
    "modelprefetches": {"status": _prefetch_status},
    "pods": {"metadata": _pod_metadata},
}
"""The check of each resource's part. It runs for the writes that change that part."""
