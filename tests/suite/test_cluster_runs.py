"""How a run on a cluster changes the installation, and how its parts' results are merged."""

import inspect
from argparse import Namespace
from unittest.mock import MagicMock, Mock

import pytest
from xdist.scheduler import LoadScopeScheduling

from spec_tests.registry import load as load_rules
from spec_tests.report import verdicts
from spec_tests.report.run_info import RunInfo
from spec_tests.report.writer import as_junit
from spec_tests.targets.cluster import plan, run, target
from spec_tests.targets.cluster.installed import Installed
from spec_tests.targets.manifest import load
from tests.repository.tree import ROOT

OURS = ROOT / "conformance" / "gpustack-delivery.toml"
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"


def test_xdist_groups_tests_by_the_method_that_our_scheduler_overrides():
    """Without `_split_scope`, tests that must run one after another would run at the same time."""
    assert "self._split_scope(" in inspect.getsource(LoadScopeScheduling.schedule)


def test_an_xdist_without_that_method_is_refused(monkeypatch):
    config = Mock(getvalue=Mock(return_value=["2*popen"]))
    assert plan.LaneScheduling(config, None).numnodes == 2
    monkeypatch.delattr(LoadScopeScheduling, "_split_scope")
    with pytest.raises(pytest.UsageError, match="install version"):
        plan.LaneScheduling(config, None)


def stop_a_plugin(pod_spec):
    """Return the Pod spec patches that keep the plugin off one node, and that undo this."""
    spec = {"updateStrategy": {"type": "RollingUpdate"}, "template": {"spec": pod_spec}}
    found = {"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": "a"}, "spec": spec}
    client = Mock(list=Mock(return_value=[]))
    journal = []
    installed = Installed(client, load(OURS))
    installed._workload = Mock(return_value=found)
    installed._write = journal.extend
    installed.keep_plugins_off(["node-a"])
    patches = client.change.call_args.args[1], journal[0]["undo"]
    return [patch["spec"]["template"]["spec"] for patch in patches]


def test_an_affinity_that_the_suite_added_is_removed_whole():
    """After keeping the plugin off a node, the suite removes the whole `affinity` that it added.

    Kubernetes would refuse a required affinity that is left without terms.
    """
    assert stop_a_plugin({})[1] == {"affinity": None}


def test_stopping_a_plugin_keeps_the_daemon_sets_own_affinity():
    term = {"matchExpressions": [{"key": "gpu", "operator": "Exists"}]}
    theirs = {"affinity": {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [term]}}}}
    change, undo = stop_a_plugin(theirs)
    avoided = {"matchFields": [{"key": "metadata.name", "operator": "NotIn", "values": ["node-a"]}]}
    assert change["affinity"]["nodeAffinity"][REQUIRED]["nodeSelectorTerms"] == [term | avoided]
    assert undo == theirs


def test_a_store_that_was_created_anew_follows_the_settings(monkeypatch):
    """The suite's wait for restored Settings accepts a NodeModelStore that has lost `pinned: []`.

    A recreated NodeModelStore lacks that empty list.
    """
    spec = {"download": {"concurrency": 8}, "pinned": []}
    followed = []
    store = {"metadata": {"name": "a", "generation": 1}, "status": {"observedGeneration": 1}}
    monkeypatch.setattr(target, "within_minutes", lambda probe, _: followed.append(probe()))
    backend = target.ClusterBackend(Mock(), Mock())
    backend._stores = lambda: [store | {"spec": dict(spec)}]
    with backend.settings():
        del spec["pinned"]
    assert followed == [True]


@pytest.mark.parametrize(("statuses", "expected"), [((0, 1, 0), 1), ((0, 5, 0), 0)])
def test_a_part_that_fails_without_a_report_fails_the_run(monkeypatch, statuses, expected):
    for name in ("KubectlProxy", "Installed", "StopSignals"):
        monkeypatch.setattr(run, name, MagicMock())
    monkeypatch.setattr(run, "cluster_fault", Mock(return_value=""))
    monkeypatch.setattr(run._Parts, "_pytest", Mock(return_value=0))
    monkeypatch.setattr(run._Parts, "_test_count", Mock(return_value=1))
    monkeypatch.setattr(run._Parts, "_run_part", Mock(side_effect=statuses))
    args = Namespace(part="", privileged=True, restore=False, workers=1, hub_address="127.0.0.1")
    assert run.run(OURS, args, []) == expected


@pytest.mark.parametrize("gap", ["passed-in-part", "unsupported"])
def test_junit_shows_a_partly_passed_or_unsupported_test_as_skipped(gap):
    """The test is shown as skipped even if its result for another rule is a pass."""
    results = [
        verdicts.TestResult("a.py::test_a", (rule,), verdicts.TestOutcome(outcome), 1, "why")
        for rule, outcome in (("NS-GC-01", gap), ("NS-GC-02", "passed"))
    ]
    info = RunInfo("cluster", "mine", "1", (), "", 0)
    text = as_junit(info, verdicts.judge(load_rules(), results, {})).decode()
    assert f'<skipped message="{gap}: why"' in text
