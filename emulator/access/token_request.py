"""The serviceaccounts/token subresource."""

import copy
from typing import Any

from emulator.access.accounts import BoundObject, ServiceAccounts, TokenRequest
from emulator.access.responses import FieldTracker, omit_empty
from emulator.contracts import (
    Admission,
    Attributes,
    Caller,
    Json,
    Outcome,
    Resource,
    Target,
    WriteOptions,
)
from emulator.errors import bad_request, conflict, invalid, invalid_value, not_found
from emulator.features import Features
from emulator.objects import ObjectStore
from emulator.timestamps import time

GROUP = "authentication.k8s.io"
RESOURCE = Resource(GROUP, "v1", "tokenrequests", "TokenRequest")
_MIN_SECONDS = 600
_MAX_SECONDS = 1 << 32
_DEFAULT_SECONDS = 3600
_SERVICE_ACCOUNTS = Resource("", "v1", "serviceaccounts", "ServiceAccount")
_UID_MISMATCH = (
    "the UID in the bound object reference ({}) does not match the UID in record. "
    "The object might have been deleted and then recreated"
)
_BINDABLE = {
    "Pod": Resource("", "v1", "pods", "Pod"),
    "Secret": Resource("", "v1", "secrets", "Secret"),
    "Node": Resource("", "v1", "nodes", "Node", namespaced=False),
}


class TokenRequests:
    """Handles TokenRequests."""

    def __init__(
        self,
        accounts: ServiceAccounts,
        objects: ObjectStore,
        tracker: FieldTracker,
        audiences: tuple[str, ...],
        features: Features,
        admission: Admission | None = None,
    ) -> None:
        """`audiences` is the default for requests that name none."""
        self._accounts = accounts
        self._objects = objects
        self._tracker = tracker
        self._audiences = audiences
        self._features = features
        self._admission = admission

    def __call__(
        self, caller: Caller, target: Target, body: Json, options: WriteOptions
    ) -> Outcome:
        request = self._decoded(body, caller, options)
        account = self._account(target)
        metadata = request["metadata"]
        metadata.setdefault("name", target.name)
        metadata.setdefault("namespace", target.namespace)
        metadata["uid"] = account["metadata"]["uid"]
        metadata["creationTimestamp"] = time(self._tracker.now)
        spec = request["spec"]
        spec["audiences"] = spec.get("audiences") or list(self._audiences)
        spec.setdefault("boundObjectRef", None)
        request["status"] = {"token": "", "expirationTimestamp": None}
        warnings = self._admit(caller, target, request, options)
        _validate(spec)
        bound = self._bound(spec["boundObjectRef"], target)
        owner = BoundObject(target.name, account["metadata"]["uid"])
        seconds = int(spec["expirationSeconds"])
        token_request = TokenRequest(target.namespace, owner, spec["audiences"], seconds, bound)
        if not options.dry_run:
            token, expires = self._accounts.issue(token_request)
            request["status"] = {"token": token, "expirationTimestamp": time(expires)}
        return Outcome(request, 201, warnings)

    def _decoded(self, body: Json, caller: Caller, options: WriteOptions) -> Json:
        sent = omit_empty(body)
        spec: Json = sent.get("spec") or {}
        spec.setdefault("expirationSeconds", _DEFAULT_SECONDS)
        metadata: Json = dict(sent.get("metadata") or {})
        request: Json = {
            "kind": "TokenRequest",
            "apiVersion": RESOURCE.api_version,
            "metadata": metadata,
            "spec": spec,
        }
        self._tracker.track(request, RESOURCE, caller, options, "token")
        return request

    def _account(self, target: Target) -> Json:
        found = self._objects.get(("", "serviceaccounts"), target.namespace, target.name)
        if found is None:
            raise not_found(_SERVICE_ACCOUNTS, target.name)
        return found

    def _admit(
        self, caller: Caller, target: Target, request: Json, options: WriteOptions
    ) -> tuple[str, ...]:
        if self._admission is None:
            return ()
        warnings: list[str] = []
        attributes = Attributes(
            caller,
            "CREATE",
            target,
            copy.deepcopy(request),
            None,
            options.to_wire("CreateOptions"),
            options.dry_run,
        )
        mutated = self._admission.mutate(attributes, warnings.append)
        if mutated is not None:
            request.update(mutated)
        self._admission.validate(attributes, warnings.append)
        return tuple(warnings)

    def _bound(self, reference: Any, target: Target) -> dict[str, BoundObject]:
        if not reference:
            return {}
        kind = reference.get("kind", "")
        version = reference.get("apiVersion", "")
        resource = None
        if version == "v1":
            resource = _BINDABLE.get(kind)
        if resource is None or (kind == "Node" and not self._features.token_binds_node):
            group, _, bare = version.rpartition("/")
            raise bad_request(f"cannot bind token to object of type {group}/{bare}, Kind={kind}")
        namespace = target.namespace if resource.namespaced else ""
        name = reference.get("name", "")
        found = self._objects.get(resource.collection, namespace, name)
        if found is None:
            raise not_found(resource, name)
        if kind == "Pod" and found["spec"].get("serviceAccountName", "default") != target.name:
            raise bad_request(
                f'cannot bind token for serviceaccount "{target.name}" '
                "to pod running with different serviceaccount name."
            )
        uid = found["metadata"]["uid"]
        if reference.get("uid") not in {None, uid}:
            raise conflict("", kind, name, _UID_MISMATCH.format(reference["uid"]))
        bound = {kind.lower(): BoundObject(name, uid)}
        if kind != "Pod":
            return bound
        node = found["spec"].get("nodeName")
        if node and self._features.token_names_node:
            known = self._objects.get(("", "nodes"), "", node)
            node_uid = known["metadata"]["uid"] if known else ""
            bound["node"] = BoundObject(node, node_uid)
        return bound


def _validate(spec: Json) -> None:
    seconds = spec["expirationSeconds"]
    detail = ""
    if seconds < _MIN_SECONDS:
        detail = "may not specify a duration less than 10 minutes"
    elif seconds > _MAX_SECONDS:
        detail = "may not specify a duration larger than 2^32 seconds"
    if detail:
        cause = invalid_value("spec.expirationSeconds", seconds, detail)
        raise invalid(GROUP, "TokenRequest", "", [cause])
