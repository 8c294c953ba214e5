"""Checks that the CRDs are installed, not being deleted, and have all fields of this version.

Helm never upgrades CRDs, and an older one silently drops the fields that it does not know.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import yaml

from gpustack_delivery.api_types.artifact import FINALIZER
from gpustack_delivery.api_types.consumers import INSTANCE_TYPES, INSTANCES, MODEL_DEPLOYMENTS
from gpustack_delivery.api_types.resources import (
    MODEL_ARTIFACTS,
    MODEL_GRANTS,
    MODEL_PREFETCHES,
    MODEL_STORE_BINDINGS,
    MODEL_STORES,
    NODE_MODEL_STORES,
    Json,
    Resource,
)
from gpustack_delivery.cli.doctor.finding import ProblemError, named
from gpustack_delivery.cli.doctor.objects import full_name, release_finalizers, stored
from gpustack_delivery.cli.shell import command
from gpustack_delivery.errors import NotFoundError
from gpustack_delivery.host.paths import exists
from gpustack_delivery.kube.objects import get_or_none, list_all
from gpustack_delivery.ports import Kube

CHART: Final = Path(__file__).parents[2] / "chart"  # the node's image has none
_DEFINITIONS: Final = Resource(
    "apiextensions.k8s.io",
    "v1",
    "customresourcedefinitions",
    "CustomResourceDefinition",
    namespaced=False,
)
_REQUIRED: Final = (
    MODEL_ARTIFACTS,
    MODEL_GRANTS,
    MODEL_PREFETCHES,
    MODEL_STORE_BINDINGS,
    MODEL_STORES,
    NODE_MODEL_STORES,
)
_OPTIONAL: Final = (MODEL_DEPLOYMENTS, INSTANCES, INSTANCE_TYPES)
_APPLY: Final = command("kubectl apply --server-side --force-conflicts -f chart/crds/")
_FROM_CHECKOUT: Final = "apply the CRDs from your checkout"


def check_definitions(kube: Kube) -> Iterator[ProblemError | str]:
    """Yield the CRDs that are being deleted, absent, or lack fields of the chart's."""
    problems: list[ProblemError | str] = []
    missing = []
    older = []
    for kind in (*_REQUIRED, *_OPTIONAL):
        installed = get_or_none(kube, _DEFINITIONS, f"{kind.plural}.{kind.group}")
        file = CHART / "crds" / f"{kind.plural}.yaml"
        if installed is None:
            if kind in _REQUIRED:
                missing.append(kind.kind)
        elif installed["metadata"].get("deletionTimestamp"):
            problems.append(_being_deleted(kube, kind))
        elif exists(file):
            expected = yaml.safe_load(file.read_text(encoding="utf-8"))
            lacking = set(_fields(expected)) - set(_fields(installed))
            if lacking:
                older.append(f"{kind.kind} lacks {min(lacking)}")
    if missing:
        problems.append(
            ProblemError(f"not installed: {', '.join(missing)}", _FROM_CHECKOUT, _APPLY)
        )
    if older:
        message = f"older than this version: {', '.join(older)}"
        problems.append(ProblemError(message, _FROM_CHECKOUT, _APPLY))
    if problems:
        yield from problems
    elif exists(CHART):
        yield "the CRDs are up to date"
    else:
        yield "the CRDs exist"


def _being_deleted(kube: Kube, kind: Resource) -> ProblemError:
    """Return the problem of a CRD that is being deleted.

    A deletion cannot be undone, so the remedy is to let it finish and then to apply the CRD again.
    """
    name = f"{kind.plural}.{kind.group}"
    held = []
    with suppress(NotFoundError):
        held = [one for one in list_all(kube, kind) if one["metadata"].get("finalizers")]
    commands = []
    if kind == MODEL_ARTIFACTS:
        commands.append(command("gpustack-delivery free-artifacts"))
    for one in held:
        if one["metadata"]["finalizers"] != [FINALIZER]:
            commands.append(release_finalizers(stored(kind), one))
    commands.append(command("kubectl wait --for=delete crd/{} --timeout=5m", name))
    back = "upgrade or sync the release"
    if kind in _REQUIRED:
        back = _FROM_CHECKOUT
        commands.append(_APPLY)
    message = f"the CRD {name} is being deleted, so no {kind.kind} can be created"
    if held:
        message += f"; finalizers hold {named([full_name(one) for one in held])}"
    return ProblemError(
        message,
        f"save any {kind.kind} for which you have no manifest. Then let the deletion end, which "
        f"skips the cleanup of any finalizer, {back}, and apply your objects again",
        *commands,
    )


def _fields(definition: Json) -> Iterator[str]:
    for version in definition["spec"]["versions"]:
        yield from _field_paths((version.get("schema") or {}).get("openAPIV3Schema") or {}, "")


def _field_paths(schema: Mapping[str, Any], path: str) -> Iterator[str]:
    for name, inner in (schema.get("properties") or {}).items():
        yield f"{path}{name}"
        yield from _field_paths(inner, f"{path}{name}.")
    for key in ("items", "additionalProperties"):
        inner = schema.get(key)
        if isinstance(inner, Mapping):
            yield from _field_paths(inner, path)
