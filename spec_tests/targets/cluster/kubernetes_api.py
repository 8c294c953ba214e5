"""A client of a real API server, with the interface of the emulator's client.

Objects that a test creates are deleted after it. Of the cluster's existing objects, a test may
change only the Settings and the NodeModelStores, which the worker restores.
"""

import builtins
from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager, ExitStack
from types import SimpleNamespace
from typing import Any, Final
from urllib.parse import urlencode

from emulator.client import APPLY, MERGE
from emulator.contracts import DeleteOptions, Json, Patch
from emulator.errors import ApiError
from emulator.state import HEARTBEAT_SECONDS
from spec_tests import contract
from spec_tests.observe import UserClient, fetch, impersonation_headers
from spec_tests.targets import Unsupported
from spec_tests.targets.cluster.watching import Events, watch_from
from spec_tests.waiting import eventually, pause

_GONE_SECONDS: Final = 120
_KUBELET_SECONDS: Final = 60
_RESTORED: Final = {"CSIDriver", "ValidatingWebhookConfiguration"}
"""Kinds of the installation that a test may delete, and create again."""
MARK: Final = "conformance.gpustack.ai/created"
"""The label of what the suite creates outside its namespaces."""
_JSON: Final = "application/json"


class ProxyUserClient(UserClient):
    """A `UserClient` behind `kubectl proxy`; the user "" is the kubeconfig's own."""

    def __init__(self, url: str, user: str = "", extra: Mapping[str, str] | None = None) -> None:
        self._server = url
        self._context = None
        self._headers = {"Content-Type": _JSON, **impersonation_headers(user, extra or {})}

    def watch_events(self, path: str, count: int, accept: str = _JSON) -> list[Json]:
        """Return the first events of a watch.

        Raises:
            Unsupported: etcd is older than 3.4.25, and its API server begins no such watch.
        """
        events = super().watch_events(path, count, accept)
        message = str(events[0]["object"].get("message", ""))
        if "RequestWatchProgress" in message or "Too large resource version" in message:
            raise Unsupported("the cluster's etcd is too old for a watch without a version")
        return events


