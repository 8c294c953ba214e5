"""Mutants of the chart's rendered objects: RBAC, webhook configurations and CRDs."""

from typing import Any

from tests.mutants.seams import Patch, breaks, change_chart


@breaks("NS-OWN-08")
def lets_plugins_reach_kubelets(patch: Patch) -> None:

    def changed(body: Any) -> None:
        if body["kind"] == "ClusterRole" and body["metadata"]["name"].endswith("-model-manager"):
            body["rules"].append({"apiGroups": [""], "resources": ["*/proxy"], "verbs": ["get"]})

    change_chart(patch, changed)


@breaks("NS-OWN-12")
def lets_status_webhooks_fail_open(patch: Patch) -> None:
    _change_guard(patch, failurePolicy="Ignore")


@breaks("NS-OWN-12")
def validates_only_labelled_statuses(patch: Patch) -> None:
    _change_guard(patch, objectSelector={"matchLabels": {"guarded": "true"}})


@breaks("NS-RES-01")
def is_in_no_category(patch: Patch) -> None:
    """Deliberate bug: leave NodeModelStores out of `kubectl get gpustack`."""

    def changed(spec: Any) -> None:
        spec["names"]["categories"] = ["all"]

    _change_kind(patch, "nodemodelstores", changed)


@breaks("NS-RES-12")
def prints_capacity_for_readiness(patch: Patch) -> None:
    """Deliberate bug: show the CapacityLow condition in a NodeModelStore's Ready column."""
    wanted = '.status.conditions[?(@.type=="CapacityLow")].status'
    _print(patch, "nodemodelstores", "Ready", wanted)


@breaks("MP-STA-06")
def prints_what_is_desired_for_ready(patch: Patch) -> None:
    """Deliberate bug: show the number of desired nodes in a ModelPrefetch's Ready column."""
    _print(patch, "modelprefetches", "Ready", ".status.desiredNodes")


def _change_guard(patch: Patch, **fields: Any) -> None:
    """Set fields of the chart's webhook that validates NodeModelStore statuses."""

    def changed(body: Any) -> None:
        for webhook in body.get("webhooks", ()):
            if webhook["name"].startswith("nodemodelstores-status."):
                webhook.update(fields)

    change_chart(patch, changed)


def _change_kind(patch: Patch, plural: str, change: Any) -> None:
    """Call `change` on the spec of the chart's CRD for `plural` before it is installed."""

    def changed(body: Any) -> None:
        if body["kind"] == "CustomResourceDefinition" and body["spec"]["names"]["plural"] == plural:
            change(body["spec"])

    change_chart(patch, changed)


def _print(patch: Patch, plural: str, column: str, path: str) -> None:
    """Set the JSONPath of one of a CRD's printer columns."""

    def changed(spec: Any) -> None:
        for version in spec["versions"]:
            for printed in version["additionalPrinterColumns"]:
                if printed["name"] == column:
                    printed["jsonPath"] = path

    _change_kind(patch, plural, changed)
