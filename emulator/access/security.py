"""Wires authentication, authorization, tokens and reviews into one API server."""

import secrets

from emulator.access import bootstrap
from emulator.access.accounts import (
    AUTHENTICATED,
    BoundObject,
    ServiceAccounts,
    TokenRequest,
)
from emulator.access.authentication import Credentials, RequestAuthenticator
from emulator.access.node import NodeAuthorizer
from emulator.access.rbac import Rbac
from emulator.access.responses import FieldTracker
from emulator.access.reviews import Reviews
from emulator.access.token_request import TokenRequests
from emulator.access.tokens import Signer
from emulator.api import Api
from emulator.contracts import (
    ADMIN,
    Caller,
    Json,
    Target,
)
from emulator.features import Features
from emulator.state import State

ISSUER = "https://kubernetes.default.svc.cluster.local"


class Security:
    """Authentication, authorization, tokens and reviews of one cluster. Thread-safe."""

    def __init__(self, state: State, kubernetes: str) -> None:
        """Install the authorizer in `state`; call this before the `Api` is constructed."""
        self.features = state.features = Features.of(kubernetes)
        self.signer = Signer(ISSUER)
        self.audiences = (ISSUER,)
        self.accounts = ServiceAccounts(self.signer, state, self.features)
        self.credentials = Credentials(self.accounts, self.audiences)
        self.rbac = Rbac(state.store)
        self.authorizer = state.authorizer = NodeAuthorizer(state.store, self.rbac)
        self.authenticator = RequestAuthenticator(self.credentials, self.authorizer, self.features)
        self._tracker = FieldTracker(state.patcher, state.clock)
        self._state = state

    def install(self, api: Api) -> None:
        """Register the review and token handlers and create the default roles."""
        reviews = Reviews(self.credentials, self.authorizer, self.rbac, self._tracker)
        for (group, plural), virtual in reviews.virtuals().items():
            api.register(api.resource(group, "v1", plural), "", virtual)
        tokens = TokenRequests(
            self.accounts,
            self._state.store,
            self._tracker,
            self.audiences,
            self.features,
            self._state.admission,
        )
        api.register(api.resource("", "v1", "serviceaccounts"), "token", tokens)
        for document in bootstrap.objects():
            plural = document["kind"].lower() + "s"
            resource = api.resource("rbac.authorization.k8s.io", "v1", plural)
            api.create(ADMIN, Target(resource, "", document["metadata"]["name"]), document)

    def account_token(
        self,
        namespace: str,
        name: str,
        *,
        pod: str = "",
        audiences: tuple[str, ...] = (),
        seconds: int = 3600,
    ) -> str:
        """Return a token of a service account, bound to one of its Pods when `pod` names it.

        Raises:
            LookupError: the account, or the Pod, does not exist.
        """
        account = self._found("serviceaccounts", namespace, name)
        bound = {}
        if pod:
            found = self._found("pods", namespace, pod)
            bound["pod"] = BoundObject(pod, found["metadata"]["uid"])
            node = found["spec"].get("nodeName", "")
            if node and self.features.token_names_node:
                bound["node"] = BoundObject(node, self._found("nodes", "", node)["metadata"]["uid"])
        owner = BoundObject(name, account["metadata"]["uid"])
        token_request = TokenRequest(namespace, owner, audiences or self.audiences, seconds, bound)
        return self.accounts.issue(token_request)[0]

    def user_token(self, user: str) -> str:
        """Return a new static token for a user; `admin` is the cluster administrator."""
        token = secrets.token_urlsafe(32)
        if user == "admin":
            caller = ADMIN
        else:
            caller = Caller(user, (AUTHENTICATED,))
        self.credentials.add(token, caller)
        return token

    def _found(self, plural: str, namespace: str, name: str) -> Json:
        found = self._state.store.get(("", plural), namespace, name)
        if found is None:
            place = f" in namespace {namespace}" if namespace else ""
            raise LookupError(
                f"there is no {plural.removesuffix('s')} {name}{place}: create it first"
            )
        return found
