"""The chart's alerts, PodMonitor and dashboard."""

import json
import re
import subprocess
from typing import Any, Final

import pytest
import yaml

from gpustack_delivery.cli.doctor.installation import INSTALLED_WITH, KINDS
from tests.chart.charts import CHART, DEFAULTS, LEAST_PRIVILEGE, ours
from tests.repository.test_pages import anchors, exported
from tests.repository.tree import ROOT

ALERTS: Final = CHART / "monitoring" / "alerts.yaml"
DASHBOARD: Final = CHART / "monitoring" / "dashboard.json"
EVERYTHING: Final = {
    "modelManager": {
        "networkPolicy": {"scrapers": [{"podSelector": {"matchLabels": {"app": "prometheus"}}}]}
    },
    "monitoring": {
        "podMonitor": {"enabled": True},
        "rules": {"enabled": True, "runbook": "https://wiki.example/alerts"},
        "dashboard": {"enabled": True},
    },
}


def alerts(groups: Any) -> dict[str, Any]:
    """Return each alert of a rule file under its name."""
    return {rule["alert"]: rule for group in groups["groups"] for rule in group["rules"]}


def test_every_alert_has_its_runbook() -> None:
    page = (ROOT / "docs" / "alerts.md").read_text()
    found = alerts(yaml.safe_load(ALERTS.read_text()))
    assert set(re.findall(r"^## (.+)$", page, re.MULTILINE)) == found.keys()
    for name, rule in found.items():
        address, _, anchor = rule["annotations"]["runbook_url"].partition("#")
        assert address == "docs/alerts.md"
        assert anchor == name.lower()
        assert anchor in anchors(page)


def test_alerts_and_panels_use_only_exported_metrics() -> None:
    known = {f"{name}{part}" for name in exported() for part in ("", "_bucket", "_sum", "_count")}
    for file in (ALERTS, DASHBOARD):
        asked = set(re.findall(r"gpustack_(?:model_manager|worker)_\w+", file.read_text()))
        assert len(asked) > 5
        assert asked <= known, file.name


def test_monitoring_is_off_by_default() -> None:
    """The monitoring objects are opt-in, since a cluster may lack the Prometheus operator."""
    assert EVERYTHING.keys() <= DEFAULTS.keys()
    more = ours(EVERYTHING).keys() - ours({}).keys()
    assert {key.split(" ")[0] for key in more} == {"PodMonitor", "PrometheusRule", "ConfigMap"}


def test_the_monitor_finds_both_programs() -> None:
    """The PodMonitor names ports that exist, and the plugins' policy admits Prometheus."""
    found = ours(EVERYTHING)
    monitor = found["PodMonitor gpustack-delivery"]["spec"]
    wanted = {one["port"] for one in monitor["podMetricsEndpoints"]}
    for key in ("Deployment gpustack-delivery-worker", "DaemonSet gpustack-delivery-model-manager"):
        template = found[key]["spec"]["template"]
        assert monitor["selector"]["matchLabels"].items() <= template["metadata"]["labels"].items()
        assert monitor["jobLabel"] in template["metadata"]["labels"]
        (container, *_) = template["spec"]["containers"]
        assert wanted & {port["name"] for port in container["ports"]}, key
    policy = found["NetworkPolicy gpustack-delivery-model-manager"]["spec"]["ingress"][0]
    assert "prometheus" in json.dumps(policy["from"])


def test_the_chart_installs_the_alerts_and_the_dashboard() -> None:
    found = ours(EVERYTHING)
    rules = alerts(found["PrometheusRule gpustack-delivery"]["spec"])
    for name, rule in alerts(yaml.safe_load(ALERTS.read_text())).items():
        own = f"https://wiki.example/alerts#{name.lower()}"
        assert rules[name]["annotations"] == rule["annotations"] | {"runbook_url": own}
        assert rules[name]["expr"] == rule["expr"]
    kept = found["ConfigMap gpustack-delivery-dashboard"]["data"]["gpustack-delivery.json"]
    assert json.loads(kept) == json.loads(DASHBOARD.read_text())


