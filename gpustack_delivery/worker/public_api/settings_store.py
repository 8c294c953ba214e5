"""Presents the keys of the Settings' Secret as Setting objects, and writes edits back to it.

Every Setting always exists. `spec.value` is the stored value, if there is one. `status.value` is
the effective value, which may come from the seed or the default. All Settings share the Secret's
resourceVersion, so concurrent edits conflict even if they change different Settings.
"""

import base64
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final, Protocol

from gpustack_delivery.api_types.resources import (
    CSI_DRIVERS,
    DRIVER_NAME,
    SECRETS,
    Json,
    Resource,
)
from gpustack_delivery.decisions.kept_settings import (
    KEPT_WITHOUT_A_KEY,
    LOSS_REMEDY,
    KeptSettings,
    StoredSettings,
    falls_back_with,
    in_force,
    loss_message,
    reset_notes,
)
from gpustack_delivery.decisions.settings import (
    CA_BUNDLE,
    DELIVERY_MODE,
    NODE_DELIVERY,
    SECRET_NAME,
    SETTINGS,
    SIGNATURE_POLICY,
    edit_problem,
    edited,
    effective,
    read_unknown_seeds,
)
from gpustack_delivery.errors import AlreadyExistsError, ConflictError, KubeError, NotFoundError
from gpustack_delivery.kube.objects import get_or_none, list_pages
from gpustack_delivery.ports import Kube, ListSelection
from gpustack_delivery.worker.idle_settings import idle_settings
from gpustack_delivery.worker.public_api import request_info
from gpustack_delivery.worker.public_api.statuses import StatusError, not_found
from gpustack_delivery.worker.settings import ca_problem, missing_namespaces, read_kept

_RESOURCE: Final = request_info.SETTINGS
_ATTEMPTS: Final = 5


@dataclass(frozen=True, slots=True)
class SettingsSecret:
    """A snapshot of the Secret that stores the Settings; `secret_version` is "" if it is missing.

    `version` is the resourceVersion that a watch starts from. `kept` is the worker's backup of the
    Settings, brought up to date with this Secret.
    """

    stored: StoredSettings
    kept: KeptSettings
    version: str
    secret_version: str

    @property
    def wanted(self) -> dict[str, str]:
        """Return the stored Settings, unvalidated, plus backed-up ones that the Secret has lost."""
        return {**self.kept.lost_values, **self.stored.values}


@dataclass(frozen=True, slots=True)
class Edit:
    """A request to change a Setting; `version` is the resourceVersion that it expects, or "".

    A value of None resets the Setting to its environment variable's value, or else its default.
    """

    name: str
    value: str | None
    version: str = ""
    dry_run: bool = False


class Writes(Protocol):
    """Writes the Secret on behalf of whoever edits a Setting."""

    def create(self, resource: Resource, body: Json, namespace: str) -> Json:
        """Create an object, and return it as it is stored."""

    def merge_patch(self, resource: Resource, name: str, patch: Json, namespace: str) -> Json:
        """Patch an object, and return it as it is stored."""


