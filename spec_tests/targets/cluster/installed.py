"""The installation on a cluster: its programs, and changes to it that are always undone.

Before an object is changed, a Secret in the operator namespace notes how to restore it, and what
the suite creates bears a label. So after a run that was killed, the next one puts everything back.
"""

import base64
import json
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from copy import deepcopy
from functools import cached_property
from typing import Any, Final

from emulator.contracts import DeleteOptions, Json
from emulator.errors import ApiError
from spec_tests import contract
from spec_tests.targets import ProgramExited, Unsupported
from spec_tests.targets.cluster.kubernetes_api import MARK, KubernetesClient
from spec_tests.targets.manifest import MODEL_MANAGER, WORKER, ImplementationManifest
from spec_tests.waiting import WaitTimeout, eventually

_SPACE: Final = contract.OPERATOR_NAMESPACE
JOURNAL: Final = "conformance-undo"
_ADMISSION: Final = "admissionregistration.k8s.io/v1"
RBAC: Final = "rbac.authorization.k8s.io/v1"
_CALLERS: Final = (
    (_ADMISSION, "ValidatingWebhookConfiguration"),
    (_ADMISSION, "MutatingWebhookConfiguration"),
    ("apiregistration.k8s.io/v1", "APIService"),
)
_CREATED: Final = (
    *((contract.API, kind) for kind in ("ModelPrefetch", "ModelStore", "NodeModelStore")),
    *((RBAC, kind) for kind in ("ClusterRoleBinding", "ClusterRole", "RoleBinding", "Role")),
    *(("v1", kind) for kind in ("Pod", "ConfigMap", "ServiceAccount", "Node", "Namespace")),
    ("apiextensions.k8s.io/v1", "CustomResourceDefinition"),
    ("storage.k8s.io/v1", "StorageClass"),
)
_REQUIRED: Final = "requiredDuringSchedulingIgnoredDuringExecution"
_TIMEOUT_SECONDS: Final = 300
_PROBE: Final = {
    "apiVersion": contract.API,
    "kind": "ModelArtifact",
    "metadata": {"generateName": "probe-", "namespace": "default"},
    "spec": {"source": {"persistentVolumeClaim": {"claimName": "absent"}}},
}


def ports(containers: Iterable[Json]) -> dict[str, int]:
    """Return the ports that containers declare, by name."""
    declared = [port for each in containers for port in each.get("ports") or ()]
    return {port["name"]: port["containerPort"] for port in declared if "name" in port}


def is_observed(found: Json) -> bool:
    """Return whether an object's observedGeneration is its current generation."""
    seen = (found.get("status") or {}).get("observedGeneration")
    return bool(seen == found["metadata"]["generation"])


class ClusterTimeout(RuntimeError):
    """The cluster has not done what the suite needs; unlike a `WaitTimeout`, it fails no rule."""


def within_minutes(probe: Any, what: str) -> Any:
    """Poll for long enough that a Pod can start or end. Raises ClusterTimeout."""
    try:
        return eventually(probe, what, timeout_seconds=_TIMEOUT_SECONDS, interval_seconds=0.3)
    except WaitTimeout:
        raise ClusterTimeout(f"{what}: not within {_TIMEOUT_SECONDS} s") from None


