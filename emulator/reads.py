"""Implements get and list, with resource versions and pagination."""

import base64
import binascii
import json
import re
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass

from emulator.contracts import Json, ListOptions, ListResult, Target
from emulator.errors import (
    Cause,
    bad_request,
    expired,
    invalid,
    not_supported,
    refused_field,
    unparsable_version,
)
from emulator.objects import ObjectCollection
from emulator.selectors import Selection, selection
from emulator.state import State, collection_of

_TOO_OLD_PAGE = (
    "The provided continue parameter is too old to display a consistent list result. You can "
    "start a new list without the continue parameter, or use the continue token in this response "
    "to retrieve the remainder of the results. Continuing with the provided token results in an "
    "inconsistent list - objects that were created, modified, or deleted between the time the "
    "first chunk was returned and now may show up in the list."
)
_TOKEN_VERSION = "meta.k8s.io/v1"  # noqa: S105 - a format's name


@dataclass(frozen=True, slots=True)
class _ListStart:
    """The resourceVersion (None: latest) and the key that a list starts at."""

    version: int | None
    start: str = ""


class Reads:
    """The get and list verbs."""

    def __init__(self, state: State) -> None:
        self._state = state

    def get(self, target: Target, resource_version: str) -> Json:
        """Return a stored object once the store has reached `resource_version`.

        Raises ApiError 404 or 504.
        """
        kind = self._state.kind(target.resource)
        version = parsed_version(resource_version, "resourceVersion")
        if version:
            self._state.await_version(version)
        return kind.convert(self._state.stored(target))

    def list(self, target: Target, options: ListOptions) -> ListResult:
        """List one page of the objects that match. Raises ApiError 400, 410, 422, 504."""
        state = self._state
        kind = self._state.kind(target.resource)
        check_list_options(options, watch=False)
        chosen = selection(kind, options.label_selector, options.field_selector)
        page = self._page(target, options)
        limit = max(options.limit, 0)
        if options.resource_version == "0":
            limit = 0  # the real server serves this from its cache, unpaginated
        with state.store.lock:
            collection = state.store.collection(collection_of(target.resource))
            if collection is None:
                raise state.registry.missing(target.resource.group, target.resource.version)
            version = page.version
            if version is None:
                version = state.store.version
            keys, objects = _contents(collection, target, page, state.store.version)
            found, position = _take(keys, objects, chosen, limit)
        if found and kind.convert(found[0]) is not found[0]:
            found = [kind.convert(one) for one in found]
        rest = len(keys) - position
        continue_token = ""
        remaining = None
        if limit and rest > 0:
            continue_token = _token(version, keys[position - 1], target.namespace)
            if not chosen:
                remaining = rest
        return ListResult(
            items=found,
            resource_version=str(version),
            continue_token=continue_token,
            remaining=remaining,
        )

    def _page(self, target: Target, options: ListOptions) -> _ListStart:
        if options.continue_token:
            if options.resource_version not in ("", "0"):
                raise bad_request("specifying resource version is not allowed when using continue")
            version, start = _read_token(options.continue_token)
            if target.namespace:
                start = f"{target.namespace}/{start}"
            elif not target.resource.namespaced:
                start = f"/{start}"
            if version < 0:
                return _ListStart(None, start)
            return _ListStart(version, start)
        version = parsed_version(options.resource_version, "resourceVersion")
        if not version:
            return _ListStart(None)
        self._state.await_version(version)
        exact = options.resource_version_match == "Exact"
        legacy = not options.resource_version_match and options.limit > 0
        if exact or legacy:
            return _ListStart(version)
        return _ListStart(None)


def _contents(
    collection: ObjectCollection, target: Target, page: _ListStart, current: int
) -> tuple[Sequence[str], dict[str, Json]]:
    """Return the sorted keys that a paginated list has yet to scan, and the objects by key.

    Both are as of the list's resourceVersion. Raises ApiError 410 if that is too old.
    """
    if page.version is None or page.version == current:
        span = collection.span(target.namespace, page.start)
        return [collection.keys[index] for index in span], collection.objects
    if page.version < collection.oldest:
        if not page.start:
            raise expired("The resourceVersion for the provided list is too old.")
        error = expired(_TOO_OLD_PAGE)
        start = page.start.removeprefix(f"{target.namespace}/").removeprefix("/")
        error.status["metadata"] = {"continue": _encoded(-1, start)}
        raise error
    objects = collection.at(page.version)
    prefix = f"{target.namespace}/" if target.namespace else ""
    keys = sorted(key for key in objects if key.startswith(prefix))
    return keys[bisect_left(keys, page.start) :], objects


