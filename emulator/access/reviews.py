"""TokenReview, SubjectAccessReview and their relatives.

Each is a create that stores nothing and returns 201, even when access is denied.
"""

from emulator.access.authentication import Credentials
from emulator.access.rbac import Rbac
from emulator.access.responses import FieldTracker, omit_empty, user_info
from emulator.access.tokens import TokenError
from emulator.contracts import (
    Access,
    Authorizer,
    Caller,
    Decision,
    Json,
    Outcome,
    Target,
    Virtual,
    WriteOptions,
)
from emulator.errors import Cause, bad_request, invalid, invalid_value
from emulator.timestamps import time

AUTHENTICATION = "authentication.k8s.io"
AUTHORIZATION = "authorization.k8s.io"


class Reviews:
    """Handles the token and access reviews of authentication.k8s.io and authorization.k8s.io."""

    def __init__(
        self, credentials: Credentials, authorizer: Authorizer, rbac: Rbac, tracker: FieldTracker
    ) -> None:
        """`rbac` lists a caller's rules; `authorizer` also covers node identities."""
        self._credentials = credentials
        self._authorizer = authorizer
        self._rbac = rbac
        self._tracker = tracker

    def virtuals(self) -> dict[tuple[str, str], Virtual]:
        """Return the handlers of the review resources, which are not stored, by (group, plural)."""
        return {
            (AUTHENTICATION, "tokenreviews"): self.token,
            (AUTHENTICATION, "selfsubjectreviews"): self.self_subject,
            (AUTHORIZATION, "subjectaccessreviews"): self.subject_access,
            (AUTHORIZATION, "localsubjectaccessreviews"): self.subject_access,
            (AUTHORIZATION, "selfsubjectaccessreviews"): self.self_subject_access,
            (AUTHORIZATION, "selfsubjectrulesreviews"): self.self_subject_rules,
        }

    def token(self, caller: Caller, target: Target, body: Json, options: WriteOptions) -> Outcome:
        """Handle a TokenReview."""
        review = self._decoded(caller, target, body, options)
        spec = review["spec"]
        if not spec.get("token"):
            raise bad_request("token is required for TokenReview in authentication")
        try:
            accepted = self._credentials.verify(spec["token"], spec.get("audiences") or ())
        except TokenError as error:
            message = "invalid bearer token"
            if error.reason:
                message = f"[{message}, {error.reason}]"
            review["status"] = {"user": {}, "error": message}
        else:
            review["status"] = {
                "authenticated": True,
                "user": user_info(accepted.caller),
                "audiences": list(accepted.audiences),
            }
        return Outcome(review, 201)

    def self_subject(
        self, caller: Caller, target: Target, body: Json, options: WriteOptions
    ) -> Outcome:
        """Handle a SelfSubjectReview."""
        return Outcome(
            {
                "kind": "SelfSubjectReview",
                "apiVersion": target.resource.api_version,
                "metadata": {"creationTimestamp": time(self._tracker.now)},
                "status": {"userInfo": user_info(caller)},
            },
            201,
        )

    def subject_access(
        self, caller: Caller, target: Target, body: Json, options: WriteOptions
    ) -> Outcome:
        """Handle a SubjectAccessReview or LocalSubjectAccessReview."""
        review = self._decoded(caller, target, body, options)
        spec = review["spec"]
        causes = _attribute_causes(spec)
        if not spec.get("user") and not spec.get("groups"):
            detail = "at least one of user or group must be specified"
            causes.append(invalid_value("spec.user", "", detail))
        if target.resource.namespaced:
            review["metadata"] = {"namespace": target.namespace, **review["metadata"]}
            requested = (spec.get("resourceAttributes") or {}).get("namespace", "")
            if requested != target.namespace:
                field = "spec.resourceAttributes.namespace"
                causes = [invalid_value(field, requested, "must match metadata.namespace")]
        if causes:
            raise invalid(AUTHORIZATION, "", "", causes)
        extra = {key.lower(): tuple(values) for key, values in (spec.get("extra") or {}).items()}
        groups = tuple(spec.get("groups") or ())
        user = Caller(spec.get("user", ""), groups, spec.get("uid", ""), extra)
        review["status"] = self._status(_access(user, spec))
        return Outcome(review, 201)

    def self_subject_access(
        self, caller: Caller, target: Target, body: Json, options: WriteOptions
    ) -> Outcome:
        """Handle a SelfSubjectAccessReview."""
        review = self._decoded(caller, target, body, options)
        causes = _attribute_causes(review["spec"])
        if causes:
            raise invalid(AUTHORIZATION, "", "", causes)
        review["status"] = self._status(_access(caller, review["spec"]))
        return Outcome(review, 201)

    def self_subject_rules(
        self, caller: Caller, target: Target, body: Json, options: WriteOptions
    ) -> Outcome:
        """Handle a SelfSubjectRulesReview."""
        namespace = ((body.get("spec") or {}).get("namespace")) or ""
        if not namespace:
            raise bad_request("no namespace on request")
        resources: list[Json] = []
        paths: list[Json] = []
        for granted in self._rbac.granted(caller, namespace):
            rule = {key: values for key, values in granted.rule.items() if values}
            if rule.get("nonResourceURLs"):
                paths.append(rule)
            elif rule:
                resources.append(rule)
        status = {"resourceRules": resources, "nonResourceRules": paths, "incomplete": False}
        return Outcome(
            {
                "kind": "SelfSubjectRulesReview",
                "apiVersion": target.resource.api_version,
                "metadata": {},
                "spec": {},
                "status": status,
            },
            201,
        )

    def _decoded(self, caller: Caller, target: Target, body: Json, options: WriteOptions) -> Json:
        review: Json = {
            "kind": target.resource.kind,
            "apiVersion": target.resource.api_version,
            "metadata": {},
            "spec": omit_empty(body.get("spec") or {}),
        }
        self._tracker.track(review, target.resource, caller, options)
        return review

    def _status(self, access: Access) -> Json:
        decision: Decision = self._authorizer.decide(access)
        status: Json = {"allowed": decision.allowed}
        if decision.reason:
            status["reason"] = decision.reason
        return status


def _attribute_causes(spec: Json) -> list[Cause]:
    """Validate that a review has exactly one of resource and non-resource attributes."""
    resource = spec.get("resourceAttributes")
    path = spec.get("nonResourceAttributes")
    if resource and path:
        detail = "cannot be specified in combination with resourceAttributes"
        return [invalid_value("spec.nonResourceAttributes", path, detail)]
    if not resource and not path:
        detail = "exactly one of nonResourceAttributes or resourceAttributes must be specified"
        return [invalid_value("spec.resourceAttributes", None, detail)]
    return []


def _access(user: Caller, spec: Json) -> Access:
    path = spec.get("nonResourceAttributes")
    if path:
        return Access(user, path.get("verb", ""), path=path.get("path", ""))
    requested = spec["resourceAttributes"]
    return Access(
        user,
        requested.get("verb", ""),
        requested.get("group", ""),
        requested.get("version", ""),
        requested.get("resource", ""),
        requested.get("subresource", ""),
        requested.get("namespace", ""),
        requested.get("name", ""),
    )
