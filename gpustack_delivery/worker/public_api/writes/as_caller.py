"""Sends a write as its caller, or as the worker where nothing can tell them apart."""

import re
from dataclasses import dataclass, replace
from typing import Final
from urllib.parse import quote

import msgspec

from gpustack_delivery.api_types.resources import Json, Resource
from gpustack_delivery.kube.responses import error_of
from gpustack_delivery.net.transport import USER_AGENT
from gpustack_delivery.ports import ApiForwarder, ForwardedReply, ForwardedRequest, Kube
from gpustack_delivery.worker.public_api.access import AccessReviewer, RequestedAccess
from gpustack_delivery.worker.public_api.front_proxy import AuthenticatedUser
from gpustack_delivery.worker.public_api.rewriting import APPLY_PATCH, media_type
from gpustack_delivery.worker.public_api.statuses import StatusError
from gpustack_delivery.worker.public_api.writes.user_checks import UserChecks, Write

TIMEOUT_SECONDS: Final = 30.0
HIDDEN_USER: Final = "may judge who makes this write, and would not see you"
"""The words by which `doctor` recognizes the refusal."""
_OPERATIONS: Final = {"POST": "CREATE", "PUT": "UPDATE", "PATCH": "UPDATE", "DELETE": "DELETE"}
_NO_IMPERSONATION: Final = re.compile(r'is forbidden: User "[^"]*" cannot impersonate')
_ACCOUNT: Final = re.compile(r"system:serviceaccount:([^:]+):([^:]+)")
# They always use the preferred version. If we refused them, namespaces could not be deleted.
_CLEANERS: Final = frozenset(
    {
        "system:serviceaccount:kube-system:namespace-controller",
        "system:serviceaccount:kube-system:generic-garbage-collector",
        "system:kube-controller-manager",
    }
)


@dataclass(frozen=True, slots=True)
class CallerWrites:
    """Writes for one caller, whom the public API has authorized.

    Attributes:
        own_service: the namespace and name of the Service behind the worker's webhooks.
    """

    caller: AuthenticatedUser
    kube: Kube
    forwarder: ApiForwarder
    own_service: tuple[str, str]

    def forward(
        self, request: ForwardedRequest, resource: Resource, namespace: str
    ) -> ForwardedReply:
        """Send a write of a resource that RBAC allows the caller, and return the response.

        Raises:
            StatusError: the write is forbidden.
            KubeError: the API server is unreachable.
        """
        try:
            return self._send(replace(request, impersonation=impersonation(self.caller)))
        except StatusError as refusal:
            if not _NO_IMPERSONATION.search(str(refusal)):
                raise
        why = f'the worker lacks the verb "impersonate" on {_identity(self.caller)}'
        return self._as_the_worker(request, resource, namespace, why)

    def create(self, resource: Resource, body: Json, namespace: str) -> Json:
        """Create an object that stores a Setting."""
        access = RequestedAccess("create", resource.group, resource.plural, namespace=namespace)
        request = _request("POST", resource.path(namespace), "application/json", body)
        return self._store(request, resource, access)

    def merge_patch(self, resource: Resource, name: str, patch: Json, namespace: str) -> Json:
        """Patch an object that stores a Setting."""
        access = RequestedAccess("patch", resource.group, resource.plural, "", namespace, name)
        path = resource.path(namespace, name)
        request = _request("PATCH", path, "application/merge-patch+json", patch)
        return self._store(request, resource, access)

    def _store(
        self, request: ForwardedRequest, resource: Resource, access: RequestedAccess
    ) -> Json:
        # The right to change a Setting does not need the right to write its Secret.
        if AccessReviewer(self.forwarder).allows(self.caller, access):
            reply = self.forward(request, resource, access.namespace)
        else:
            why = f"you may not {access.verb} the {resource.kind} that stores the Settings"
            reply = self._as_the_worker(request, resource, access.namespace, why)
        raw = reply.read()
        if reply.status == 500:  # as from a webhook that fails, which only its message shows
            raise StatusError(500, "InternalError", error_of(reply.status, raw).detail)
        if reply.status >= 300:
            raise error_of(reply.status, raw)
        stored: Json = msgspec.json.decode(raw)
        return stored

    def _as_the_worker(
        self, request: ForwardedRequest, resource: Resource, namespace: str, why: str
    ) -> ForwardedReply:
        operations = {_OPERATIONS[request.method]}
        if media_type(request.headers["Content-Type"]) == APPLY_PATCH:
            operations.add("CREATE")
        write = Write(resource, namespace, frozenset(operations))
        is_cleaner = self.caller.username in _CLEANERS
        if not is_cleaner and (check := UserChecks(self.kube, write, self.own_service).first()):
            direct = f"{resource.plural}.{resource.version}.{resource.group}"
            if not resource.group:
                direct = f"the {resource.kind}"
            message = (
                f"the {check} {HIDDEN_USER}, because {why}: write {direct} directly, or have an "
                "administrator grant that or set publicApi.enabled=false; docs/public-api.md "
                "says what each costs"
            )
            raise StatusError(403, "Forbidden", message)
        return self._send(request)

    def _send(self, request: ForwardedRequest) -> ForwardedReply:
        reply = self.forwarder.forward(request, timeout_seconds=TIMEOUT_SECONDS)
        if reply.status == 403:
            refusal = error_of(reply.status, reply.read())
            raise StatusError(403, "Forbidden", refusal.detail)
        return reply


def impersonation(user: AuthenticatedUser) -> tuple[tuple[str, str], ...]:
    """Return the headers that make a request the user's.

    Constrained impersonation takes a ServiceAccount only by its name, and adds its usual groups.
    """
    headers = [("Impersonate-User", user.username)]
    if _is_plain_account(user):
        return tuple(headers)
    headers += [("Impersonate-Group", group) for group in user.groups]
    if user.uid:
        headers.append(("Impersonate-Uid", user.uid))
    for key, values in user.extra.items():
        headers += [(f"Impersonate-Extra-{quote(key, safe='')}", value) for value in values]
    return tuple(headers)


def _is_plain_account(user: AuthenticatedUser) -> bool:
    """Return whether a user is a ServiceAccount with just its usual groups."""
    account = _ACCOUNT.fullmatch(user.username)
    if not account:
        return False
    groups = {"system:serviceaccounts", f"system:serviceaccounts:{account[1]}"}
    return set(user.groups) == {"system:authenticated", *groups}


def _identity(user: AuthenticatedUser) -> str:
    """Name the RBAC resources that the API server checks before it lets anybody act as a user."""
    subject = f"users/{user.username}"
    if account := _ACCOUNT.fullmatch(user.username):
        subject = f"serviceaccounts/{account[2]} in the namespace {account[1]}"
    if _is_plain_account(user):
        return subject
    return f"{subject} or on its groups, uids or userextras"


def _request(method: str, path: str, content_type: str, body: Json) -> ForwardedRequest:
    headers = {"Accept": "application/json", "Content-Type": content_type, "User-Agent": USER_AGENT}
    return ForwardedRequest(method, path, headers, msgspec.json.encode(body))
