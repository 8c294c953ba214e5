"""API users and their RBAC permissions."""

import zlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final

from emulator.contracts import Json
from emulator.errors import ApiError
from spec_tests import contract, judging
from spec_tests.observe import UserClient
from spec_tests.targets import Unsupported

_WEBHOOK_ERRORS: Final = ("admission webhook ", "Internal error occurred: failed calling webhook ")
"""The prefixes of the API server's messages for a webhook's denial or failure."""

_RBAC: Final = "rbac.authorization.k8s.io"
_CONFLICTS: Final = 10


class AccessWorld:
    """The part of `World` that deals with users and permissions."""

    api: Any
    backend: Any

    def as_user(self, user: str, extra: Mapping[str, str]) -> UserClient:
        """Return a client that impersonates a user; "" is the cluster's administrator."""
        return UserClient(self.backend.cluster.kubeconfig("admin"), user, extra)

    @cached_property
    def admin(self) -> UserClient:
        """Return an HTTP client of the cluster's administrator."""
        return self.as_user("", {})

    def write_node_status(self, store: Json, **status: Any) -> None:
        """Write a NodeModelStore's status with the identity of its node's plugin."""
        node = store["metadata"]["name"]
        store["status"] = {"observedGeneration": store["metadata"]["generation"], **status}
        extra = {
            "authentication.kubernetes.io/pod-name": "plugin",
            "authentication.kubernetes.io/pod-uid": "00000000-0000-0000-0000-000000000000",
            "authentication.kubernetes.io/node-name": node,
        }
        path = f"/apis/{contract.API}/nodemodelstores/{node}/status"
        plugin = self.as_user(self.backend.plugin_user, extra)
        for _ in range(_CONFLICTS):  # the worker may write the spec meanwhile
            current = self.api.get(contract.API, "NodeModelStore", node)
            code, message = plugin.put(path, {**current, "status": store["status"]})
            if code != 409:
                break
        assert code == 200, f"the status of {node}, written as its plugin: {message}"

    def allow(
        self,
        user: str,
        resource: str,
        verb: str,
        namespace: str = "",
        *,
        kind: str = "User",
        only: str = "",
    ) -> None:
        """Grant a user a verb on a resource of the contract, in a namespace or cluster-wide.

        Args:
            kind: "Group" if `user` names one.
            only: the name of the one object that the grant is for.
        """
        if not user:
            return
        name = f"test-{resource.replace('/', '-')}-{verb}-{zlib.crc32(user.encode()):x}"
        rule = {"apiGroups": [contract.GROUP], "resources": [resource], "verbs": [verb]}
        if only:
            rule["resourceNames"] = [only]
        metadata = {"metadata": {"name": name}}
        version = f"{_RBAC}/v1"
        self.api.create({"apiVersion": version, "kind": "ClusterRole", "rules": [rule], **metadata})
        binding: Json = {
            "apiVersion": version,
            "kind": "ClusterRoleBinding",
            "roleRef": {"apiGroup": _RBAC, "kind": "ClusterRole", "name": name},
            "subjects": [{"apiGroup": _RBAC, "kind": kind, "name": user}],
            "metadata": {"name": name},
        }
        if namespace:
            binding["kind"] = "RoleBinding"
            binding["metadata"]["namespace"] = namespace
        self.api.create(binding)

    @contextmanager
    def rights_withdrawn(self) -> Iterator[None]:
        """Remove the plugin's role bindings for the duration of the block.

        Raises:
            Unsupported: the plugin runs as the administrator.
        """
        bindings = []
        for kind in ("ClusterRoleBinding", "RoleBinding"):
            for binding in self.api.list(f"{_RBAC}/v1", kind):
                users = [_user(subject) for subject in binding.get("subjects") or ()]
                if self.backend.plugin_user in users:
                    bindings.append(binding)
        if not bindings:
            raise Unsupported("the plugin has no account of its own to take rights from")
        judging.provoke_refusals()
        for binding in bindings:
            where = binding["metadata"].get("namespace", "")
            name = binding["metadata"]["name"]
            self.api.delete(binding["apiVersion"], binding["kind"], name, namespace=where)
        try:
            yield
        finally:
            for binding in bindings:
                kept = {key: binding["metadata"].get(key) for key in ("name", "namespace")}
                metadata = {key: value for key, value in kept.items() if value}
                self.api.create({**binding, "metadata": metadata})


def is_from_a_webhook(error: ApiError) -> bool:
    """Return whether an error is a webhook's denial or failure."""
    return error.message.startswith(_WEBHOOK_ERRORS)


@dataclass(slots=True)
class Admission:
    """Whether a write was refused, and with which HTTP status and message."""

    refused: bool = False
    code: int = 0
    message: str = ""


PUBLIC_REFUSALS: Final = frozenset({400, 403, 409, 422})
"""The statuses with which the public API may refuse an edit, because the contract names none."""


@contextmanager
def may_be_refused(what: str = "the write") -> Iterator[Admission]:
    """Catch a refusal of the write in the block, and record it in the result.

    A conflict, or an outage of the API server or of a webhook, is raised instead. Nobody has
    judged the write then, so a test must not take the error for a refusal.
    """
    admission = Admission()
    try:
        yield admission
    except ApiError as error:
        if "failed calling webhook" in error.message:
            raise AssertionError(f"the webhook gave no answer to {what}: {error.message}") from None
        is_unjudged = error.code >= 500 or error.code in {401, 409, 429}
        if is_unjudged and not is_from_a_webhook(error):
            raise
        admission.refused = True
        admission.code = error.code
        admission.message = error.message


@contextmanager
def expect_refusal(what: str, saying: str = "") -> Iterator[Admission]:
    """Expect admission to refuse the write in the block, which `what` describes."""
    with may_be_refused(what) as admission:
        yield admission
    if not admission.refused:
        raise AssertionError(f"{what} must be refused, but was admitted")
    message = admission.message
    assert saying in message, f"{what} must be refused with {saying!r}, but got {message!r}"


def expect_refused_answer(answer: tuple[int, str], what: str, saying: str = "") -> None:
    """Check as `expect_refusal` does, for the HTTP status and message from `UserClient.put`."""
    code, message = answer
    with expect_refusal(what, saying):
        if code >= 400:
            raise ApiError({"code": code, "message": message})


def _user(subject: Mapping[str, str]) -> str:
    return f"system:serviceaccount:{subject.get('namespace', '')}:{subject['name']}"
