"""ModelPrefetches and their Pods, pins and budgets."""

from __future__ import annotations

import math
from collections import defaultdict

from .api import (
    DRIVER,
    GROUP,
    Api,
    Json,
    at,
    conditions,
    duration,
    matches,
    moment,
    name_of,
    owner,
    quantity,
    space_of,
)


def artifact_of(api: Api, prefetch: Json) -> Json:
    return api.get("modelartifacts", at(prefetch, "spec.artifactRef.name"), space_of(prefetch))


def targets(api: Api, prefetch: Json) -> list[Json]:
    """Return the nodes that a prefetch means; admission and delivery both ask here."""
    placement, nodes = at(prefetch, "spec.placement", {}), api.all("nodes")
    if "nodeSelector" in placement:
        return [node for node in nodes if matches(placement["nodeSelector"], node)]
    names = placement.get("instanceTypes") or [
        role.get("instanceType")
        for deployment in api.all("modeldeployments", space_of(prefetch))
        if at(deployment, "spec.model.artifactRef.name") == at(prefetch, "spec.artifactRef.name")
        for role in at(deployment, "spec.roles", [])
    ]
    flavors = [_flavor(each["spec"]) for each in api.all("instancetypes") if name_of(each) in names]
    return [node for node in nodes if any(matches(flavor, node) for flavor in flavors)]


def _flavor(spec: Json) -> Json:
    labels = {f"kubernetes.io/{key}": spec[key] for key in ("os", "arch")}
    if spec.get("acceleratable"):
        labels[f"acceleratable.feature.gpustack.ai/{spec['acceleratorGroup']}"] = "true"
    else:
        labels["feature.gpustack.ai/acceleratable"] = "false"
        if spec["generalGroup"] != "generic":
            labels[f"general.feature.gpustack.ai/{spec['generalGroup']}"] = "true"
    return {"matchLabels": labels}


class Prefetches:
    """The controller. It remembers, by UID, the nodes whose copies have lapsed."""

    def __init__(self, api: Api) -> None:
        self._api = api
        self._lapsed: dict[str, set[str]] = defaultdict(set)

    def reconcile(self, settings: Json, now: float) -> tuple[dict[str, set[str]], float]:
        """Update prefetches and bindings; return each node's pins, and when to come again."""
        copies: dict[str, Json] = defaultdict(dict)  # by digest and node
        for store in self._api.all("nodemodelstores"):
            for entry in at(store, "status.models", []):
                copies[entry["digest"]][name_of(store)] = entry
        pins: dict[str, set[str]] = defaultdict(set)
        asked: dict[str, list[Json]] = defaultdict(list)  # status.resolved, by namespace
        due = math.inf
        for prefetch in self._api.all("modelprefetches"):
            artifact = artifact_of(self._api, prefetch)
            resolved = at(artifact, "status.resolved", {})
            asked[space_of(prefetch)].append(resolved)
            digest = resolved.get("manifestDigest", "")
            states = self._states(prefetch, copies[digest], now)
            waiting = {node for node, state in states.items() if state == "Downloading" and digest}
            self._render(prefetch, artifact, waiting, settings["model-prefetch-warmup-image"])
            status = _status(prefetch, states, copies[digest], now)
            self._api.set_status("modelprefetches", prefetch, status)
            for node, state in states.items():
                if state == "Ready" and at(prefetch, "spec.retention.pinned"):
                    pins[node].add(digest)
            if at(prefetch, "spec.retention.ttlAfterLastUse"):
                due = now + 3600
        for binding in self._api.all("modelstorebindings"):
            status = _usage(binding, asked[space_of(binding)], copies, now)
            self._api.set_status("modelstorebindings", binding, status)
        return pins, due

    def _states(self, prefetch: Json, copies: Json, now: float) -> dict[str, str]:
        """Return Downloading, Ready, Failed or Lapsed for each target."""
        ttl = duration(at(prefetch, "spec.retention.ttlAfterLastUse", "")) or math.inf
        lapsed, states = self._lapsed[prefetch["metadata"]["uid"]], {}
        for node in map(name_of, targets(self._api, prefetch)):
            entry = copies.get(node, {})
            if used := entry.get("lastUsedTime"):
                (lapsed.add if now - moment(used) > ttl else lapsed.discard)(node)
            states[node] = "Lapsed" if node in lapsed else entry.get("state", "Downloading")
        return states

    def _render(self, prefetch: Json, artifact: Json, waiting: set[str], image: str) -> None:
        space, covered = space_of(prefetch), set()
        for pod in self._api.all("pods", space):
            owners = [each["uid"] for each in at(pod, "metadata.ownerReferences", [])]
            if prefetch["metadata"]["uid"] not in owners or at(pod, "metadata.deletionTimestamp"):
                continue
            node = pod["spec"]["nodeName"]
            if node in waiting and at(pod, "status.phase") != "Failed":
                covered.add(node)
            else:
                self._api.call("DELETE", "pods", name_of(pod), space)
        for node in sorted(waiting - covered):
            self._api.call("POST", "pods", "", space, _pod(prefetch, artifact, node, image))


