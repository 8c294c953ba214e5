"""Validates object metadata: names, labels, annotations, finalizers and owner references."""

import re
from collections.abc import Iterator

from emulator.contracts import Json
from emulator.errors import Cause, invalid_value, refused_field, required

_LABEL = r"[a-z0-9]([-a-z0-9]*[a-z0-9])?"
_SUBDOMAIN = rf"{_LABEL}(\.{_LABEL})*"
_QUALIFIED = r"([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]"
_VALUE = rf"({_QUALIFIED})?"

SUBDOMAIN_TEXT = (
    "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '-' or "
    "'.', and must start and end with an alphanumeric character (e.g. 'example.com', regex used "
    f"for validation is '{_SUBDOMAIN}')"
)
LABEL_TEXT = (
    "a lowercase RFC 1123 label must consist of lower case alphanumeric characters or '-', and "
    "must start and end with an alphanumeric character (e.g. 'my-name',  or '123-abc', regex used "
    f"for validation is '{_LABEL}')"
)
DNS1035_TEXT = (
    "a DNS-1035 label must consist of lower case alphanumeric characters or '-', start with an "
    "alphabetic character, and end with an alphanumeric character (e.g. 'my-name',  or 'abc-123', "
    "regex used for validation is '[a-z]([-a-z0-9]*[a-z0-9])?')"
)
_QUALIFIED_TEXT = (
    "name part must consist of alphanumeric characters, '-', '_' or '.', and must start and end "
    "with an alphanumeric character (e.g. 'MyName',  or 'my.name',  or '123-abc', regex used for "
    f"validation is '{_QUALIFIED}')"
)
_VALUE_TEXT = (
    "a valid label must be an empty string or consist of alphanumeric characters, '-', '_' or "
    "'.', and must start and end with an alphanumeric character (e.g. 'MyValue',  or 'my_value',  "
    f"or '12345', regex used for validation is '{_VALUE}')"
)
_ANNOTATION_BYTES = 256 * 1024


def _format_errors(text: str, max_length: int, pattern: str, message: str) -> list[str]:
    """Validate a text's length and pattern. `message` is the error if it does not match."""
    errors = []
    if len(text) > max_length:
        errors.append(f"must be no more than {max_length} characters")
    if not re.fullmatch(pattern, text):
        errors.append(message)
    return errors


def subdomain_errors(name: str) -> list[str]:
    return _format_errors(name, 253, _SUBDOMAIN, SUBDOMAIN_TEXT)


def label_errors(name: str) -> list[str]:
    return _format_errors(name, 63, _LABEL, LABEL_TEXT)


def dns1035_errors(name: str) -> list[str]:
    return _format_errors(name, 63, r"[a-z]([-a-z0-9]*[a-z0-9])?", DNS1035_TEXT)


def path_segment_errors(name: str) -> list[str]:
    """Validate a name that must be usable as a URL path segment."""
    if name in (".", ".."):
        return [f"may not be '{name}'"]
    return [f"may not contain '{piece}'" for piece in ("/", "%") if piece in name]


def qualified_errors(name: str) -> list[str]:
    """Validate a qualified name, such as a label key or a finalizer."""
    prefix, slash, local = name.rpartition("/")
    errors = []
    if slash:
        if not prefix:
            errors.append("prefix part must be non-empty")
        elif not re.fullmatch(_SUBDOMAIN, prefix):
            errors.append(f"prefix part {SUBDOMAIN_TEXT}")
    if not local:
        errors.append("name part must be non-empty")
    elif len(local) > 63:
        errors.append("name part must be no more than 63 characters")
    if re.fullmatch(_QUALIFIED, local):
        return errors
    return [*errors, _QUALIFIED_TEXT]


def label_value_errors(value: str) -> list[str]:
    return _format_errors(value, 63, _VALUE, _VALUE_TEXT)


def labels(found: Json, field: str) -> Iterator[Cause]:
    for key, value in found.items():
        for error in qualified_errors(key):
            yield invalid_value(field, key, error)
        for error in label_value_errors(value):
            yield invalid_value(field, value, error)


def common_errors(metadata: Json) -> Iterator[Cause]:
    """Validate metadata other than name and namespace."""
    yield from labels(metadata.get("labels", {}), "metadata.labels")
    annotations = metadata.get("annotations", {})
    for key in annotations:
        for error in qualified_errors(key.lower()):
            yield invalid_value("metadata.annotations", key, error)
    if sum(len(key) + len(value) for key, value in annotations.items()) > _ANNOTATION_BYTES:
        text = f"Too long: may not be more than {_ANNOTATION_BYTES} bytes"
        yield Cause("metadata.annotations", "FieldValueTooLong", text)
    for finalizer in metadata.get("finalizers", []):
        for error in qualified_errors(finalizer):
            yield invalid_value("metadata.finalizers", finalizer, error)
    yield from _owners(metadata.get("ownerReferences", []))


def _owners(references: list[Json]) -> Iterator[Cause]:
    field = "metadata.ownerReferences"
    for reference in references:
        for part in ("apiVersion", "kind", "name", "uid"):
            if not reference.get(part):
                if part == "apiVersion":
                    text = "version must not be empty"
                else:
                    text = "must not be empty"
                yield invalid_value(f"{field}.{part}", "", text)
    controllers = [one for one in references if one.get("controller")]
    if len(controllers) > 1:
        names = " and ".join(f"{one['kind']}/{one['name']}" for one in controllers[:2])
        text = (
            f'Only one reference can have Controller set to true. Found "true" in references for '
            f"{names}"
        )
        yield invalid_value(field, references, text)


def update(metadata: Json, old: Json) -> Iterator[Cause]:
    """Yield errors for changed immutable metadata, and for finalizers added during deletion."""
    if old.get("deletionTimestamp"):
        known = old.get("finalizers", [])
        added = [one for one in metadata.get("finalizers", []) if one not in known]
        if added:
            listed = ", ".join(f'"{one}"' for one in added)
            yield refused_field(
                "metadata.finalizers",
                "no new finalizers can be added if the object is being deleted, found new "
                "finalizers "
                f"[]string{{{listed}}}",
            )
    for part in ("name", "namespace", "uid", "creationTimestamp"):
        if metadata.get(part) != old.get(part):
            yield invalid_value(f"metadata.{part}", metadata.get(part, ""), "field is immutable")


def named(metadata: Json) -> Iterator[Cause]:
    """Require a name; generateName has been resolved by now."""
    if not metadata.get("name"):
        yield required("metadata.name", "name or generateName is required")