class Installed:
    """Inspects, changes and restores the installed worker Deployment and plugin DaemonSet.

    They are found by the ServiceAccounts that the manifest names.
    """

    def __init__(self, client: KubernetesClient, manifest: ImplementationManifest) -> None:
        self._client = client
        self._accounts = manifest.accounts
        self._cache_host_path = manifest.cache_host_path

    @cached_property
    def template(self) -> Json:
        """Return the template of the plugin's Pods."""
        template: Json = self._workload("DaemonSet", MODEL_MANAGER)["spec"]["template"]
        return template

    @property
    def host_paths(self) -> list[str]:
        """Return the folders of a node that the plugin's Pod mounts."""
        return [v["hostPath"]["path"] for v in self.template["spec"]["volumes"] if "hostPath" in v]

    @property
    def kubelet_dir(self) -> str:
        """Return kubelet's directory: the one above the plugins' sockets."""
        for path in self.host_paths:
            if "/plugins" in path:
                return path.partition("/plugins")[0]
        raise Unsupported("the plugin's DaemonSet mounts none of kubelet's folders for plugins")

    @property
    def cache_root(self) -> str:
        """Return the cache's host path: the manifest's, or the only one outside kubelet's."""
        found = [p for p in self.host_paths if not f"{p}/".startswith(f"{self.kubelet_dir}/")]
        if self._cache_host_path in found:
            return self._cache_host_path
        if self._cache_host_path or len(found) != 1:
            raise Unsupported(f"set cache-host-path in the manifest to one of {found}")
        return found[0]

    @property
    def lent_disk(self) -> str:
        """Return the host path of the tmpfs that replaces a node's cache in a privileged run."""
        return f"{self.kubelet_dir}/conformance-cache"

    def nodes(self) -> list[str]:
        """Return the nodes on which a plugin runs."""
        running = (pod for pod in self._pods(MODEL_MANAGER) if pod["status"]["phase"] == "Running")
        return sorted({pod["spec"]["nodeName"] for pod in running})

    def stop_worker(self) -> None:
        """Scale the worker to zero, and wait until its Pods are gone."""
        self._stop(self._workload("Deployment", WORKER), {"replicas": 0}, WORKER)

    def start_worker(self) -> None:
        """Restore the worker's number of replicas, and wait until it serves."""
        for step in self._journal():
            if step["kind"] == "Deployment" and "replicas" in step["undo"]["spec"]:
                self._undo(step)
        self._await_worker()

    @contextmanager
    def seeded(self, seeds: Mapping[str, str]) -> Iterator[None]:
        """Run the worker with more environment variables during a block.

        Raises:
            ProgramExited: it does not start with them.
        """
        worker = self._workload("Deployment", WORKER)
        added = [{"name": name, "value": value} for name, value in seeds.items()]
        containers = []
        for container in worker["spec"]["template"]["spec"]["containers"]:
            kept = [each for each in container.get("env", ()) if each["name"] not in seeds]
            containers.append(container | {"env": kept + added})
        old = {pod["metadata"]["uid"] for pod in self._pods(WORKER)}

        def serves() -> bool:
            for pod in self._pods(WORKER):
                if pod["metadata"]["uid"] not in old:
                    self._check_running(pod)
            return self._serves()

        with self.restoring():
            self.patch(worker, {"spec": {"template": {"spec": {"containers": containers}}}})
            within_minutes(serves, "the worker starts or exits")
            yield

    def _check_running(self, pod: Json) -> None:
        """Raise ProgramExited if a container of a worker's Pod has exited."""
        for status in pod["status"].get("containerStatuses", ()):
            if "terminated" in status["state"] or status["restartCount"]:
                path = f"/api/v1/namespaces/{_SPACE}/pods/{pod['metadata']['name']}/log"
                path += f"?container={status['name']}"
                # kubelet may restart the container at any moment, which begins a new log.
                log = self._client.text(path) + self._client.text(f"{path}&previous=true")
                raise ProgramExited(f"the worker has exited:\n{log[-2000:]}", log)

    def keep_plugins_off(self, nodes: Collection[str]) -> None:
        """Let the DaemonSet avoid exactly these nodes, and wait until their plugins have ended."""
        affinity = self.template["spec"].get("affinity", {}).get("nodeAffinity", {})
        avoided = [{"key": "metadata.name", "operator": "NotIn", "values": [n]} for n in nodes]
        terms = [
            term | {"matchFields": [*term.get("matchFields", ()), *avoided]}
            for term in affinity.get(_REQUIRED, {}).get("nodeSelectorTerms", [{}])
        ]
        if nodes:
            required = {"nodeSelectorTerms": terms}
        else:
            required = affinity.get(_REQUIRED)
        spec = {
            "updateStrategy": {"type": "OnDelete"},  # The plugins of other nodes keep running.
            "template": {"spec": {"affinity": {"nodeAffinity": {_REQUIRED: required}}}},
        }
        self.patch(self._workload("DaemonSet", MODEL_MANAGER), {"spec": spec})
        within_minutes(lambda: set(nodes).isdisjoint(self.nodes()), "the plugin has ended")

    def settings(self) -> Json:
        """Return the Secret of the Settings, creating it if needed."""
        metadata = {"name": contract.SETTINGS_SECRET, "namespace": _SPACE}
        secret = {"apiVersion": "v1", "kind": "Secret", "metadata": metadata}
        return {"data": {}, **self._client.apply(secret)}

    def keep_settings(self) -> None:
        """Save the Settings in the undo journal, because tests change them."""
        self.keep(self.settings())

    def point_at_hub(self, settings: Mapping[str, str]) -> None:
        """Store Settings with a Hugging Face endpoint, and wait until the nodes have applied it."""
        self._client.change(self.settings(), {"stringData": settings})
        url = settings[contract.HUB_ENDPOINT_SETTING]
        nodes = self.nodes()

        def applied() -> bool:
            return all(
                is_observed(store) and store["spec"]["hub"].get("huggingFaceEndpoint") == url
                for store in self._client.list(contract.API, "NodeModelStore")
                if store["metadata"]["name"] in nodes
            )

        within_minutes(applied, "nodes follow the Settings")

    def reset_settings(self, before: Json) -> bool:
        """Restore the Settings Secret to `before`, and return whether it had changed."""
        if self.settings()["data"] == before["data"]:
            return False
        defaults = self._store_settings(before)
        default = defaults.get(contract.HUB_ENDPOINT_SETTING)
        if default:
            within_minutes(lambda: self._endpoints() <= {default}, "nodes leave the tests' hub")
        self._client.change(before, {"data": dict.fromkeys(defaults)})
        return True

    def _store_settings(self, before: Json) -> dict[str, str]:
        """Restore the Settings Secret to `before`; return the Settings left at their defaults.

        A Setting of `PROTECTION_DEFAULTS` that was added since gets its default, and stays.
        """
        added = self.settings()["data"].keys() - before["data"].keys()
        defaults = {k: value for k, value in contract.PROTECTION_DEFAULTS.items() if k in added}
        data = {**dict.fromkeys(added), **before["data"]}
        self._client.change(before, {"data": data, "stringData": defaults})
        return defaults

    def _endpoints(self) -> set[str]:
        hubs = [store["spec"]["hub"] for store in self._client.list(contract.API, "NodeModelStore")]
        return {hub.get("huggingFaceEndpoint", "") for hub in hubs} - {""}

    def stand_down(self) -> None:
        """Stop the worker and the plugins, and delete the worker's webhooks and APIServices.

        The suite can then write objects in the worker's place. `restore` undoes this.
        """
        for kind in _CALLERS:
            for found in self._client.list(*kind):
                callers = [hook["clientConfig"] for hook in found.get("webhooks") or ()]
                services = [each.get("service") or {} for each in (*callers, found.get("spec", {}))]
                if any(service.get("namespace") == _SPACE for service in services):
                    self.keep(found)
                    self._client.remove(found)
        self.stop_worker()
        nowhere = {"template": {"spec": {"nodeSelector": {MARK: "nowhere"}}}}
        self._stop(self._workload("DaemonSet", MODEL_MANAGER), nowhere, MODEL_MANAGER)

    def move_caches(self, folder: str) -> None:
        """Restart the plugins with another folder of their nodes as the cache."""
        moved = {"hostPath": {"path": folder, "type": "Directory"}}
        volumes = []
        for volume in self.template["spec"]["volumes"]:
            if volume.get("hostPath", {}).get("path") == self.cache_root:
                volumes.append(volume | moved)
            else:
                volumes.append(volume)
        old = self._pods(MODEL_MANAGER)
        containers = [
            _with_other_root(container, self.cache_root)
            for container in self.template["spec"]["containers"]
        ]
        spec = {"template": {"spec": {"volumes": volumes, "containers": containers}}}
        self.patch(self._workload("DaemonSet", MODEL_MANAGER), {"spec": spec})
        self._replace_plugins(old)

    @property
    def is_down(self) -> bool:
        """Return whether the suite has changed the plugins' DaemonSet, as `stand_down` does."""
        return any(step["kind"] == "DaemonSet" for step in self._journal())

    def keep(self, found: Json) -> None:
        """Save an object in the undo journal, before it is deleted or replaced."""
        kept = ("name", "namespace", "labels", "annotations")
        metadata = {key: value for key, value in found["metadata"].items() if key in kept}
        self._write([*self._journal(), {**found, "metadata": metadata}])

    def patch(self, found: Json, patch: Json) -> None:
        """Change an object by a merge patch, and note the patch that undoes it."""
        step = {key: found[key] for key in ("apiVersion", "kind")}
        step["metadata"] = {"name": found["metadata"]["name"], "namespace": _SPACE}
        self._write([*self._journal(), {**step, "undo": _inverse(found, patch)}])
        self._client.change(found, patch)

    @contextmanager
    def restoring(self) -> Iterator[None]:
        """Undo, at the end of the block, the changes that `keep` and `patch` recorded in it."""
        before = len(self._journal())
        try:
            yield
        finally:
            self._undo_from(before)

    def restore(self) -> None:
        """Undo all changes, and delete all that any run of the suite has created."""
        fake_nodes = [node["metadata"]["name"] for node in self._marked(("v1", "Node"))]
        for kind in _CREATED:
            for found in self._marked(kind):
                # A privileged Pod cleans its node before it ends; Pods of fake nodes never end.
                grace = 30 if found.get("spec", {}).get("hostPID") else 0
                self._client.remove(found, DeleteOptions(grace_period_seconds=grace))
        self._client.finalize_pods(fake_nodes, include_running=True)
        self._undo_from(0)
        for artifact in self._client.list(contract.API, "ModelArtifact"):
            self._client.release(artifact)
        within_minutes(lambda: not any(map(self._marked, _CREATED)), "the suite's objects are gone")

    def _marked(self, kind: tuple[str, str]) -> list[Json]:
        try:
            return self._client.list(*kind, labels=MARK)
        except (ApiError, KeyError) as error:
            if isinstance(error, ApiError) and error.code != 404:
                raise
            return []  # the implementation does not define the kind

    def _undo_from(self, first: int) -> None:
        steps = self._journal()
        ours = steps[first:]
        if not ours:
            return
        old = self._pods(MODEL_MANAGER)
        # Objects first: a worker that starts looks for its webhook configurations.
        ordered = sorted(ours, key=lambda step: "undo" not in step)
        for step in reversed(ordered):
            self._undo(step)
        self._write(steps[:first])
        self._await_worker()
        for step in ours:
            if step["kind"] == "Secret":  # the worker has seen the stored defaults: remove them
                self.reset_settings(step)
        if any(step["kind"] == "DaemonSet" for step in ours):
            self._replace_plugins(old)

    def _replace_plugins(self, old: list[Json]) -> None:
        """Delete these plugin Pods all at once, and wait for the DaemonSet to replace them."""
        for pod in old:
            self._client.remove(pod)
        within_minutes(self._has_plugins, "the plugins are back")

    def _undo(self, step: Json) -> None:
        try:
            if "undo" in step:
                self._client.change(step, step["undo"])
            elif step["kind"] == "Secret":
                self._store_settings(step)
            else:
                self._client.put_back(step)
        except ApiError as error:
            if error.code not in {404, 409}:
                raise

    def _await_worker(self) -> None:
        try:
            within_minutes(self._serves, "the worker is back")
        except ClusterTimeout:
            statuses = (pod["status"].get("containerStatuses", ()) for pod in self._pods(WORKER))
            if any(status["restartCount"] for each in statuses for status in each):
                raise ProgramExited("the worker exits after its start: see its log") from None
            raise

    def _serves(self) -> bool:
        worker = self._workload("Deployment", WORKER)
        services = [
            service
            for service in self._client.list(*_CALLERS[-1])
            if (service["spec"].get("service") or {}).get("namespace") == _SPACE
        ]
        available = ([c["status"] for c in s["status"].get("conditions", ())] for s in services)
        counts = {worker["status"].get(key, 0) for key in ("readyReplicas", "updatedReplicas")}
        # A Pod of an earlier template that is still ending may hold the Lease.
        counts.add(sum(p["status"]["phase"] in {"Pending", "Running"} for p in self._pods(WORKER)))
        ready = is_observed(worker) and counts == {worker["spec"]["replicas"]}
        if not ready or any(statuses != ["True"] for statuses in available):
            return False
        # A Service refuses connections until kube-proxy has learned that its Pods are ready.
        return worker["spec"]["replicas"] == 0 or self._client.reaches_webhooks(_PROBE)

    def _has_plugins(self) -> bool:
        found = self._workload("DaemonSet", MODEL_MANAGER)
        status = found["status"]
        reporting = sum(map(is_observed, self._client.list(contract.API, "NodeModelStore")))
        return bool(
            is_observed(found)
            and not any(
                pod["metadata"].get("deletionTimestamp") for pod in self._pods(MODEL_MANAGER)
            )
            and status.get("updatedNumberScheduled", 0) == status["numberReady"]
            and reporting >= status["numberReady"] == status["desiredNumberScheduled"]
        )

    def _stop(self, workload: Json, spec: Json, program: str) -> None:
        self.patch(workload, {"spec": spec})
        within_minutes(lambda: not self._pods(program), f"the {program} has ended")

    def _pods(self, program: str) -> list[Json]:
        fields = f"spec.serviceAccountName={self._accounts.get(program, 'default')}"
        pods = self._client.list("v1", "Pod", namespace=_SPACE, fields=fields)
        return [pod for pod in pods if pod["metadata"].get("ownerReferences")]

    def _workload(self, kind: str, program: str) -> Json:
        account = self._accounts.get(program)
        for found in self._client.list("apps/v1", kind, namespace=_SPACE):
            if found["spec"]["template"]["spec"].get("serviceAccountName") == account:
                return found
        raise Unsupported(f"no {kind} in {_SPACE} runs as the {program}'s account")

    def _journal(self) -> list[Json]:
        found = self._client.list(
            "v1", "Secret", namespace=_SPACE, fields=f"metadata.name={JOURNAL}"
        )
        if not found:
            return []
        steps: list[Json] = json.loads(base64.b64decode(found[0]["data"]["steps"]))
        return steps

    def _write(self, steps: list[Json]) -> None:
        metadata = {"name": JOURNAL, "namespace": _SPACE}
        data = {"steps": base64.b64encode(json.dumps(steps).encode()).decode()}
        journal = {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data}
        if steps:
            self._client.put_back(journal)
        else:
            self._client.remove(journal)


