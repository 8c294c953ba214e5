"""Checks the Settings, and the objects that they name.

A Setting is "lost" if its key or the whole Secret has disappeared while the worker keeps the old
value in force from its own copy; see `decisions.kept_settings`. The administrator must then either
store the value again or reset the Setting.
"""

import json
from base64 import b64decode
from collections.abc import Iterator, Mapping
from typing import Final

from gpustack_delivery.api_types.resources import CONFIG_MAPS, SECRETS, VALIDATING_WEBHOOKS, Json
from gpustack_delivery.api_types.sources import RemoteSource, SourceKind
from gpustack_delivery.cli.doctor.finding import NoticeError, ProblemError, as_alternative, named
from gpustack_delivery.cli.doctor.installation import Installation
from gpustack_delivery.cli.doctor.objects import ClusterObjects
from gpustack_delivery.cli.doctor.workloads import serves_public_api
from gpustack_delivery.cli.shell import Command, command
from gpustack_delivery.decisions import settings
from gpustack_delivery.decisions.kept_settings import (
    PROTECTIONS,
    KeptSettings,
    SettingsInForce,
    StoredSettings,
    group_of,
    in_force,
    loss_message,
)
from gpustack_delivery.decisions.messages import abbreviate
from gpustack_delivery.decisions.settings import (
    CA_BUNDLE,
    HTTPS_PROXY,
    SECRET_NAME,
    SETTINGS,
    SIGNATURE_POLICY,
)
from gpustack_delivery.errors import ConfigurationError, ResolutionReason
from gpustack_delivery.kube.objects import get_or_none, list_all
from gpustack_delivery.ports import Kube
from gpustack_delivery.worker.settings import ca_problem, missing_namespaces

_CORRECT_SEEDS: Final = "correct the chart's value worker.env"
_CREATE_SECRET: Final = "kubectl create secret generic {} -n {}"  # noqa: S105 - no password
_REACHING: Final = {
    **{settings.ENDPOINTS[kind].name: frozenset({kind}) for kind in SourceKind},
    **dict.fromkeys((HTTPS_PROXY.name, CA_BUNDLE.name), frozenset(SourceKind)),
}
"""The Settings that say how sources are reached, and the kinds of source that each one affects."""


def check_settings(
    installation: Installation, objects: ClusterObjects, worker: Json
) -> Iterator[ProblemError | str]:
    """Check the Settings for values that are invalid or have disappeared from their Secret."""
    kube = installation.kube
    namespace = worker["metadata"]["namespace"]
    secrets = list_all(kube, SECRETS, namespace, field_selector=f"metadata.name={SECRET_NAME}")
    variables = _variables(kube, worker)
    try:
        settings.check_seeds(variables)
    except ConfigurationError as bad:
        raise ProblemError(f"{bad}, so no new worker starts", _CORRECT_SEEDS) from None
    secret = next(secrets, None)
    stored = StoredSettings.from_wire(secret)
    copy = KeptSettings.from_wire(installation.find(VALIDATING_WEBHOOKS))
    now = in_force(stored, copy, variables)
    kept = now.kept
    values = now.values
    problems: list[ProblemError | str] = [
        *_lost(objects, worker, now, variables, has_secret=secret is not None),
        *_invalid(secret, now, variables),
    ]
    bundle = values[CA_BUNDLE.name]
    if CA_BUNDLE.name not in kept.lost and (why := ca_problem(kube, namespace, bundle)):
        problems.append(
            ProblemError(
                f"{why}, so nothing is resolved, downloaded or collected",
                f"correct the Setting {CA_BUNDLE.name}, or create it from your file ca.crt",
                command("kubectl create configmap {} -n {} --from-file=ca.crt", bundle, namespace),
            )
        )
    warning = missing_namespaces(kube, values[SIGNATURE_POLICY.name])
    if warning:
        remedy = "correct the Setting, unless those namespaces are yet to be created"
        problems.append(NoticeError(f"{SIGNATURE_POLICY.name} {warning}", remedy))
    saved = settings.effective(copy.values, variables)
    unsaved = [name for name, text in kept.values.items() if saved[name] != text]
    if unsaved and copy.exists:
        problems.append(
            NoticeError(
                f"the worker's copy lacks {named(unsaved)}, which would be lost with the Secret",
                "see the line `leader`, and the reason in",
                command(
                    "kubectl get events -n {} --field-selector reason=SettingNotKept", namespace
                ),
            )
        )
    yield from problems or ["all are valid"]


def _variables(kube: Kube, worker: Json) -> dict[str, str]:
    """Return the environment variables of the worker's Deployment.

    ConfigMap and Secret references are resolved only for variables that supply a Setting's value.
    """
    namespace = worker["metadata"]["namespace"]
    variables: dict[str, Json] = {}
    for container in worker["spec"]["template"]["spec"]["containers"]:
        variables |= {one["name"]: one for one in container.get("env") or ()}
    values = {name: one.get("value", "") for name, one in variables.items()}
    for name in variables.keys() & {setting.seed_variable for setting in SETTINGS}:
        for field, kind in (("configMapKeyRef", CONFIG_MAPS), ("secretKeyRef", SECRETS)):
            source = (variables[name].get("valueFrom") or {}).get(field)
            if source:
                found = get_or_none(kube, kind, source["name"], namespace) or {}
                text = (found.get("data") or {}).get(source["key"], "")
                if kind == SECRETS:
                    text = b64decode(text).decode(errors="replace")
                values[name] = text
    return values


