"""The base class of built-in kinds, driven by `types.json` and a `Profile`."""

import base64
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from emulator.contracts import Json, Resource
from emulator.errors import Cause, bad_request, invalid_value, refused_field, required
from emulator.kinds import defaults, metadata, typed
from emulator.kinds.kind import Kind, PrinterColumn


@dataclass(frozen=True, slots=True)
class Profile:
    """How a built-in kind handles generations, updates, deletes, names, selectors and status."""

    generation: bool = False
    unconditional_update: bool = True
    returns_deleted: bool = False
    name_validator: Callable[[str], list[str]] = metadata.subdomain_errors
    # Selectable field -> dotted path; a final "?" marks a boolean.
    fields: Mapping[str, str] = field(default_factory=dict)
    status: Json | None = None  # status at creation, where the kind has one


class Builtin(Kind):
    """Decodes, defaults and validates a built-in kind, by `types.json` and its `Profile`."""

    def __init__(
        self, resource: Resource, columns: Sequence[PrinterColumn], profile: Profile
    ) -> None:
        super().__init__(resource)
        class_name = typed.class_of(resource.api_version, resource.kind)
        if class_name is None:
            raise LookupError(f"types.json has no {resource.api_version} {resource.kind}")
        self.class_name = class_name
        self.profile = profile
        self.unconditional_update = profile.unconditional_update
        self.returns_deleted = profile.returns_deleted
        self.counts_generation = profile.generation
        self._columns = columns

    @property
    def name_validator(self) -> Callable[[str], list[str]]:
        return self.profile.name_validator

    def decode(self, body: Json) -> tuple[Json, list[str]]:
        """Return a request body without unknown fields, and a message for each such field.

        Raises ApiError 400, worded like Go's decoder, for a wrong kind or an undecodable value.
        """
        kind = self.resource.kind
        version = self.resource.version
        given = (body.get("apiVersion") or self.resource.api_version, body.get("kind") or kind)
        if given != (self.resource.api_version, kind):
            raise bad_request(
                f'{given[1]} in version "{given[0].rpartition("/")[2]}" cannot be handled as a '
                f"{kind}: no kind {given[1]} is registered at this path"
            )
        try:
            cleaned, field_errors = typed.decode(self.class_name, body)
        except typed.UndecodableError as error:
            raise bad_request(
                f'{kind} in version "{version}" cannot be handled as a {kind}: {error}'
            ) from None
        rest = {
            name: part
            for name, part in cleaned.items()
            if name not in ("kind", "apiVersion", "metadata")
        }
        head = {
            "kind": kind,
            "apiVersion": self.resource.api_version,
            "metadata": cleaned.get("metadata", {}),
        }
        return {**head, **rest}, field_errors

    def set_defaults(self, object_: Json) -> None:
        defaults.apply(self.class_name, object_)

    def prepare_for_create(self, object_: Json) -> None:
        super().prepare_for_create(object_)
        if self.profile.status is not None:
            object_["status"] = dict(self.profile.status)

    def selectable(self, object_: Json) -> Mapping[str, str]:
        return {name: _text(object_, path) for name, path in self.profile.fields.items()}

    @property
    def selectable_names(self) -> frozenset[str]:
        return frozenset(self.profile.fields)

    def columns(self) -> Sequence[PrinterColumn]:
        return self._columns


def _text(object_: Json, path: str) -> str:
    boolean = path.endswith("?")
    value: Any = object_
    for part in path.removesuffix("?").split("."):
        value = value.get(part) if isinstance(value, dict) else None
    if boolean:
        return "true" if value else "false"
    return "" if value is None else str(value)


_TEMPLATES = "deprecated.daemonset.template.generation"


class DaemonSets(Builtin):
    """The DaemonSet kind, which counts changes of the Pod template in an annotation."""

    def set_defaults(self, object_: Json) -> None:
        super().set_defaults(object_)
        object_["metadata"].setdefault("annotations", {}).setdefault(_TEMPLATES, "1")

    def prepare_for_update(self, object_: Json, old: Json, subresource: str) -> None:
        super().prepare_for_update(object_, old, subresource)
        count = int(old["metadata"].get("annotations", {}).get(_TEMPLATES, "1"))
        if object_["spec"].get("template") != old["spec"].get("template"):
            count += 1
        object_["metadata"]["annotations"][_TEMPLATES] = str(count)


class WebhookConfigurations(Builtin):
    """The configurations of admission webhooks."""

    def validate_fields(self, object_: Json, old: Json | None, subresource: str) -> Iterator[Cause]:
        for index, webhook in enumerate(object_.get("webhooks", [])):
            field_ = f"webhooks[{index}]"
            if not webhook.get("admissionReviewVersions"):
                yield required(
                    f"{field_}.admissionReviewVersions", "must specify one of v1, v1beta1"
                )
            if webhook.get("sideEffects") not in ("None", "NoneOnDryRun"):
                yield required(f"{field_}.sideEffects", "must specify one of None, NoneOnDryRun")
            client = webhook.get("clientConfig", {})
            if ("url" in client) == ("service" in client):
                yield required(
                    f"{field_}.clientConfig", "exactly one of url or service is required"
                )
            if not 1 <= webhook.get("timeoutSeconds", 10) <= 30:
                text = "the timeout value must be between 1 and 30 seconds"
                yield invalid_value(f"{field_}.timeoutSeconds", webhook["timeoutSeconds"], text)


def immutable_data(object_: Json, old: Json | None, *, encoded: str) -> Iterator[Cause]:
    """Validate the keys, size and immutability of a ConfigMap or Secret.

    `encoded` names the field whose values are in base64.
    """
    for part in ("data", "binaryData"):
        for key in object_.get(part, {}):
            if (
                not key
                or len(key) > 253
                or not all(one.isascii() and (one.isalnum() or one in "-._") for one in key)
            ):
                text = (
                    "a valid config key must consist of alphanumeric characters, '-', '_' or '.' "
                    "(e.g. 'key.name',  or "
                    "'KEY_NAME',  or 'key-name', regex used for validation is '[-._a-zA-Z0-9]+')"
                )
                yield invalid_value(f"{part}[{key}]", key, text)
    size = 0
    for part in ("data", "binaryData"):
        for value in object_.get(part, {}).values():
            if part == encoded:
                size += len(base64.b64decode(value))
            else:
                size += len(value.encode(errors="surrogatepass"))
    if size > 1 << 20:
        yield Cause("", "FieldValueTooLong", "Too long: may not be more than 1048576 bytes")
    if old is not None and old.get("immutable"):
        text = "field is immutable when `immutable` is set"
        if not object_.get("immutable"):
            yield refused_field("immutable", text)
        for part in ("data", "binaryData"):
            if object_.get(part) != old.get(part):
                yield refused_field(part, text)
