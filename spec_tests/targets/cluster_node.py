"""A node of a real cluster: its kubelet mounts for real Pods, and says in events what it was told.

A call that a test would send to the plugin itself becomes a Pod with the same attributes. What only
kubelet writes into a call, and what only root sees on the node, is nobody's to change or read here.
"""

from __future__ import annotations

import base64
import io
import re
import tarfile
from collections.abc import Mapping
from pathlib import PurePosixPath
from typing import Any, Final

from emulator.contracts import Json
from spec_tests import oracle
from spec_tests.nodes import SpecNode
from spec_tests.observe import CsiAnswer, MetricsPage, PublishCall
from spec_tests.oracle import ExpectedTree
from spec_tests.pods import VOLUME, Artifact, Pod, pod_manifest
from spec_tests.targets import Unsupported
from spec_tests.waiting import eventually, pause

_ANSWER: Final = re.compile(r"rpc error: code = (\w+) desc = (.*)", re.DOTALL)
_PATIENCE_SECONDS: Final = 180
_LOOK_SECONDS: Final = 0.2
_UNSEEN: Final = "nobody looks into a node of a real cluster, or breaks it"
_SHOW: Final = (
    "grep ' /model ' /proc/self/mountinfo; tar -C /model -cf - . | base64; echo end; "
    "exec sleep infinity"
)
"""What a container does: tell its mount and every file of it."""
_IMAGE: Final = "gpustack/mirrored-python:3.12-alpine"


class Absent:
    """Stands for what this target does not have; whoever asks for any of it hears why."""

    def __init__(self, why: str, **there: Any) -> None:
        """Remember the reason, and what is there all the same."""
        self._why = why
        self.__dict__.update(there)

    def __getattr__(self, name: str) -> Any:
        """Refuse.

        Raises:
            Unsupported: always.
        """
        raise Unsupported(self._why)


class NodePath(PurePosixPath):
    """A path on a node, which is a name here: no test looks at this machine's files instead."""

    def __getattr__(self, name: str) -> Any:
        """Refuse what a path on this machine could do.

        Raises:
            Unsupported: always, but for what the class asks itself.
        """
        if name.startswith("_"):
            raise AttributeError(name)
        raise Unsupported(_UNSEEN)

    def __fspath__(self) -> str:
        """Refuse.

        Raises:
            Unsupported: always; what asks for it opens a file.
        """
        raise Unsupported(_UNSEEN)


