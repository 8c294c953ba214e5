"""An in-process API client on plain dicts, for tests, kubelets and the scheduler.

It authorizes requests like the HTTP server and returns copies.
"""

import builtins
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from emulator.api import Api
from emulator.contracts import (
    ADMIN,
    Access,
    Caller,
    DeleteOptions,
    Json,
    ListOptions,
    Patch,
    Target,
    WriteOptions,
    copied,
)
from emulator.errors import ApiError
from emulator.watching import ServerWatch

MERGE = "application/merge-patch+json"
APPLY = "application/apply-patch+yaml"


class Client:
    """An in-process API client for one user. Methods raise `errors.ApiError`. Thread-safe."""

    def __init__(self, api: Api, caller: Caller = ADMIN) -> None:
        self.api = api
        self.caller = caller

    # reading

    def get(
        self, api_version: str, kind: str, name: str, *, namespace: str = "", subresource: str = ""
    ) -> Json:
        target = self._target(api_version, kind, namespace, name, subresource)
        self._authorize("get", target)
        return copied(self.api.get(target))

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
        target = self._target(api_version, kind, namespace)
        self._authorize("list", target, fields)
        options = ListOptions(label_selector=labels, field_selector=fields)
        return copied(list(self.api.list(target, options).items))

    def watch(
        self,
        api_version: str,
        kind: str,
        *,
        namespace: str = "",
        options: ListOptions | None = None,
    ) -> Watch:
        """Open a watch; close it, or use it in a `with` block."""
        target = self._target(api_version, kind, namespace)
        options = options or ListOptions()
        self._authorize("watch", target, options.field_selector)
        return Watch(self.api.watch(target, options))

    # writing

    def create(
        self,
        object_: Json,
        *,
        namespace: str = "",
        subresource: str = "",
        name: str = "",
        options: WriteOptions | None = None,
    ) -> Json:
        """Create an object, or POST to the subresource of a named object."""
        target = self._target_of(object_, namespace)
        if not subresource:
            name = ""
        target = Target(target.resource, target.namespace, name, subresource)
        self._authorize("create", target)
        outcome = self.api.create(self.caller, target, copied(object_), options or WriteOptions())
        return copied(outcome.object)

    def post(self, target: Target, body: Json) -> Json:
        """POST any body to a collection or subresource: reviews, tokens, bindings."""
        self._authorize("create", target)
        return copied(self.api.create(self.caller, target, copied(body)).object)

    def update(self, object_: Json, *, subresource: str = "") -> Json:
        """Replace an object by its metadata's name and namespace."""
        target = self._target_of(object_)
        target = Target(target.resource, target.namespace, object_["metadata"]["name"], subresource)
        self._authorize("update", target)
        return copied(self.api.update(self.caller, target, copied(object_)).object)

    def update_status(self, object_: Json) -> Json:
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
        """Read, change and update an object, retrying on conflict."""
        while True:
            found = self.get(api_version, kind, name, namespace=namespace)
            change(found)
            try:
                return self.update(found, subresource=subresource)
            except ApiError as error:
                if error.reason != "Conflict":
                    raise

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
        """Patch an object; a mapping is a JSON merge patch."""
        target = self._target(api_version, kind, namespace, name, subresource)
        self._authorize("patch", target)
        if not isinstance(patch, Patch):
            patch = Patch(MERGE, copied(dict(patch)))
        return copied(self.api.patch(self.caller, target, patch).object)

    def apply(
        self,
        object_: Json,
        *,
        namespace: str = "",
        field_manager: str = "emulator",
        subresource: str = "",
        force: bool = True,
    ) -> Json:
        """Apply an object by server-side apply; creates it when it is not there."""
        target = self._target_of(object_, namespace)
        target = Target(target.resource, target.namespace, object_["metadata"]["name"], subresource)
        self._authorize("patch", target)
        options = WriteOptions(field_manager=field_manager, force=force)
        outcome = self.api.patch(self.caller, target, Patch(APPLY, copied(object_)), options)
        return copied(outcome.object)

    def delete(
        self,
        api_version: str,
        kind: str,
        name: str,
        *,
        namespace: str = "",
        options: DeleteOptions | None = None,
    ) -> Json:
        """Delete an object; return a Status, or the object while it is terminating."""
        target = self._target(api_version, kind, namespace, name)
        self._authorize("delete", target)
        outcome = self.api.delete(self.caller, target, options or DeleteOptions())
        return copied(outcome.object)

    def bind(self, namespace: str, pod: str, node: str) -> None:
        target = Target(self.api.resource("", "v1", "pods"), namespace, pod, "binding")
        self.post(target, {"metadata": {"name": pod}, "target": {"kind": "Node", "name": node}})

    # internals

    def _target(
        self, api_version: str, kind: str, namespace: str, name: str = "", subresource: str = ""
    ) -> Target:
        return Target(self.api.resource_of(api_version, kind), namespace, name, subresource)

    def _target_of(self, object_: Json, namespace: str = "") -> Target:
        resource = self.api.resource_of(object_["apiVersion"], object_["kind"])
        given = object_["metadata"].get("namespace", "") or namespace
        if not resource.namespaced:
            return Target(resource, "")
        return Target(resource, given)

    def _authorize(self, verb: str, target: Target, field_selector: str = "") -> None:
        self.api.authorize(Access.to(target, self.caller, verb, field_selector))


class Watch:
    """An open watch that yields (type, object); the objects are copies."""

    def __init__(self, stream: ServerWatch) -> None:
        self._stream = stream

    def __iter__(self) -> Iterator[tuple[str, Json]]:
        for event in self._stream:
            yield event.type, copied(event.object)

    def close(self) -> None:
        self._stream.close()

    def __enter__(self) -> Watch:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