def _pod(prefetch: Json, artifact: Json, node: str, image: str) -> Json:
    attributes = {
        "artifact": name_of(artifact),
        "artifactUID": artifact["metadata"]["uid"],
        "manifestDigest": at(artifact, "status.resolved.manifestDigest"),
    }
    csi = {"driver": DRIVER, "readOnly": True, "volumeAttributes": attributes}
    if secret := at(artifact, "spec.source.huggingFace.secretRef"):
        csi["nodePublishSecretRef"] = secret
    container = {
        "name": "warmup",
        "image": image,
        "command": ["sh", "-c", "find /model -type f -exec sha256sum {} +"],
        "volumeMounts": [{"name": "model", "mountPath": "/model", "readOnly": True}],
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
    }
    metadata = {
        "generateName": f"{name_of(prefetch)}-warmup-",
        "ownerReferences": owner(prefetch, GROUP, "ModelPrefetch"),
    }
    user = {"runAsNonRoot": True, "runAsUser": 65534, "seccompProfile": {"type": "RuntimeDefault"}}
    spec = {
        "nodeName": node,
        "tolerations": [{"operator": "Exists"}],
        "restartPolicy": "Never",
        "securityContext": user,
        "containers": [container],
        "volumes": [{"name": "model", "csi": csi}],
    }
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}


def _status(prefetch: Json, states: dict[str, str], copies: Json, now: float) -> Json:
    ready, downloading, lapsed = map([*states.values()].count, ("Ready", "Downloading", "Lapsed"))
    failures = [copies[node].get("reason", "") for node in states if states[node] == "Failed"]
    needed = at(prefetch, "spec.minReady") or len(states)
    found = conditions(
        prefetch,
        now,
        Progressing=(downloading > 0, "Counted", ""),
        Available=(ready >= needed > 0, "Counted", ""),
        Degraded=(bool(failures), "Counted", ", ".join(failures)),
        Lapsed=(ready < needed <= ready + lapsed, "Counted", f"{lapsed} copies lapsed"),
    )
    counts = {"desiredNodes": len(states), "readyNodes": ready, "downloadingNodes": downloading}
    return {**counts, "conditions": found}


def _usage(binding: Json, asked: list[Json], copies: dict[str, Json], now: float) -> Json:
    if not all(each.get("sizeBytes") for each in asked):
        return {"conditions": conditions(binding, now, OverQuota=(None, "Unmeasured", ""))}
    sizes = {each["manifestDigest"]: each["sizeBytes"] for each in asked}
    used = sum(size * len(copies[digest]) for digest, size in sizes.items())
    over = used > quantity(at(binding, "spec.quota.bytes"))
    found = conditions(binding, now, OverQuota=(over, "PastBudget" if over else "WithinBudget", ""))
    return {"usedBytes": str(used), "conditions": found}