class ClusterNode(SpecNode):
    """One node, known by its objects and by the Pods on it."""

    _world: Any

    def __init__(self, world: Any, name: str) -> None:
        """Stand for a node that runs a plugin already."""
        self._world = world
        self._seat: Any = Absent(_UNSEEN)
        self.csi: Any = Absent("only kubelet reaches the plugin's socket")
        self.name = name
        self._told: dict[str, int] = {}
        self._pods: dict[tuple[str, str], tuple[PublishCall, Pod]] = {}
        self._counted_before = self._counters() if world.shape.plugins else {}

    def start_plugin(self) -> None:
        """Wait until the DaemonSet has started the next one."""
        self._world.seat.await_plugin(self.name)
        self._counted_before = {}

    def stop_plugin(self) -> None:
        """Refuse.

        Raises:
            Unsupported: always.
        """
        raise Unsupported("the DaemonSet starts another plugin as soon as one has ended")

    def restart_kubelet(self) -> None:
        """Refuse.

        Raises:
            Unsupported: always.
        """
        raise Unsupported("no kubelet of a real cluster is restarted")

    def restart_plugin(self) -> None:
        """Delete the plugin's Pod, and wait for the next one."""
        self._world.seat.end_plugin(self.name)
        self.start_plugin()

    def kill_plugin(self) -> None:
        """Delete the plugin's Pod without giving it time to end."""
        self._world.seat.end_plugin(self.name, grace_seconds=0)

    def metrics(self) -> MetricsPage:
        """Read the plugin's metrics; counters begin with the world, or with a newer plugin."""
        return MetricsPage(
            {
                key: value - self._counted_before.get(key, 0.0)
                for key, value in super().metrics().samples.items()
            }
        )

    def _counters(self) -> Mapping[Any, float]:
        return {
            key: value
            for key, value in super().metrics().samples.items()
            if key[0].endswith(("_total", "_count", "_sum", "_bucket"))
        }

    @property
    def pods_dir(self) -> Any:
        """Return kubelet's directory of Pods, by its usual name."""
        return NodePath("/var/lib/kubelet/pods")

    @property
    def url(self) -> str:
        """Return the plugin's port as the API server reaches it."""
        url: str = self._world.seat.plugin_url(self.name)
        return url

    def publish(self, call: PublishCall) -> CsiAnswer:
        """Have kubelet make this call for a Pod, and return the answer that it gets.

        Kubelet asks ever less often for a Pod that waits, and at once for another one.
        """
        _, pod = self._pods.get(_key(call), (call, None))
        if pod is not None and pod.phase() != "Running":
            self.unpublish(call)
        pod = self._pod(call)
        return eventually(
            lambda: self._answer(pod),
            f"kubelet says something about Pod {pod.name}",
            instead=pod.phase,
            patience_seconds=_PATIENCE_SECONDS,
        )

    def unpublish(self, call: PublishCall) -> CsiAnswer:
        """Delete the Pod, and return when kubelet has unmounted."""
        _, pod = self._pods.pop(_key(call), (call, None))
        if pod is not None:
            self._world.remove_pod(pod.namespace, pod.name)
        return CsiAnswer("OK")

    def mounted(self, call: PublishCall) -> list[Any]:
        """Return the mounts that the Pod's container sees."""
        _, pod = self._pods.get(_key(call), (call, None))
        if pod is None or pod.phase() != "Running":
            return []
        table, _ = self._shown(pod)
        return [
            Absent(_UNSEEN, target=call.target, read_only="ro" in line.split()[5].split(","))
            for line in table
        ]

    def read_all(self, call: PublishCall) -> dict[str, bytes]:
        """Return every file as the Pod's container sees it."""
        return self._shown(self._pods[_key(call)][1])[1]

    def read_pod(self, pod: Pod, path: str) -> bytes:
        """Return a file as the container of a running Pod sees it."""
        return self._shown(pod)[1][path]

    def _pod(self, call: PublishCall) -> Pod:
        """Return the Pod for a call; one that was made for another call is replaced."""
        before, pod = self._pods.get(_key(call), (call, None))
        if pod is not None and before == call:
            return pod
        _check(call)
        self.unpublish(call)
        namespace, name = _key(call)
        attributes = {k: v for k, v in call.context.items() if not k.startswith("csi.storage.")}
        nothing = Artifact("", namespace, "", "", ExpectedTree(()))
        manifest = pod_manifest(
            nothing, self.name, name=f"{name}-{self.name}", namespace=namespace, attributes={}
        )
        csi = manifest["spec"]["volumes"][0]["csi"]
        csi.update(volumeAttributes=attributes, readOnly=call.read_only)
        if call.secrets:
            csi["nodePublishSecretRef"] = {"name": self._secret(namespace, call.secrets)}
        made: Pod = self._world.run(manifest, self)
        self._pods[namespace, name] = (call, made)
        return made

    def _secret(self, namespace: str, secrets: Any) -> str:
        data = {key: base64.b64encode(value.encode()).decode() for key, value in secrets.items()}
        metadata = {"generateName": "presented-", "namespace": namespace}
        body = {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data}
        name: str = self._world.api.create(body)["metadata"]["name"]
        return name

    def _answer(self, pod: Pod) -> CsiAnswer | None:
        """Return what kubelet was told since the last look; OK when the Pod runs."""
        if said := self._said(pod):
            return said
        if pod.phase() == "Running":
            return CsiAnswer("OK")
        pause(_LOOK_SECONDS)
        return None

    def _said(self, pod: Pod) -> CsiAnswer | None:
        """Return an answer of the plugin's that stands in an event and was not returned before."""
        for event in self._world.api.list("v1", "Event", namespace=pod.namespace):
            said = _ANSWER.search(event["message"])
            if event["involvedObject"].get("uid") != pod.uid or not said:
                continue
            uid, count = event["metadata"]["uid"], event.get("count") or 1
            if count > self._told.get(uid, 0):
                self._told[uid] = count
                return CsiAnswer(re.sub(r"(?<=[a-z])(?=[A-Z])", "_", said[1]).upper(), said[2])
        return None

    def _shown(self, pod: Pod) -> tuple[list[str], dict[str, bytes]]:
        """Return what the container said: lines of its mount table, and files by path."""

        def ask() -> list[str]:
            where = f"/api/v1/namespaces/{pod.namespace}/pods/{pod.name}/log"
            lines: list[str] = self._world.api.text(where).splitlines()
            pause(_LOOK_SECONDS)
            return lines if "end" in lines else []

        said = eventually(ask, f"Pod {pod.name} reads", patience_seconds=_PATIENCE_SECONDS)
        table = [line for line in said if " /model " in line]
        packed = base64.b64decode("".join(said[len(table) : said.index("end")]))
        with tarfile.open(fileobj=io.BytesIO(packed)) as archive:
            members = [member for member in archive if member.isfile()]
            files = {member.name: archive.extractfile(member) for member in members}
            shown = {name[2:]: file.read() for name, file in files.items() if file}
        return table, {name: self._world.marked(content) for name, content in shown.items()}


def container() -> Json:
    """Return what a Pod's container is here, beside its name and its mount."""
    return {"image": _IMAGE, "command": ["sh", "-c", _SHOW]}


def _key(call: PublishCall) -> tuple[str, str]:
    """Return namespace and name of the Pod that a call is for."""
    return call.context.get(oracle.POD_NAMESPACE, ""), call.context.get(oracle.POD_NAME, "")


def _check(call: PublishCall) -> None:
    """Refuse a call that no kubelet makes.

    Raises:
        Unsupported: it differs in what is kubelet's own.
    """
    whole = call.context.get(oracle.EPHEMERAL) == "true" and all(
        call.context.get(key) for key in (oracle.POD_NAMESPACE, oracle.POD_NAME, oracle.POD_UID)
    )
    usual = call.capability == "mount" and call.target.parts[-2:] == (VOLUME, "mount")
    if not whole or not usual:
        raise Unsupported("kubelet never makes such a call")
