"""Builds AdmissionReview requests and parses the responses."""

import base64
import binascii
import json
from dataclasses import dataclass
from typing import Any

from emulator.access.responses import user_info
from emulator.contracts import Attributes, Json, Resource
from emulator.errors import ApiError, shown

_API_VERSION = "admission.k8s.io/v1"


class WebhookError(Exception):
    """A webhook call failed or returned an invalid response."""


@dataclass(frozen=True, slots=True)
class WebhookResponse:
    """A valid webhook response. `patch` is a JSON patch, or None."""

    allowed: bool
    status: Json | None = None
    warnings: tuple[str, ...] = ()
    patch: Any = None


def request(attributes: Attributes, shown_as: Resource, uid: str) -> Json:
    """Return the AdmissionReview of a write, with its objects in the version of `shown_as`."""
    own = attributes.target.resource
    content = attributes.object
    if content is None:
        content = attributes.old_object
    requested = _kind(content, own)
    kind = requested
    if shown_as != own:
        kind = {**requested, "version": shown_as.version}
    subresource = attributes.target.subresource
    review: Json = {"uid": uid, "kind": kind, "resource": _resource(shown_as)}
    if subresource:
        review["subResource"] = subresource
    review |= {"requestKind": requested, "requestResource": _resource(own)}
    if subresource:
        review["requestSubResource"] = subresource
    for key, value in (
        ("name", attributes.target.name),
        ("namespace", attributes.target.namespace),
    ):
        if value:
            review[key] = value
    review |= {
        "operation": attributes.operation,
        "userInfo": user_info(attributes.caller),
        "object": _in_version(attributes.object, shown_as, own),
        "oldObject": _in_version(attributes.old_object, shown_as, own),
        "dryRun": attributes.dry_run,
        "options": attributes.options,
    }
    return {"kind": "AdmissionReview", "apiVersion": _API_VERSION, "request": review}


def parse_response(body: Any, uid: str, *, mutating: bool) -> WebhookResponse:
    """Parse a webhook's response. Raises WebhookError if it violates the protocol."""
    response = None
    if isinstance(body, dict):
        response = body.get("response")
    if not isinstance(response, dict):
        raise _invalid("webhook response was absent")
    if response.get("uid") != uid:
        raise _invalid(f"expected response.uid={shown(uid)}, got {shown(response.get('uid', ''))}")
    if body.get("apiVersion") != _API_VERSION or body.get("kind") != "AdmissionReview":
        found = f"{body.get('apiVersion', '')}, Kind={body.get('kind', '')}"
        raise _invalid(
            f"expected webhook response of {_API_VERSION}, Kind=AdmissionReview, got {found}"
        )
    return WebhookResponse(
        bool(response.get("allowed")),
        response.get("status"),
        tuple(response.get("warnings") or ()),
        _patch(response, mutating=mutating),
    )


def denial(webhook: str, status: Json | None) -> ApiError:
    """Return the error of a denied write: the webhook's own status, with its name in front."""
    result: Json = {"kind": "Status", "apiVersion": "v1", "metadata": {}, **(status or {})}
    result["code"] = max(int(result.get("code") or 0), 400)
    result["status"] = "Failure"
    why = result.get("message") or result.get("reason")
    denied = f"admission webhook {shown(webhook)} denied the request"
    if why:
        result["message"] = f"{denied}: {why}"
    else:
        result["message"] = f"{denied} without explanation"
    return ApiError(result)


def _patch(response: Json, *, mutating: bool) -> Any:
    encoded = response.get("patch")
    kind = response.get("patchType")
    if not mutating:
        for name, value in (("patch", encoded), ("patchType", kind)):
            if value:
                raise _invalid(f"validating webhook may not return response.{name}")
        return None
    if encoded and kind is None:
        raise _invalid("webhook returned response.patch but not response.patchType")
    if kind is not None and not encoded:
        raise _invalid("webhook returned response.patchType but not response.patch")
    if not encoded:
        return None
    if kind != "JSONPatch":
        raise _invalid(f"webhook returned invalid response.patchType of {shown(kind)}")
    try:
        return json.loads(base64.b64decode(encoded, validate=True))
    except (binascii.Error, ValueError) as error:
        raise _invalid(f"response.patch is not a base64 encoded JSON patch: {error}") from None


def _invalid(reason: str) -> WebhookError:
    return WebhookError(f"received invalid webhook response: {reason}")


def _kind(content: Json | None, resource: Resource) -> Json:
    """Return the kind of the request body; that of a subresource may differ from its parent's."""
    version = resource.api_version
    kind = resource.kind
    if content is not None:
        version = content.get("apiVersion", version)
        kind = content.get("kind", kind)
    group, _, bare = version.rpartition("/")
    return {"group": group, "version": bare, "kind": kind}


def _resource(resource: Resource) -> Json:
    return {"group": resource.group, "version": resource.version, "resource": resource.plural}


def _in_version(content: Json | None, wanted: Resource, own: Resource) -> Json | None:
    # Versions of one resource differ only by name here: conversion webhooks are not emulated.
    if content is None or wanted == own or content.get("apiVersion") != own.api_version:
        return content
    return {**content, "apiVersion": wanted.api_version}