def _with_other_root(container: Json, root: str) -> Json:
    """Return a plugin's container with its cache at `ROOT/conformance` in place of `root`.

    It is unchanged if its command line does not name `root`, or if another field needs that path.

    A plugin that finds another disk at its usual path may report that its cache was lost.
    """

    def move(word: str) -> str:
        if word.rpartition("=")[2] == root:
            return f"{word}/conformance"
        return word

    moved = deepcopy(container)
    for key in moved.keys() & {"command", "args"}:
        moved[key] = list(map(move, moved[key]))
    if moved == container:
        return container
    for entry in (*moved.get("volumeMounts", ()), *moved.get("env", ())):
        for key in entry.keys() & {"mountPath", "value"}:
            entry[key] = move(entry[key])
    # Any other mention, such as a probe's file or a volume below the root, needs the usual path.
    mention = rf'(?<![\w.-]){re.escape(root)}(?![\w.-]|/conformance")'
    if re.search(mention, json.dumps(moved)):
        return container
    return moved


def _inverse(before: Json, patch: Json) -> Json:
    """Return the merge patch that undoes `patch` on the object `before`."""
    undo: Json = {}
    for key, value in patch.items():
        if isinstance(value, dict) and key in before:
            undo[key] = _inverse(before[key], value)
        else:
            undo[key] = before.get(key)
    return undo