class KubernetesClient:
    """The part of `emulator.client.Client` that tests use."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.guarded = True
        """Whether the worker's webhooks are in force."""
        self.keep: Callable[[Json], None] | None = None
        """Saves an installed object before a test changes it. If None, no test may change one."""
        self._api = self.as_user("", {})
        self._resources: dict[tuple[str, str], Json] = {}
        self._created: list[tuple[str, str, str, str]] = []
        self.namespaces: list[str] = []
        """The namespaces that tests created."""
        self.api = SimpleNamespace(heartbeat_seconds=HEARTBEAT_SECONDS)
        """The one attribute of the emulated server that `NodeObjects` reads."""

    def as_user(self, user: str, extra: Mapping[str, str]) -> ProxyUserClient:
        """Return an HTTP client that impersonates a user; "" is the kubeconfig's own."""
        return ProxyUserClient(self.url, user, extra)

    def text(self, path: str) -> str:
        """GET a plain text, such as a Pod's log, and retry while kubelet restarts or is busy."""
        for _ in range(_KUBELET_SECONDS):
            status, body = fetch(f"{self.url}{path}")
            if status in {401, 403}:
                break
            if status < 500 and status != 429:
                return body.decode("utf-8", "replace")
            pause(1)
        # If the error were returned as the log, a search for leaked secrets would wrongly pass.
        raise RuntimeError(f"{path} is answered with {status}")

    def read(self, path: str) -> Json:
        """Return the JSON at a path."""
        return self._request("GET", path)

    def version(self) -> str:
        """Return the server's version, such as 1.30."""
        found = self.read("/version")
        return f"{found['major']}.{found['minor']}"

    def get(
        self, api_version: str, kind: str, name: str, *, namespace: str = "", subresource: str = ""
    ) -> Json:
        """Return one object."""
        return self._request("GET", self._path(api_version, kind, namespace, name, subresource))

    def list(
        self,
        api_version: str,
        kind: str,
        *,
        namespace: str = "",
        labels: str = "",
        fields: str = "",
    ) -> builtins.list[Json]:
        """Return all objects of a kind, in all namespaces unless one is given, by selectors."""
        path = self._path(api_version, kind, namespace)
        query = urlencode({"labelSelector": labels, "fieldSelector": fields})
        found = self._request("GET", f"{path}?{query}")
        return [{"apiVersion": api_version, "kind": kind, **item} for item in found["items"]]

    def create(
        self,
        object_: Json,
        *,
        namespace: str = "",
        subresource: str = "",
        name: str = "",
        lasting: bool = False,
    ) -> Json:
        """Create an object, or POST to a subresource. `clean` deletes it unless it is `lasting`."""
        api_version = object_["apiVersion"]
        kind = object_["kind"]
        space = object_["metadata"].get("namespace", "") or namespace
        parent = name if subresource else ""
        path = self._path(api_version, kind, space, parent, subresource)
        ours = not subresource and kind not in _RESTORED
        if ours and space not in self.namespaces:
            labels = {**(object_["metadata"].get("labels") or {}), MARK: "true"}
            object_ = {**object_, "metadata": {**object_["metadata"], "labels": labels}}
        made = self._request("POST", path, object_)
        if kind == "Namespace":
            self.namespaces.append(made["metadata"]["name"])
        elif ours and not lasting:
            self._created.append((api_version, kind, space, made["metadata"]["name"]))
        return made

    def reaches_webhooks(self, object_: Json) -> bool:
        """Return whether the webhooks answer a dry run of a creation. A refusal is an answer."""
        path = self._path(object_["apiVersion"], object_["kind"], object_["metadata"]["namespace"])
        _, answer = self._api.request("POST", f"{path}?dryRun=All", object_)
        return "failed calling webhook" not in answer.get("message", "")

    def update(self, object_: Json, *, subresource: str = "") -> Json:
        """Replace an object by its metadata's name and namespace."""
        metadata = object_["metadata"]
        installed_role = object_["kind"] == "ClusterRole" and MARK not in metadata.get("labels", ())
        if self.keep and installed_role:
            self.keep(self.read(self._path_of(object_, "")))
        else:
            self._check_object(object_)
        return self._request("PUT", self._path_of(object_, subresource), object_)

    def update_status(self, object_: Json) -> Json:
        """Replace an object's status.

        Raises:
            Unsupported: the webhook allows it only to the worker and the plugins.
        """
        if self.guarded and object_["kind"] in {"ModelArtifact", "NodeModelStore"}:
            raise Unsupported(
                "the test has to write a status that only the worker and the plugins may write"
            )
        return self.update(object_, subresource="status")

    def modify(
        self,
        api_version: str,
        kind: str,
        name: str,
        change: Callable[[Json], None],
        *,
        namespace: str = "",
        subresource: str = "",
    ) -> Json:
        """Read, change and update an object, retrying conflicts for a limited time."""

        def attempt() -> Json | None:
            found = self.get(api_version, kind, name, namespace=namespace)
            change(found)
            try:
                return self.update(found, subresource=subresource)
            except ApiError as error:
                if error.reason != "Conflict":
                    raise
                return None

        return eventually(attempt, f"{kind} {name} is updated without a conflict")

    def patch(
        self,
        api_version: str,
        kind: str,
        name: str,
        patch: Mapping[str, Any] | Patch,
        *,
        namespace: str = "",
        subresource: str = "",
    ) -> Json:
        """Patch an object: by JSON merge patch, or by a Patch that says its type itself."""
        self._check(kind, name, namespace)
        if kind == "Node" and isinstance(patch, Mapping):
            self._check_labels(patch.get("metadata", {}).get("labels", {}))
        path = self._path(api_version, kind, namespace, name, subresource)
        sent = patch if isinstance(patch, Patch) else Patch(MERGE, patch)
        return self._request("PATCH", path, sent.body, sent.type)

    def apply(self, object_: Json, *, field_manager: str = "suite", subresource: str = "") -> Json:
        """Apply an object by server-side apply."""
        self._check_object(object_)
        path = f"{self._path_of(object_, subresource)}?fieldManager={field_manager}&force=true"
        return self._request("PATCH", path, object_, APPLY)

    def delete(
        self,
        api_version: str,
        kind: str,
        name: str,
        *,
        namespace: str = "",
        options: DeleteOptions | None = None,
    ) -> Json:
        """Delete an object; return the Status, or the object when something still holds it."""
        if self.keep and kind in _RESTORED:
            self.keep(self.get(api_version, kind, name))
        else:
            self._check(kind, name, namespace)
        body: Json = {"apiVersion": "v1", "kind": "DeleteOptions"}
        if options and options.grace_period_seconds is not None:
            body["gracePeriodSeconds"] = options.grace_period_seconds
        if options and options.propagation_policy:
            body["propagationPolicy"] = options.propagation_policy
        return self._request("DELETE", self._path(api_version, kind, namespace, name), body)

    def change(self, object_: Json, patch: Json, subresource: str = "") -> None:
        """Patch any object, even one that no test created."""
        self._request("PATCH", self._path_of(object_, subresource), patch, MERGE)

    def put_back(self, object_: Json) -> None:
        """Create or replace an object, even one that no test created."""
        path = self._path_of(object_, "")
        status, now = self._api.request("GET", path)
        if status == 404:
            self._request("POST", path.rpartition("/")[0], object_)
        else:
            self._request(
                "PUT", path, {**object_, "metadata": {**now["metadata"], **object_["metadata"]}}
            )

    def remove(self, object_: Json, options: DeleteOptions | None = None) -> None:
        """Delete an object if it exists, even one that no test created."""
        body = {"gracePeriodSeconds": options and options.grace_period_seconds}
        try:
            self._request("DELETE", self._path_of(object_, ""), body)
        except ApiError as error:
            if error.code not in {404, 409}:
                raise

    def watch(self, api_version: str, kind: str) -> AbstractContextManager[Events]:
        """Give the existing objects of a kind and then their changes, until the block ends."""
        path = self._path(api_version, kind, "")
        return watch_from(self.url, path, self.read(path))

    def account_token(
        self, account: tuple[str, str], *, pod: str, audiences: tuple[str, ...], seconds: int
    ) -> str:
        """Return a token of a service account, bound to a Pod if one is named."""
        spec: Json = {"audiences": audiences, "expirationSeconds": seconds}
        if pod:
            spec["boundObjectRef"] = {"apiVersion": "v1", "kind": "Pod", "name": pod}
        path = f"{self._path('v1', 'ServiceAccount', *account)}/token"
        request = {"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": spec}
        token: str = self._request("POST", path, request)["status"]["token"]
        return token

    def delete_pod(self, namespace: str, name: str, grace_seconds: int) -> None:
        """Delete any Pod, even one that no test created, and wait until it is gone."""
        path = self._path("v1", "Pod", namespace, name)
        self._request("DELETE", path, {"gracePeriodSeconds": grace_seconds})
        self._wait_until_gone("v1", "Pod", namespace, name)

    def finalize_pods(self, nodes: Collection[str], *, include_running: bool = False) -> None:
        """Force-delete the terminating Pods of nodes that have no kubelet."""
        where = ""
        if len(nodes) == 1:
            (node,) = nodes
            where = f"spec.nodeName={node}"
        for pod in self.list("v1", "Pod", fields=where):
            metadata = pod["metadata"]
            if pod["spec"].get("nodeName") in nodes and (
                include_running or metadata.get("deletionTimestamp")
            ):
                path = self._path("v1", "Pod", metadata["namespace"], metadata["name"])
                self._api.request("DELETE", path, {"gracePeriodSeconds": 0})

    def clean(self) -> None:
        """Delete what was created, the newest first, and wait until all of it is gone."""
        # Clear the list first, so that a stuck object does not fail every later test.
        created = self._created
        self._created = []
        with ExitStack() as stack:
            for api_version, kind, namespace, name in created:
                metadata = {"name": name, "namespace": namespace}
                found = {"apiVersion": api_version, "kind": kind, "metadata": metadata}
                stack.callback(self.remove, found, DeleteOptions(grace_period_seconds=0))
                if kind == "ModelArtifact":
                    stack.callback(self.release, found)
        # A Pod that no kubelet ends would hold its claim until the garbage collector comes.
        nodes = [name for _, kind, _, name in created if kind == "Node"]
        if nodes:
            self.finalize_pods(nodes, include_running=True)
        for one in created:
            self._wait_until_gone(*one)

    def release(self, artifact: Json) -> None:
        """Clear an artifact's finalizers if a test has left the suite's finalizer on it.

        It would block the deletion of the namespace.
        """
        status, found = self._api.request("GET", self._path_of(artifact, ""))
        if status == 200 and contract.SUITE_FINALIZER in found["metadata"].get("finalizers", ()):
            self.change(artifact, {"metadata": {"finalizers": None}})

    def _check(self, kind: str, name: str, namespace: str = "") -> None:
        """Raise Unsupported unless a test may change this object.

        It may change what tests have created, the Settings Secret and the NodeModelStores.
        """
        if namespace in self.namespaces:
            return
        made = {(its_kind, its_name) for _, its_kind, _, its_name in self._created}
        made.update(("Namespace", namespace) for namespace in self.namespaces)
        made.add(("Secret", contract.SETTINGS_SECRET))
        if kind != "NodeModelStore" and (kind, name) not in made:
            raise Unsupported(f"the test has to change the {kind} {name}, which it did not create")

    def _check_labels(self, labels: Mapping[str, str | None]) -> None:
        """Raise Unsupported if one of the cluster's own nodes has these labels."""
        # The placement tests expect the labels of hardware, which have a prefix, on any node.
        own = {key: value for key, value in labels.items() if value and "/" not in key}
        wanted = ",".join(f"{key}={value}" for key, value in own.items())
        if not wanted:
            return
        mine = {name for _, kind, _, name in self._created if kind == "Node"}
        found = self.list("v1", "Node", labels=wanted)
        if any(node["metadata"]["name"] not in mine for node in found):
            raise Unsupported("the test selects its nodes by labels that other nodes also have")

    def _check_object(self, object_: Json) -> None:
        metadata = object_["metadata"]
        self._check(object_["kind"], metadata["name"], metadata.get("namespace", ""))

    def _wait_until_gone(self, api_version: str, kind: str, namespace: str, name: str) -> None:
        path = self._path(api_version, kind, namespace, name)
        eventually(
            lambda: self._api.request("GET", path)[0] == 404,
            f"{kind} {name} is gone",
            timeout_seconds=_GONE_SECONDS,
            interval_seconds=0.2,
        )

    def _request(
        self, method: str, path: str, body: Any = None, kind: str = "application/json"
    ) -> Json:
        status, answer = self._api.request(method, path, body, content_type=kind)
        if status >= 400:
            raise ApiError({"code": status, **answer})
        return answer

    def _path_of(self, object_: Json, subresource: str) -> str:
        metadata = object_["metadata"]
        where = (metadata.get("namespace", ""), metadata["name"], subresource)
        return self._path(object_["apiVersion"], object_["kind"], *where)

    def _path(
        self, api_version: str, kind: str, namespace: str, name: str = "", subresource: str = ""
    ) -> str:
        if "/" in api_version:
            root = f"/apis/{api_version}"
        else:
            root = f"/api/{api_version}"
        if (api_version, kind) not in self._resources:
            for found in self._request("GET", root)["resources"]:
                if "/" not in found["name"]:
                    self._resources[api_version, found["kind"]] = found
        resource = self._resources[api_version, kind]
        if namespace and resource["namespaced"]:
            root += f"/namespaces/{namespace}"
        parts = (part for part in (root, resource["name"], name, subresource) if part)
        return "/".join(parts)