class SettingsStore:
    """Reads and edits the Settings of one worker; thread-safe."""

    def __init__(
        self,
        kube: Kube,
        namespace: str,
        environment: Mapping[str, str],
        webhook_configuration: str = "",
    ) -> None:
        self.namespace = namespace
        self.selection = ListSelection(
            SECRETS, namespace, field_selector=f"metadata.name={SECRET_NAME}"
        )
        self._kube = kube
        self._environment = environment
        self._configuration = webhook_configuration

    def read(self) -> SettingsSecret:
        """Read the Settings' Secret, and the worker's backup of its values.

        Raises:
            KubeError: the API request failed.
        """
        pages = list(list_pages(self._kube, self.selection))
        secret = next((one for page in pages for one in page.items), None)
        return self.state(secret, pages[0].resource_version)

    def state(self, secret: Json | None, version: str) -> SettingsSecret:
        """Combine the Settings' Secret with the worker's backup, which keeps lost values in force.

        Raises:
            KubeError: the API request failed.
        """
        stored = StoredSettings.from_wire(secret)
        kept = in_force(stored, read_kept(self._kube, self._configuration), self._environment).kept
        own_version = ""
        if secret:
            own_version = secret["metadata"]["resourceVersion"]
        return SettingsSecret(stored, kept, version, own_version)

    def objects(self, current: SettingsSecret) -> dict[str, Json]:
        """Return every Setting as the JSON object that the public API serves, by name."""
        now = in_force(current.stored, current.kept, self._environment)
        values = dict(now.values)
        stored = current.stored.values
        messages = idle_settings(self._kube, self.namespace, values, stored)
        messages |= {
            near.name: f"the worker's variable {variable} is ignored: use {near.seed_variable}"
            for variable, near in read_unknown_seeds(self._environment).items()
            if near and near.name not in stored
        }
        messages |= now.implausible
        warning = missing_namespaces(self._kube, values[SIGNATURE_POLICY.name])
        if warning:
            messages[SIGNATURE_POLICY.name] = warning
        messages |= {name: f"{loss_message([name])}; {LOSS_REMEDY}" for name in now.kept.lost}
        # Only a warning, because a GitOps tool may create the ConfigMap right after the Setting.
        with suppress(KubeError):
            why = ca_problem(self._kube, self.namespace, values[CA_BUNDLE.name])
            if why:
                messages[CA_BUNDLE.name] = f"{why}; nothing is resolved, downloaded or collected"
        for name, message in now.invalid.items():
            for affected in falls_back_with(name):
                messages[affected] = message
        messages |= now.invalid
        if SIGNATURE_POLICY.name in now.invalid:
            del values[SIGNATURE_POLICY.name]
        objects = {}
        for setting in SETTINGS:
            name = setting.name
            metadata = {"name": name, "namespace": self.namespace}
            if current.secret_version:
                metadata["resourceVersion"] = current.secret_version
            spec = {}
            if name in stored:
                spec["value"] = stored[name]
            status = {}
            if name in values:
                status["value"] = values[name]
            status["description"] = setting.description
            if messages.get(name):
                status["message"] = messages[name]
            objects[name] = {
                **_RESOURCE.type_meta,
                "metadata": metadata,
                "spec": spec,
                "status": status,
            }
        return objects

    def edit(self, edit: Edit, writes: Writes) -> Json:
        """Validate an edit, store it unless it is a dry run, and return the Setting as it is then.

        Raises:
            StatusError: there is no such Setting, the value is bad, the version is old, or the
                write is forbidden.
            KubeError: the API request failed.
        """
        for _ in range(_ATTEMPTS):
            current = self.read()
            self._validate(edit, current)
            after = edited(current.stored.values, edit.name, edit.value)
            version = current.secret_version
            if not edit.dry_run:
                try:
                    secret = self._write(writes, edit.name, after.get(edit.name), current)
                except ConflictError, AlreadyExistsError, NotFoundError:
                    continue  # a concurrent write: read and validate again
                version = secret["metadata"]["resourceVersion"]
            stored = replace(current.stored, values=after, reset=frozenset({edit.name}))
            return self.objects(replace(current, stored=stored, secret_version=version))[edit.name]
        raise _conflict(edit.name)

    def _validate(self, edit: Edit, current: SettingsSecret) -> None:
        """Raise a StatusError for an edit of an unknown Setting, a stale edit or a bad value.

        The error for a bad value names the check that failed.

        Rule: OP-SET-01.
        """
        if edit.name not in {setting.name for setting in SETTINGS}:
            raise not_found(_RESOURCE.group, _RESOURCE.plural, edit.name)
        if edit.version and edit.version != current.secret_version:
            raise _conflict(edit.name)
        problem = edit_problem(current.wanted, self._environment, edit.name, edit.value)
        if not problem and edit.name == DELIVERY_MODE.name and self._lacks_driver(edit, current):
            problem = (
                f"{edit.name} can be {NODE_DELIVERY} only where the CSIDriver {DRIVER_NAME} is "
                "installed"
            )
        if problem:
            raise _invalid(edit, problem)

    def _lacks_driver(self, edit: Edit, current: SettingsSecret) -> bool:
        after = effective(edited(current.stored.values, edit.name, edit.value), self._environment)
        if after[edit.name] != NODE_DELIVERY:
            return False
        return get_or_none(self._kube, CSI_DRIVERS, DRIVER_NAME) is None

    def _write(self, writes: Writes, name: str, value: str | None, current: SettingsSecret) -> Json:
        data = {}
        notes = {}
        if value is not None:
            data[name] = base64.b64encode(value.encode()).decode()
        elif name in current.wanted and (name in KEPT_WITHOUT_A_KEY or name in current.kept.lost):
            # Without this annotation, the leader would take the reset for an accidental loss.
            notes["annotations"] = reset_notes([name], noted=True)
        if current.secret_version:
            metadata = {"resourceVersion": current.secret_version, **notes}
            patch = {"metadata": metadata, "data": {name: data.get(name)}}
            return writes.merge_patch(SECRETS, SECRET_NAME, patch, self.namespace)
        secret = {
            **SECRETS.type_meta,
            "metadata": {"name": SECRET_NAME, "namespace": self.namespace, **notes},
            "data": data,
        }
        return writes.create(SECRETS, secret, self.namespace)


def _invalid(edit: Edit, problem: str) -> StatusError:
    cause = {"reason": "FieldValueInvalid", "message": problem, "field": "spec.value"}
    details = {
        "name": edit.name,
        "group": _RESOURCE.group,
        "kind": _RESOURCE.kind,
        "causes": [cause],
    }
    message = f'{_RESOURCE.kind}.{_RESOURCE.group} "{edit.name}" is invalid: spec.value: {problem}'
    return StatusError(422, "Invalid", message, details=details)


def _conflict(name: str) -> StatusError:
    message = (
        f'Operation cannot be fulfilled on {_RESOURCE.plural}.{_RESOURCE.group} "{name}": the '
        "Settings have been modified; please apply your changes to the latest version and try again"
    )
    details = {"name": name, "group": _RESOURCE.group, "kind": _RESOURCE.plural}
    return StatusError(409, "Conflict", message, details=details)
