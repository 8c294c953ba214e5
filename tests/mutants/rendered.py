"""Mutants of charts."""

from __future__ import annotations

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
    """Leave the nodes' objects out of `kubectl get gpustack`."""

    def changed(spec: Any) -> None:
        spec["names"]["categories"] = ["all"]

    _change_kind(patch, "nodemodelstores", changed)


@breaks("NS-RES-12")
def prints_capacity_for_readiness(patch: Patch) -> None:
    """Print another condition under Ready."""
    wanted = '.status.conditions[?(@.type=="CapacityLow")].status'
    _print(patch, "nodemodelstores", "Ready", wanted)


@breaks("MP-STA-06")
def prints_what_is_desired_for_ready(patch: Patch) -> None:
    """Print the count of all targets under Ready."""
    _print(patch, "modelprefetches", "Ready", ".status.desiredNodes")


def _change_guard(patch: Patch, **fields: Any) -> None:
    """Change the configuration of the node status webhook."""

    def changed(body: Any) -> None:
        for webhook in body.get("webhooks", ()):
            if webhook["name"].startswith("nodemodelstores-status."):
                webhook.update(fields)

    change_chart(patch, changed)


def _change_kind(patch: Patch, plural: str, change: Any) -> None:
    """Change a CRD."""

    def changed(body: Any) -> None:
        if body["kind"] == "CustomResourceDefinition" and body["spec"]["names"]["plural"] == plural:
            change(body["spec"])

    change_chart(patch, changed)


def _print(patch: Patch, plural: str, column: str, path: str) -> None:
    """Print something else in a kind's column."""

    def changed(spec: Any) -> None:
        for version in spec["versions"]:
            for printed in version["additionalPrinterColumns"]:
                if printed["name"] == column:
                    printed["jsonPath"] = path

    _change_kind(patch, plural, changed)
