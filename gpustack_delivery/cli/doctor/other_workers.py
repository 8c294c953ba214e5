"""Finds a second worker: that of the full gpustack-operator, or of another release of this chart.

Two workers run the same controllers. Each one's status webhook admits only its own ServiceAccount,
so they refuse each other's status writes and no ModelArtifact resolves any more.
"""

from typing import Final

from gpustack_delivery.api_types.resources import VALIDATING_WEBHOOKS
from gpustack_delivery.cli.doctor.finding import ProblemError
from gpustack_delivery.cli.doctor.workloads import WORKER, labels_of
from gpustack_delivery.errors import KubeError
from gpustack_delivery.kube.objects import get_or_none, list_all
from gpustack_delivery.ports import Kube

_OPERATOR_LABELS: Final = (
    "app.kubernetes.io/part-of=gpustack-operator,app.kubernetes.io/component=operator"
)
# The operator's worker registers this webhook configuration no matter how it was deployed, and an
# uninstall leaves it behind.
_OPERATOR_WEBHOOKS: Final = "gpustack-worker-validation"
_PAGE: Final = "see docs/gpustack-operator.md"


def check_other_workers(kube: Kube) -> str:
    """Check that no more than one worker is installed."""
    ours = _deployments(kube, labels_of(WORKER))
    theirs = _operator(kube)
    if ours and theirs:
        raise ProblemError(
            f"gpustack-operator ({theirs}) is installed beside {ours[0]}, "
            "and each worker refuses the other's status writes",
            f"remove one of them: {_PAGE}",
        )
    if len(ours) > 1:
        raise ProblemError(
            f"{' and '.join(ours)} are both workers, and each refuses the other's status writes",
            "keep the release that runs the model-manager, and give it the Settings that you need. "
            "Remove the other with `helm uninstall` alone: the other commands under `Removing` in "
            "docs/installing.md would delete every artifact",
        )
    if theirs:
        return f"only that of gpustack-operator ({theirs}); its CRDs and API are not checked"
    return "none"


def operator_and_ours(kube: Kube) -> tuple[bool, bool]:
    """Return whether the full gpustack-operator is installed, and whether our worker is.

    If that cannot be read, assume that only our worker is installed.
    """
    try:
        return bool(_operator(kube)), bool(_deployments(kube, labels_of(WORKER)))
    except KubeError:  # `check_other_workers` reports it
        return False, True


def _operator(kube: Kube) -> str | None:
    """Name the objects that show that gpustack-operator is installed; None if there are none."""
    found = _deployments(kube, _OPERATOR_LABELS)
    if get_or_none(kube, VALIDATING_WEBHOOKS, _OPERATOR_WEBHOOKS):
        found.append(f"{VALIDATING_WEBHOOKS.kind} {_OPERATOR_WEBHOOKS}")
    return ", ".join(found) or None


def _deployments(kube: Kube, labels: str) -> list[str]:
    found = list_all(kube, WORKER, label_selector=labels)
    return [f"Deployment {one['metadata']['namespace']}/{one['metadata']['name']}" for one in found]
