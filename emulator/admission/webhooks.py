"""Calls mutating and validating webhooks.

Configurations are read from the store on every write. Validating webhooks are called in sequence,
where a real server calls them in parallel. Timeouts use real time, whatever clock the cluster has.
"""

import json
import uuid
from collections.abc import Callable
from dataclasses import replace

from emulator.admission import configuration, review
from emulator.admission.calling import DEFAULT_TIMEOUT_SECONDS, WebhookClient
from emulator.admission.matching import GROUP, Match, conditions_match, matching
from emulator.admission.review import WebhookError, WebhookResponse
from emulator.contracts import Attributes, Json
from emulator.errors import ApiError, failure
from emulator.patches.documents import json_patch
from emulator.services import Routes
from emulator.state import State

_MUTATING = (GROUP, "mutatingwebhookconfigurations")
_VALIDATING = (GROUP, "validatingwebhookconfigurations")


class Webhooks:
    """The admission plugin that calls mutating and validating webhooks."""

    def __init__(self, state: State) -> None:
        """Start with empty `routes`, which map a Service's (namespace, name) to (host, port)."""
        self.routes = Routes()
        self._state = state
        self._client = WebhookClient(state.store, self.routes, state.clock)

    def close(self) -> None:
        """Close the open connection to a webhook."""
        self._client.close()

    def mutate(self, attributes: Attributes, warn: Callable[[str], None]) -> Json | None:
        """Return the object as the webhooks patched it, None when none did. Raises ApiError."""
        before = attributes.object
        changed_after: list[Match] = []
        for match in self._matching(_MUTATING, attributes):
            patched = self._mutated(match, attributes, warn)
            if patched is not None:
                attributes = replace(attributes, object=patched)
                again = changed_after
                changed_after = []
                for earlier in again:
                    repeated = self._mutated(earlier, attributes, warn)
                    if repeated is not None:
                        attributes = replace(attributes, object=repeated)
            if match.webhook.get("reinvocationPolicy") == "IfNeeded":
                changed_after.append(match)
        if attributes.object is before:
            return None
        return attributes.object

    def validate(self, attributes: Attributes, warn: Callable[[str], None]) -> None:
        """Call every validating webhook and raise the first denial as an ApiError.

        A webhook configuration itself is never shown to webhooks; it is checked here instead.
        """
        error = configuration.validation_error(attributes)
        if error is not None:
            raise error
        denials: list[ApiError] = []
        for match in self._matching(_VALIDATING, attributes):
            try:
                self._invoke(match, attributes, warn, mutating=False)
            except ApiError as denial:
                denials.append(denial)
        if denials:
            raise denials[0]

    def _matching(self, key: tuple[str, str], attributes: Attributes) -> list[Match]:
        configurations = self._state.store.all(key)
        if not configurations:
            return []
        return matching(configurations, attributes, self._state)

    def _mutated(
        self, match: Match, attributes: Attributes, warn: Callable[[str], None]
    ) -> Json | None:
        response = self._invoke(match, attributes, warn, mutating=True)
        if response is None or not response.patch or attributes.object is None:
            return None
        try:
            patched = json_patch(attributes.object, response.patch)
        except ApiError as error:
            raise _internal(error.message) from None
        if patched == attributes.object:
            return None
        return patched

    def _invoke(
        self, match: Match, attributes: Attributes, warn: Callable[[str], None], *, mutating: bool
    ) -> WebhookResponse | None:
        """Call a webhook and return its response. Raises ApiError if it denies or fails.

        Returns None if its matchConditions skip it or its failurePolicy ignores the failure.
        """
        name = str(match.webhook["name"])
        try:
            if not conditions_match(match, attributes):
                return None
            response = self._call(match, attributes, mutating=mutating)
        except WebhookError as error:
            if match.webhook.get("failurePolicy", "Fail") == "Ignore":
                return None
            raise _internal(f"failed calling webhook {json.dumps(name)}: {error}") from None
        for warning in response.warnings:
            warn(warning)
        if not response.allowed:
            raise review.denial(name, response.status)
        return response

    def _call(self, match: Match, attributes: Attributes, *, mutating: bool) -> WebhookResponse:
        uid = str(uuid.uuid4())
        sent = review.request(attributes, match.resource, uid)
        timeout = int(match.webhook.get("timeoutSeconds") or DEFAULT_TIMEOUT_SECONDS)
        response = self._client.post(match.webhook["clientConfig"], sent, timeout)
        return review.parse_response(response, uid, mutating=mutating)


def _internal(message: str) -> ApiError:
    details = {"causes": [{"message": message}]}
    return failure(500, "InternalError", f"Internal error occurred: {message}", details)