def test_a_disabled_worker_has_no_alerts() -> None:
    found = ours(EVERYTHING | {"worker": {"enabled": False}})
    names = alerts(found["PrometheusRule gpustack-delivery"]["spec"])
    assert "GpustackPluginDown" in names
    assert not names.keys() & {"GpustackNoWorker", "GpustackWorkerFails", "GpustackHubUnavailable"}


@pytest.mark.needs("promtool")
def test_alerts_fire_only_when_they_should() -> None:
    command = ["promtool", "test", "rules", str(ROOT / "tests/chart/alerts.yaml")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.needs("promtool")
def test_the_dashboards_first_row_shows_failures(tmp_path) -> None:
    """The first panels count blocked Pods, unready nodes and mounts of damaged models.

    While no worker is the leader, the node count is empty instead of 0.
    """
    panels = json.loads(DASHBOARD.read_text())["panels"]
    queries = {one["title"]: one["targets"][0]["expr"].replace("$node", ".*") for one in panels}
    series = {
        'model_manager_blocked_pods{node="a"}': "2 2",
        'model_manager_damaged_mounts{node="a"}': "3 3",
        'model_manager_used_bytes{node="a"}': "72 72",
        'model_manager_capacity_bytes{node="a"}': "100 100",
        'worker_nodes{pod="one", state="NotReady"}': "1 0",
        'worker_nodes{pod="one", state="Ready"}': "9 0",
        'worker_leader{pod="one"}': "1 0",
        'worker_unrestartable_pods{pod="one", cause="ArtifactRevoked"}': "4 0",
        'worker_unrestartable_pods{pod="one", cause="NoSource"}': "1 0",
    }
    shown = [
        ("Pods that cannot start", "0m", [2]),
        ("Nodes not ready, whole cluster", "0m", [1]),
        ("Mounts of damaged models", "0m", [3]),
        ("Running Pods that could not restart", "0m", [5]),
        ("Running Pods that could not restart", "1m", []),
        ("Nodes not ready, whole cluster", "1m", []),
        ("Fullest cache filesystem", "0m", [0.72]),
    ]
    assert [one["title"] for one in panels[:3]] == [title for title, _, _ in shown[:3]]
    test = {
        "interval": "1m",
        "input_series": [{"series": f"gpustack_{k}", "values": v} for k, v in series.items()],
        "promql_expr_test": [
            {
                "expr": queries[title],
                "eval_time": time,
                "exp_samples": [{"labels": "{}", "value": value} for value in values],
            }
            for title, time, values in shown
        ],
    }
    file = tmp_path / "panels.yaml"
    file.write_text(yaml.safe_dump({"tests": [test]}))
    command = ["promtool", "test", "rules", str(file)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603
    assert done.returncode == 0, done.stdout + done.stderr


def test_doctor_looks_at_every_kind_of_the_chart() -> None:
    """Doctor's `KINDS` has every kind that the chart renders, except for CRDs and Jobs.

    Without Helm's release record, doctor finds only objects of the kinds in that list.
    """
    kinds = {key.split(" ")[0] for key in ours(EVERYTHING)} - {"CustomResourceDefinition", "Job"}
    assert kinds <= {kind for group in KINDS.values() for kind in group}


@pytest.mark.parametrize(
    "values",
    [
        {},
        EVERYTHING,
        LEAST_PRIVILEGE,
        {"worker": {"replicas": 1}, "modelManager": {"networkPolicy": {"enabled": False}}},
        {"worker": {"enabled": False}},
        {"modelManager": {"enabled": False}},
    ],
)
def test_the_workloads_name_the_objects_that_only_doctor_would_miss(values: Any) -> None:
    objects = ours(values).values()
    rendered = {f"{one['kind']}/{one['metadata']['name']}" for one in objects}
    kinds = ("PodDisruptionBudget", "NetworkPolicy", "PodMonitor", "PrometheusRule", "ConfigMap")
    kinds += ("ResourceQuota",)
    wanted = {one for one in rendered if one.startswith(kinds) or "/zz-" in one}
    for workload in (one for one in objects if one["kind"] in KINDS["apps/v1"]):
        assert (
            wanted <= set(workload["metadata"]["annotations"][INSTALLED_WITH].split()) <= rendered
        )
