"""The commands that `make kind` runs, tested with fakes of Docker, kind, kubectl and Helm."""

import json
from pathlib import Path

import pytest

from spec_tests.targets.cluster.kubectl import cluster_fault
from tests.chart.charts import RELEASE, ours
from tests.cluster.config import ClusterUnavailable, Config
from tests.cluster.kind import KindCluster
from tests.repository.tree import ROOT

CONTROL_PLANE = {
    "metadata": {"labels": {"node-role.kubernetes.io/control-plane": ""}},
    "spec": {"podCIDRs": ["10.244.0.0/24"]},
    "status": {"addresses": [{"type": "InternalIP", "address": "172.18.0.2"}]},
}
STAND_IN = """#!/bin/sh
echo "${0##*/} $*" >> "$CALLS"
case "${0##*/} $*" in
  "kind get clusters") [ -z "$NODES" ] || echo gpustack-delivery ;;
  "kind get nodes"*) echo one two ;;
  "docker inspect"*) echo "$NODES" ;;
  "docker build"*) echo sha256:0123456789abcdef > "${2#*=}" ;;
  kubectl*readyz) [ "$(grep -c readyz "$CALLS")" -gt 2 ] ;;
  kubectl*nodemodelstores*json) echo "$STORES" ;;
  kubectl*nodemodelstores*) echo Ready ;;
  kubectl*jsonpath*) echo worker worker2 worker3 ;;
  kubectl*--output=json) echo "$NODE_LIST" ;;
  helm*) cat > "$CALLS.values" ;;
esac
"""


@pytest.fixture
def calls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Put fake docker, kind, kubectl and helm first in PATH, and return the log of their calls."""
    for program in ("docker", "kind", "kubectl", "helm"):
        (tmp_path / program).write_text(STAND_IN)
        (tmp_path / program).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setenv("CALLS", str(tmp_path / "calls"))
    monkeypatch.setenv("NODE_LIST", json.dumps({"items": [CONTROL_PLANE]}))
    monkeypatch.setenv("CLUSTER_KUBERNETES", "1.34.3")
    monkeypatch.delenv("KIND_IMAGE", raising=False)
    return tmp_path / "calls"


def kind_cluster(calls: Path) -> KindCluster:
    return KindCluster(Config("delivery", "", calls.parent), ROOT)


def test_a_new_cluster_is_of_the_chosen_version_and_admits_the_api_server(calls, capfd):
    """kind gets the chosen node image, and the plugins' NetworkPolicy admits the control plane.

    The CRDs are applied before Helm runs, and every slow step is announced.
    """
    cluster = kind_cluster(calls)
    cluster.create()
    cluster.install()
    said = calls.read_text()
    assert "--image=kindest/node:v1.34.3" in said
    assert said.index("/chart/crds") < said.index("helm ")
    assert capfd.readouterr().out.count("==> ") == 7
    values = json.loads(calls.with_suffix(".values").read_text())
    policy = ours(values)[f"NetworkPolicy {RELEASE}-model-manager"]
    admitted = [peer.get("ipBlock") for peer in policy["spec"]["ingress"][0]["from"]]
    assert admitted[1:] == [{"cidr": "172.18.0.2/32"}, {"cidr": "10.244.0.1/32"}]


@pytest.mark.parametrize(
    ("variable", "value", "advice"),
    [
        ("NODES", "true kindest/node:v1.34.3\nfalse kindest/node:v1.34.3", "docker start one two"),
        ("NODES", "true kindest/node:v1.35.0@sha256:ab", "not kindest/node:v1.34.3: `kind delete"),
        ("CLUSTER_KUBERNETES", "1.34", "a whole version"),
    ],
)
def test_a_cluster_that_cannot_be_used_says_what_to_do(calls, monkeypatch, variable, value, advice):
    """Stopped nodes and a different or incomplete version fail with advice, before kubectl runs."""
    monkeypatch.setenv(variable, value)
    with pytest.raises(ClusterUnavailable, match=advice):
        kind_cluster(calls).create()
    assert "kubectl" not in calls.read_text()


def test_a_cluster_that_was_just_started_is_waited_for(calls, monkeypatch):
    """`make kind` polls /readyz until the API server is ready, and sends nothing else before."""
    monkeypatch.setenv("NODES", "true kindest/node:v1.34.3")
    kind_cluster(calls).create()
    asked = [call for call in calls.read_text().splitlines() if call.startswith("kubectl")]
    assert ["readyz" in call for call in asked[:4]] == [True, True, True, False]


def test_no_test_begins_on_nodes_whose_disk_is_full(calls, monkeypatch):
    """The check before a run names nodes with CapacityLow, since kind shares the user's disk."""
    stores = [
        {
            "metadata": {"name": name},
            "status": {"conditions": [{"type": "CapacityLow", "status": low}]},
        }
        for name, low in (("full", "True"), ("roomy", "False"))
    ]
    monkeypatch.setenv("STORES", json.dumps({"items": stores}))
    assert cluster_fault().startswith("CapacityLow on full: ")
    monkeypatch.setenv("STORES", json.dumps({"items": [stores[1], {"metadata": {"name": "new"}}]}))
    assert cluster_fault() == ""
