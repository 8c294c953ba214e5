"""The demo's steps: resolve an artifact, mount it in three Pods, and refuse a fourth.

A failed check is printed and recorded in the `Outcome`; a step that cannot go on raises an error.
"""

from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Final

from conformance.demo.cluster import NODES, DemoCluster, new_object
from conformance.demo.model import Model, RemoteHub
from conformance.demo.outcome import Outcome
from conformance.demo.screen import Screen
from conformance.demo.weights import has_digest, tensor_sizes
from gpustack_delivery.api_types.artifact import ModelArtifact
from gpustack_delivery.api_types.resources import GROUP, STORED_VERSION, Json
from gpustack_delivery.decisions.pods.rendering import volume
from gpustack_delivery.errors import ExternalError, ResolutionReason

API: Final = f"{GROUP}/{STORED_VERSION}"
ARTIFACT: Final = "model"
OWNER: Final = "team-a"
STRANGER: Final = "team-b"
RESOLVE_SECONDS: Final = 300.0
EVENT_SECONDS: Final = 60.0
STALL_SECONDS: Final = 600.0
"""How long a download may make no progress. Its total time has no limit."""
_TOKEN_SECRET: Final = "hub-token"  # noqa: S105 - an object's name
_UNRESOLVED: Final = frozenset(ResolutionReason) - {ResolutionReason.SECRET_NOT_FOUND}


def run_steps(demo: DemoCluster, model: Model, screen: Screen) -> Outcome:
    """Run all steps and return what they measured.

    Raises:
        ExternalError: the artifact is not resolved, a download failed, or a step timed out.
    """
    return _Steps(demo, model, screen).run_steps()


