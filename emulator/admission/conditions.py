"""The matchConditions of webhooks and policies."""

from __future__ import annotations

from functools import lru_cache

from emulator.admission import review
from emulator.admission.matching import Match
from emulator.cel.functions import EvaluationError
from emulator.cel.parser import CompileError, Expression, compile_expression
from emulator.contracts import Attributes, Json
from emulator.errors import forbidden

_VARIABLES: dict[str, Json | None] = dict.fromkeys(("object", "oldObject", "request"))


@lru_cache(maxsize=1024)
def _compiled(text: str) -> Expression:
    return compile_expression(text, _VARIABLES)


def fault(expression: str) -> str:
    """Return why an expression cannot be compiled, or ""."""
    try:
        _compiled(expression)
    except CompileError as caught:
        return str(caught)
    return ""


def hold(match: Match, attributes: Attributes) -> bool:
    """Return whether all conditions are true.

    One false condition decides. Otherwise an evaluation error raises ApiError 403, or skips the
    webhook if its failurePolicy is Ignore.
    """
    conditions = match.webhook.get("matchConditions") or ()
    if not conditions:
        return True
    sent = review.request(attributes, match.resource, "")["request"]
    variables = {"object": sent["object"], "oldObject": sent["oldObject"], "request": sent}
    failure = ""
    for condition in conditions:
        try:
            if _compiled(condition["expression"]).eval(variables) is not True:
                return False
        except (CompileError, EvaluationError) as caught:
            failure = failure or f'match condition "{condition["name"]}" failed: {caught}'
    if not failure:
        return True
    if match.webhook.get("failurePolicy", "Fail") == "Ignore":
        return False
    raise forbidden(attributes.target.resource, attributes.target.name, failure)
