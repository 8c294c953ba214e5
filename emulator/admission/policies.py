"""ValidatingAdmissionPolicies, read from the store on every write.

A policy that uses parameters or the authorizer is rejected when it is written. The Audit action has
no effect, because there is no audit log.
"""

from collections.abc import Callable, Iterator
from functools import lru_cache
from typing import Any

from emulator.admission import review
from emulator.admission.matching import GROUP, Match, conditions_match, matching
from emulator.cel.functions import EvaluationError
from emulator.cel.parser import CompileError, Expression, compile_expression
from emulator.contracts import Attributes, Json
from emulator.errors import Cause, forbidden, invalid, not_emulated
from emulator.state import State

_POLICIES = (GROUP, "validatingadmissionpolicies")
_BINDINGS = (GROUP, "validatingadmissionpolicybindings")
_VARIABLES: dict[str, Json | None] = dict.fromkeys(
    ("object", "oldObject", "request", "namespaceObject", "variables")
)
_CODES = {"Unauthorized": 401, "Forbidden": 403, "Invalid": 422, "RequestEntityTooLarge": 413}


@lru_cache(maxsize=1024)
def _compiled(text: str) -> Expression:
    return compile_expression(text, _VARIABLES)


class Policies:
    """The admission plugin that evaluates ValidatingAdmissionPolicies."""

    def __init__(self, state: State) -> None:
        self._state = state

    def mutate(self, attributes: Attributes, warn: Callable[[str], None]) -> Json | None:
        return None

    def validate(self, attributes: Attributes, warn: Callable[[str], None]) -> None:
        """Refuse a write that a bound policy denies, and a policy that cannot be evaluated.

        Raises:
            ApiError: 401, 403, 413 or 422 as the validation says; 422 or 501 for the policy.
        """
        self._check_policy(attributes)
        for binding in self._state.store.all(_BINDINGS):
            policy = self._state.store.get(_POLICIES, "", binding["spec"].get("policyName", ""))
            if policy is None:
                continue
            match = self._match(policy, binding, attributes)
            if match is not None:
                self._evaluate(policy, binding, match, attributes, warn)

    def _match(self, policy: Json, binding: Json, attributes: Attributes) -> Match | None:
        """Return the match if both the policy and its binding select the request."""
        spec = policy["spec"]
        constraints = spec.get("matchConstraints") or {}
        narrowed = {"matchPolicy": "Equivalent", **(binding["spec"].get("matchResources") or {})}
        narrowed.setdefault("resourceRules", constraints.get("resourceRules"))
        found: list[Match] = []
        for part in (narrowed, constraints):
            wanted = {
                **{key: value for key, value in part.items() if key != "resourceRules"},
                "name": policy["metadata"]["name"],
                "rules": part.get("resourceRules"),
                "matchConditions": spec.get("matchConditions"),
                "failurePolicy": spec.get("failurePolicy", "Fail"),
            }
            configuration = {"metadata": binding["metadata"], "webhooks": [wanted]}
            found = matching([configuration], attributes, self._state)
            if not found:
                return None
            excluded = {**wanted, "rules": _exclusions(part, attributes.target.name)}
            if matching([{**configuration, "webhooks": [excluded]}], attributes, self._state):
                return None
        if not conditions_match(found[0], attributes):
            return None
        return found[0]

    def _evaluate(
        self,
        policy: Json,
        binding: Json,
        match: Match,
        attributes: Attributes,
        warn: Callable[[str], None],
    ) -> None:
        scope = self._scope(policy, match, attributes)
        actions = binding["spec"].get("validationActions") or ()
        names = (
            f"ValidatingAdmissionPolicy '{policy['metadata']['name']}' with binding "
            f"'{binding['metadata']['name']}'"
        )
        for validation in policy["spec"].get("validations") or ():
            text = self._failure_message(policy, validation, scope)
            if text is not None and "Warn" in actions:
                warn(f"Validation failed for {names}: {text}")
            if text is not None and "Deny" in actions:
                message = f"{names} denied request: {text}"
                error = forbidden(attributes.target.resource, attributes.target.name, message)
                reason = validation.get("reason") or "Invalid"
                error.status |= {"reason": reason, "code": _CODES[reason]}
                error.status["details"]["causes"] = [{"message": message}]
                raise error

    def _scope(self, policy: Json, match: Match, attributes: Attributes) -> dict[str, Any]:
        """Return the variables of a policy's expressions."""
        sent = review.request(attributes, match.resource, "")["request"]
        target = attributes.target
        namespace = None
        if target.resource.namespaced:
            namespace = self._state.store.get(("", "namespaces"), "", target.namespace)
        variables: dict[str, Any] = {}
        scope = {
            "object": sent["object"],
            "oldObject": sent["oldObject"],
            "request": sent,
            "namespaceObject": namespace,
            "variables": variables,
        }
        for variable in policy["spec"].get("variables") or ():
            try:
                variables[variable["name"]] = _compiled(variable["expression"]).eval(scope)
            except EvaluationError:
                continue  # an expression that uses it fails
        return scope

    def _failure_message(self, policy: Json, validation: Json, scope: dict[str, Any]) -> str | None:
        """Return the message of a failed validation, None if it passes."""
        expression = validation["expression"]
        try:
            if _compiled(expression).eval(scope) is True:
                return None
        except EvaluationError as error:
            if policy["spec"].get("failurePolicy") == "Ignore":
                return None
            return f"expression '{expression.strip()}' resulted in error: {error}"
        try:
            if validation.get("messageExpression"):
                text = _compiled(validation["messageExpression"]).eval(scope)
                if isinstance(text, str) and text.strip():
                    return text.strip()
        except EvaluationError:
            pass  # fall back to the static message
        message = str(validation.get("message") or "").strip()
        return message or f"failed expression: {expression.strip()}"

    def _check_policy(self, attributes: Attributes) -> None:
        """Reject a policy that uses unsupported features or does not compile."""
        policy = attributes.object
        resource = attributes.target.resource
        if resource.collection != _POLICIES or policy is None or attributes.target.subresource:
            return
        spec = policy.get("spec") or {}
        for part in ("paramKind", "auditAnnotations"):
            if spec.get(part):
                raise not_emulated(f"validatingadmissionpolicies spec.{part}")
        if (spec.get("matchConstraints") or {}).get("excludeResourceRules"):
            raise not_emulated(
                "validatingadmissionpolicies spec.matchConstraints.excludeResourceRules"
            )
        errors = [Cause(f, "FieldValueInvalid", text) for f, text in _compile_errors(spec)]
        if errors:
            raise invalid(resource.group, resource.kind, attributes.target.name, errors)


def _exclusions(selection: Json, name: str) -> list[Json]:
    """Return the `excludeResourceRules` whose `resourceNames` are empty or include `name`."""
    rules = selection.get("excludeResourceRules") or ()
    return [rule for rule in rules if name in (rule.get("resourceNames") or [name])]


def _compile_errors(spec: Json) -> Iterator[tuple[str, str]]:
    """Yield the field and the error of each expression that does not compile."""
    parts = (
        ("variables", "expression"),
        ("validations", "expression"),
        ("validations", "messageExpression"),
        ("matchConditions", "expression"),
    )
    for part, key in parts:
        for index, one in enumerate(spec.get(part) or ()):
            if not one.get(key):
                continue
            try:
                _compiled(one[key])
            except CompileError as error:
                shown = f'Invalid value: "{one[key]}": compilation failed: {error}'
                yield f"spec.{part}[{index}].{key}", shown