class _Steps:
    def __init__(self, demo: DemoCluster, model: Model, screen: Screen) -> None:
        self._demo = demo
        self._model = model
        self._screen = screen
        self._client = demo.cluster.client
        self._outcome = Outcome(model.selection.repository, kernel_mounts=demo.kernel_mounts)
        self._volume: Json = {}

    def run_steps(self) -> Outcome:
        self._open_cluster()
        self._resolve()
        self._deliver()
        self._share()
        self._deliver_from_peer()
        self._refuse()
        self._summarize()
        return self._outcome

    def _check(self, text: str, *, ok: bool) -> None:
        self._screen.check(text, ok=ok)
        if not ok:
            self._outcome.broken.append(text)

    # steps

    def _open_cluster(self) -> None:
        demo = self._demo
        screen = self._screen
        screen.heading("An emulated Kubernetes of two nodes, with the chart installed")
        with screen.waiting("starting the worker and the plugins"):
            self._outcome.hub = demo.install(self._model)
        self._outcome.emulated_hub = isinstance(self._model.origin, Path)
        for namespace in (OWNER, STRANGER):
            self._client.create(new_object("v1", "Namespace", namespace))
        screen.say(f"the nodes' caches are in {demo.cluster.folder} until the demo ends")
        if demo.kernel_mounts:
            screen.say("mounts by the kernel, in a private mount namespace")
        else:
            screen.say("mounts by an emulated table (not root)")

    def _resolve(self) -> None:
        model = self._model
        screen = self._screen
        outcome = self._outcome
        screen.heading(f"A ModelArtifact names {model.selection}")
        artifact = new_object(API, "ModelArtifact", ARTIFACT, OWNER)
        artifact["spec"] = model.selection.to_spec(self._store_token())
        for field in ("allowPatterns", "ignorePatterns"):
            if field in artifact["spec"]:
                screen.say(f"{field}: {artifact['spec'][field]}")
        if model.note:
            screen.say(model.note)
        self._client.create(artifact)
        with screen.waiting(f"the worker asks {outcome.hub}"):
            found = self._demo.until(self._resolved, "the artifact is resolved", RESOLVE_SECONDS)
        resolved = found["status"]["resolved"]
        outcome.commit = resolved["revision"]
        outcome.digest = resolved["manifestDigest"]
        outcome.file_count = resolved["fileCount"]
        outcome.model_bytes = resolved["sizeBytes"]
        screen.say(f"commit {outcome.commit}")
        screen.say(outcome.digest)
        self._check(
            f"resolved to what the hub lists: {outcome.size}",
            ok=outcome.digest == model.manifest.digest,
        )
        self._volume = volume(ModelArtifact.from_wire(found), "model")

    def _deliver(self) -> None:
        self._screen.heading("A first Pod waits while node-a downloads from the hub")
        self._read_mount(self._download_for("first", "node-a"))

    def _share(self) -> None:
        self._screen.heading("A second Pod on node-a shares that copy")
        before = self._demo.received("node-a")
        self._run_pod("second", "node-a", "hit", lambda _done_bytes: None)
        self._check("it runs; nothing was downloaded", ok=self._demo.received("node-a") == before)

    def _deliver_from_peer(self) -> None:
        self._screen.heading("A third Pod waits while node-b takes the model from node-a")
        self._until_reported("node-a")
        self._read_mount(self._download_for("third", "node-b"))

    def _refuse(self) -> None:
        self._screen.heading("A Pod of another namespace names the same digest")
        before = self._demo.mounts("node-a")
        pod = self._create_pod("stranger", "node-a", STRANGER)
        events = self._demo.until(
            lambda: self._failed_mounts(pod), "the refusal is recorded", EVENT_SECONDS
        )
        self._screen.paragraph(f"FailedMount: {events[0]}")
        self._count_mount("node-a", "denied", before)
        refused = any("PermissionDenied" in event for event in events)
        self._check("refused: the digest is on the node, and is no authorization", ok=refused)
        self._client.delete("v1", "Pod", "stranger", namespace=STRANGER)

    def _summarize(self) -> None:
        screen = self._screen
        outcome = self._outcome
        self._until_reported("node-b")
        stores = self._demo.table(f"/apis/{GROUP}/v1/nodemodelstores")
        outcome.received = {node: self._demo.received(node) for node in NODES}
        screen.heading("Summary")
        outcome.show(screen)
        screen.say("$ kubectl get nodemodelstores")
        screen.table(stores)
        screen.say("")
        hub_bytes = outcome.total_bytes("hub")
        self._check(
            f"the hub sent it once: {hub_bytes:,} bytes for a model of {outcome.model_bytes:,}",
            ok=hub_bytes <= outcome.model_bytes and not outcome.received["node-b"]["hub"],
        )
        self._check(
            "three Pods on two nodes mount it read-only; a stranger's Pod cannot",
            ok=outcome.mounts == {"materialized": 2, "hit": 1, "denied": 1},
        )
        if not outcome.ok:
            screen.check(f"checks that failed: {len(outcome.broken)}", ok=False)

    # actions

    def _store_token(self) -> str:
        """Put the user's token into a Secret, as a tenant would; return its name, or ""."""
        origin = self._model.origin
        if not isinstance(origin, RemoteHub) or origin.token is None:
            return ""
        secret = new_object("v1", "Secret", _TOKEN_SECRET, OWNER)
        self._client.create(secret | {"stringData": {"token": origin.token.reveal()}})
        self._screen.say(f"secretRef: {_TOKEN_SECRET}, which holds your token")
        return _TOKEN_SECRET

    def _create_pod(self, name: str, node: str, namespace: str = OWNER) -> Json:
        pod = new_object("v1", "Pod", name, namespace)
        csi = dict(self._volume["csi"])
        if namespace != OWNER:
            csi.pop("nodePublishSecretRef", None)  # a stranger has no token
        mount = {"name": "model", "mountPath": "/model", "readOnly": True}
        pod["spec"] = {
            "nodeName": node,
            "containers": [{"name": "server", "image": "server", "volumeMounts": [mount]}],
            "volumes": [self._volume | {"csi": csi}],
        }
        return self._client.create(pod)

    def _download_for(self, name: str, node: str) -> Json:
        """Run a Pod, and show its node's download progress until it starts."""
        size_bytes = self._outcome.model_bytes
        with self._screen.progress_bar(node) as bar:
            bar(0, size_bytes)
            pod = self._run_pod(name, node, "materialized", lambda done: bar(done, size_bytes))
            bar(size_bytes, size_bytes)
        return pod

    def _run_pod(self, name: str, node: str, result: str, show: Callable[[int], None]) -> Json:
        """Create a Pod, wait until it runs, and record the wait in the outcome.

        `result` is the expected label in the plugin's mount counter. `show` is called with the
        bytes downloaded so far.
        """
        clock = self._demo.cluster.clock
        before = self._demo.mounts(node)
        began = clock.monotonic()
        pod = self._create_pod(name, node)
        done_bytes = 0

        def moved() -> bool:
            nonlocal done_bytes
            entry = self._entry(node)
            if entry.get("state") == "Failed":
                raise ExternalError(
                    f"the download on {node} failed: {entry['reason']}: {entry['message']}"
                )
            earlier = done_bytes
            for download in self._demo.downloads(node):
                done_bytes = download["downloadedBytes"]
            show(done_bytes)
            return done_bytes != earlier or self._is_running(pod)

        while not self._is_running(pod):
            self._demo.pause()
            self._demo.until(moved, f"Pod {name} runs or its download moves", STALL_SECONDS)
        self._outcome.waits[name] = (node, clock.monotonic() - began)
        self._count_mount(node, result, before)
        return pod

    def _read_mount(self, pod: Json) -> None:
        mount = self._demo.nodes[pod["spec"]["nodeName"]].pod_mount(pod)
        manifest = self._model.manifest
        read_bytes = 0
        with self._screen.progress_bar("reading", transient=True) as bar:

            def on_read(count: int) -> None:
                nonlocal read_bytes
                read_bytes += count
                bar(read_bytes, manifest.size_bytes)

            same_paths = set(mount.files()) == {entry.path for entry in manifest.entries}
            same = same_paths and all(
                has_digest(mount.folder / entry.path, entry, on_read) for entry in manifest.entries
            )
        self._check("it runs; every file read through the mount has the hub's hash", ok=same)
        sizes: list[int] = []
        for path in mount.files():
            if path.endswith(".safetensors"):
                sizes += tensor_sizes(mount.folder / path)
        if sizes:
            self._screen.say(f"  {len(sizes):,} tensors, {sum(sizes):,} parameters")
        try:
            mount.write("intruder", b"")
        except OSError as error:
            self._check(f"writing is refused: {error.strerror}", ok=True)
        else:
            self._check("writing is refused", ok=False)

    def _count_mount(self, node: str, result: str, before: Counter[str]) -> None:
        """Add one mount to the outcome if the node's counter for `result` has risen.

        The counter itself may have risen by more, because kubelet retries.
        """
        if self._demo.mounts(node)[result] > before[result]:
            self._outcome.mounts[result] = self._outcome.mounts.get(result, 0) + 1

    # observations

    def _resolved(self) -> Json | None:
        artifact = self._client.get(API, "ModelArtifact", ARTIFACT, namespace=OWNER)
        for condition in (artifact.get("status") or {}).get("conditions") or ():
            if condition["type"] == "Resolved" and condition["status"] == "True":
                return artifact
            if condition["type"] == "Resolved" and condition["reason"] in _UNRESOLVED:
                raise ExternalError(
                    f"{self._model.selection} is not resolved: {condition['message']}"
                )
        return None

    def _is_running(self, pod: Json) -> bool:
        now = self._client.get("v1", "Pod", pod["metadata"]["name"], namespace=OWNER)
        return bool(now["status"].get("phase") == "Running")

    def _failed_mounts(self, pod: Json) -> list[str]:
        events = self._client.list("v1", "Event", namespace=pod["metadata"]["namespace"])
        return [
            event["message"]
            for event in events
            if event["reason"] == "FailedMount"
            and event["involvedObject"].get("uid") == pod["metadata"]["uid"]
        ]

    def _entry(self, node: str) -> Json:
        """Return the model's entry in a node's status, or {} if it has none."""
        for store in self._client.list(API, "NodeModelStore"):
            entries: list[Json] = (store.get("status") or {}).get("models") or []
            for entry in entries:
                if store["metadata"]["name"] == node and entry["digest"] == self._outcome.digest:
                    return entry
        return {}

    def _until_reported(self, node: str) -> None:
        def reported() -> bool:
            return self._entry(node).get("state") == "Ready"

        self._demo.until(reported, f"{node} reports the model", EVENT_SECONDS)