def _invalid(
    secret: Json | None, now: SettingsInForce, variables: Mapping[str, str]
) -> Iterator[ProblemError]:
    remedy = f"correct the Secret {SECRET_NAME}: docs/reference/settings.md lists them"
    keys = (secret or {}).get("data") or ()
    wrong = [f"there is no Setting {name}" for name in keys if name not in now.values]
    if wrong:
        yield ProblemError(abbreviate(wrong, separator="; "), remedy)
    for message in now.invalid.values():
        yield ProblemError(message, remedy)
    for name in sorted(now.implausible.keys() - now.kept.lost):
        yield NoticeError(
            now.implausible[name], "correct the Setting, unless you intend this value"
        )
    unknown = settings.unknown_seeds(variables)
    if unknown:
        yield ProblemError(abbreviate(unknown, separator="; "), _CORRECT_SEEDS)


def _lost(
    objects: ClusterObjects,
    worker: Json,
    now: SettingsInForce,
    variables: Mapping[str, str],
    *,
    has_secret: bool,
) -> Iterator[ProblemError]:
    """Yield problems for Settings missing from the Secret, with commands to restore or reset them.

    No command is offered to store a value that may be wrong, because the administrator may have
    removed it on purpose.
    """
    namespace = worker["metadata"]["namespace"]
    lost = now.kept.lost_values
    broken = {
        name: "artifacts fail to reach their source" for name in lost if _fails(objects, name)
    }
    broken |= now.implausible
    if CA_BUNDLE.name in lost:
        problem = ca_problem(objects.kube, namespace, lost[CA_BUNDLE.name])
        if problem:
            broken[CA_BUNDLE.name] = problem
    create = []
    if not has_secret:
        create = [command(_CREATE_SECRET, SECRET_NAME, namespace)]
    ends = {name: as_alternative(_end_commands(worker, variables, name, create)) for name in lost}
    # If the Secret still exists, someone removed single keys, perhaps to undo a typo. An endpoint,
    # proxy, CA bundle or signer cannot be proved right here, so such a value is not offered again.
    unproven = set[str]()
    if has_secret:
        unproven = lost.keys() & PROTECTIONS.keys()
    if missing_namespaces(objects.kube, lost.get(SIGNATURE_POLICY.name, "")):
        unproven.add(SIGNATURE_POLICY.name)
    sound = {name: lost[name] for name in sorted(lost.keys() - broken.keys() - unproven)}
    if sound:
        yield ProblemError(
            loss_message(sound),
            f"to end a Setting, run a command like {ends[min(sound)]} "
            "To store the values that are in force",
            *create,
            _store_command(namespace, sound),
        )
        create = []
    for name in sorted(lost.keys() - sound.keys()):
        advice = "if you need the Setting, store the right value. To end it instead"
        if name in broken:
            message = f"{loss_message([name])}; it may be a mistake: {broken[name]}"
            yield ProblemError(message, advice, *_end_commands(worker, variables, name, create))
        else:
            yield ProblemError(loss_message([name]), f"{advice}, run {ends[name]}")


def _fails(objects: ClusterObjects, name: str) -> bool:
    """Return whether the artifacts that depend on a Setting fail as if its value were wrong."""
    users = []
    for artifact in objects.artifacts.values():
        source = artifact.spec.source
        if isinstance(source, RemoteSource) and source.kind in _REACHING.get(name, ()):
            users.append(artifact.status)
    reasons = {condition.reason for status in users for condition in status.conditions}
    none_resolves = bool(users) and not any(status.is_resolved for status in users)
    return ResolutionReason.SOURCE_UNAVAILABLE in reasons or (
        none_resolves and ResolutionReason.NOT_SIGNED not in reasons
    )


def _end_commands(
    worker: Json, variables: Mapping[str, str], name: str, create_secret: list[Command]
) -> list[Command]:
    """Return the commands that reset a Setting to the worker's environment value or its default.

    Settings that are validated together, such as the two watermarks, are reset together.
    """
    namespace = worker["metadata"]["namespace"]
    group = group_of(name)
    # The API edits one Setting at a time, and refuses a step that crosses the watermarks.
    if serves_public_api(worker) and len(group) == 1:
        reset = "kubectl patch settings.gpustack.ai {} -n {} --type=merge --patch {}"
        return [command(reset, name, namespace, '{"spec":{"value":null}}')]
    otherwise = settings.effective({}, variables)
    return [*create_secret, _store_command(namespace, {one: otherwise[one] for one in group})]


def _store_command(namespace: str, values: Mapping[str, str]) -> Command:
    # A backtick would end the command early where a remedy quotes it.
    patch = json.dumps({"stringData": values}, separators=(",", ":")).replace("`", r"\u0060")
    return command("kubectl patch secret {} -n {} -p {}", SECRET_NAME, namespace, patch)
