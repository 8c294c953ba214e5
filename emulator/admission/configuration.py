"""Validates the names, URLs and expressions of webhook configurations."""

from collections.abc import Iterator
from urllib.parse import urlsplit

from emulator.admission.matching import GROUP, compile_error
from emulator.contracts import Attributes, Json
from emulator.errors import ApiError, Cause, invalid, invalid_value

_PLURALS = frozenset({"mutatingwebhookconfigurations", "validatingwebhookconfigurations"})
_DESIRED = "desired format: https://host[/path]"


def validation_error(attributes: Attributes) -> ApiError | None:
    """Return the 422 for an invalid webhook configuration, else None."""
    resource = attributes.target.resource
    if resource.group != GROUP or resource.plural not in _PLURALS or attributes.object is None:
        return None
    causes: list[Cause] = []
    for index, webhook in enumerate(attributes.object.get("webhooks") or ()):
        causes.extend(_errors(f"webhooks[{index}]", webhook))
    if not causes:
        return None
    return invalid(GROUP, resource.kind, attributes.object["metadata"]["name"], causes)


def _errors(field: str, webhook: Json) -> Iterator[Cause]:
    name = webhook.get("name", "")
    if name.count(".") < 2:
        detail = "should be a domain with at least three segments separated by dots"
        yield invalid_value(f"{field}.name", name, detail)
    url = (webhook.get("clientConfig") or {}).get("url")
    if url is not None:
        yield from _url_errors(f"{field}.clientConfig.url", url)
    for index, condition in enumerate(webhook.get("matchConditions") or ()):
        error = compile_error(condition.get("expression", ""))
        if error:
            where = f"{field}.matchConditions[{index}].expression"
            yield invalid_value(where, condition["expression"], f"compilation failed: {error}")


def _url_errors(field: str, url: str) -> Iterator[Cause]:
    parts = urlsplit(url)
    if parts.scheme != "https":
        detail = f"'https' is the only allowed URL scheme; {_DESIRED}"
        yield invalid_value(field, parts.scheme, detail)
    if not parts.hostname:
        yield invalid_value(field, "", f"host must be specified; {_DESIRED}")
    for value, what in (
        (parts.username, "user information is not permitted in the URL"),
        (parts.query, "query parameters are not permitted in the URL"),
        (parts.fragment, "fragments are not permitted in the URL"),
    ):
        if value:
            yield invalid_value(field, value, what)