def _take(
    keys: Sequence[str], objects: dict[str, Json], chosen: Selection, limit: int
) -> tuple[list[Json], int]:
    """Return up to `limit` matching objects (0 for all), and the number of keys scanned."""
    if not chosen:
        taken = keys[:limit] if limit else keys
        return [objects[key] for key in taken], len(taken)
    found: list[Json] = []
    used = 0
    for key in keys:
        used += 1
        if chosen.matches(objects[key]):
            found.append(objects[key])
            if len(found) == limit:
                break
    return found, used


def _token(version: int, last_key: str, namespace: str) -> str:
    start = last_key.removeprefix(f"{namespace}/")
    return _encoded(version, f"/{start}\0")


def _encoded(version: int, start: str) -> str:
    text = json.dumps({"v": _TOKEN_VERSION, "rv": version, "start": start}, separators=(",", ":"))
    return base64.urlsafe_b64encode(text.encode()).decode().rstrip("=")


def _read_token(token: str) -> tuple[int, str]:
    try:
        raw = base64.urlsafe_b64decode(token + "=" * (-len(token) % 4))
        text = raw.decode("utf-8", "replace")
        fields = json.loads(text)
        version = int(fields["rv"])
        start = str(fields["start"])
    except json.JSONDecodeError as error:
        at = error.doc[error.pos : error.pos + 1]
        if at:
            reason = f"invalid character '{at}' looking for beginning of value"
        else:
            reason = "unexpected end of JSON input"
        raise bad_request(f"invalid continue token: continue key is not valid: {reason}") from None
    except binascii.Error, ValueError, KeyError, TypeError:
        text = (
            "invalid continue token: continue key is not valid: incorrect encoded start "
            "resourceVersion"
        )
        raise bad_request(f"{text} (version meta.k8s.io/v1)") from None
    return version, start.removeprefix("/")


def parsed_version(text: str, field: str = "") -> int:
    """Return a resourceVersion as a number, 0 for none. Raises ApiError 500."""
    if not text:
        return 0
    if not re.fullmatch(r"\d+", text):
        raise unparsable_version(field, text)
    return int(text)


def check_list_options(options: ListOptions, *, watch: bool) -> None:
    """Raise ApiError 422 for parameters that do not go together."""
    if watch:
        errors = _watch_option_errors(options)
    else:
        errors = _option_errors(options)
    if errors:
        raise invalid("meta.k8s.io", "ListOptions", "", errors)


def _option_errors(options: ListOptions) -> list[Cause]:
    field = "resourceVersionMatch"
    match = options.resource_version_match
    if options.send_initial_events is not None:
        return [refused_field("sendInitialEvents", "sendInitialEvents is forbidden for list")]
    if not match:
        return []
    error = ""
    if not options.resource_version:
        error = f"{field} is forbidden unless resourceVersion is provided"
    elif options.continue_token:
        error = f"{field} is forbidden when continue is provided"
    elif match not in ("Exact", "NotOlderThan"):
        return [not_supported(field, match, ("Exact", "NotOlderThan", ""))]
    elif match == "Exact" and options.resource_version == "0":
        error = f'{field} "exact" is forbidden for resourceVersion "0"'
    if not error:
        return []
    return [refused_field(field, error)]


def _watch_option_errors(options: ListOptions) -> list[Cause]:
    field = "resourceVersionMatch"
    initial = options.send_initial_events
    error = ""
    if options.resource_version_match and initial is None:
        error = f"{field} is forbidden for watch unless sendInitialEvents is provided"
    elif initial is not None and options.resource_version_match != "NotOlderThan":
        error = f"sendInitialEvents requires setting {field} to NotOlderThan"
    if not error:
        return []
    return [refused_field(field, error)]
