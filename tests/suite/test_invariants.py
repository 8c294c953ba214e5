"""The suite's invariants catch an invalid write to an object, even if it is corrected later."""

from contextlib import ExitStack, nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from spec_tests.conftest import WorldFactory
from spec_tests.history import StoredWrite
from spec_tests.invariants import violations
from spec_tests.levels import LEVELS, level_of
from spec_tests.targets.in_process import InProcess
from tests.repository.tree import ROOT
from tests.suite.test_suite import ALL, run, suite

__all__ = ["suite"]

DIGEST = "sha256:" + "ab" * 32
READY = {"digest": DIGEST, "state": "Ready"}
HUB = {"source": {"huggingFace": {"repository": "acme/tiny"}}}
KINDS = {
    "nodemodelstores": "NodeModelStore",
    "modelartifacts": "ModelArtifact",
    "modelprefetches": "ModelPrefetch",
    "pods": "Pod",
}


def versions(resource, *parts, by_the_suite=()):
    """Return an object's write history. Each part has one version's fields, or None to delete."""
    writes = []
    before = {}
    for number, part in enumerate(parts):
        after = {}
        if part is not None:
            metadata = {"name": "a", "namespace": "team-a", "uid": resource, "generation": 1}
            metadata |= {"resourceVersion": str(number), **part.get("metadata", {})}
            after = {"kind": KINDS[resource], "spec": {}, **part, "metadata": metadata}
        writes.append(StoredWrite(resource, before, after, number in by_the_suite))
        before = after
    return writes


def listing(*entries):
    return {"status": {"models": list(entries)}}


def condition(kind, status, reason="Other"):
    return {"conditions": [{"type": kind, "status": status, "reason": reason}]}


FAILED = {**READY, "state": "Failed", "reason": "AccessDenied", "message": "no", "retryTime": "x"}
WRONG = [
    ("NS-RES-06", "nodemodelstores", {"status": {"capacity": {"usedPercent": 41}}}),
    ("NS-RES-07", "nodemodelstores", listing(READY, READY)),
    ("NS-RES-08", "nodemodelstores", listing({**READY, "lastUsedTime": "2026-01-01T00:30:00Z"})),
    ("NS-RES-10", "nodemodelstores", listing({**FAILED, "message": ""})),
    ("NS-FR-07", "nodemodelstores", listing({**FAILED, "reason": "Oops"})),
    ("NS-RES-13", "nodemodelstores", listing({**FAILED, "message": "GET /acme/tiny/resolve"})),
    ("NS-RES-20", "nodemodelstores", listing(*({**READY, "digest": n} for n in range(257)))),
    ("NS-RES-24", "nodemodelstores", {"status": condition("CapacityLow", "True")}),
    ("NS-OWN-05", "nodemodelstores", {"spec": {"download": {"concurrency": 65}}}),
    ("AR-RES-07", "modelartifacts", {"spec": HUB, "status": {"nodes": {"downloadingPercent": 7}}}),
    ("MP-STA-01", "modelprefetches", {"status": {"desiredNodes": 1, "readyNodes": 2}}),
    (
        "MP-STA-02",
        "modelprefetches",
        {"status": {"desiredNodes": 1, **condition("Available", "True")}},
    ),
]


@pytest.mark.parametrize(("rule", "resource", "wrong"), WRONG, ids=[each[0] for each in WRONG])
def test_a_wrong_version_counts_unless_the_test_wrote_it(rule, resource, wrong):
    tenant = versions("modelartifacts", {"spec": HUB}, by_the_suite=[0])
    right = {"spec": HUB} if resource == "modelartifacts" else {}
    assert list(violations(tenant + versions(resource, right, wrong, right))) == [rule]
    assert violations(tenant + versions(resource, right, wrong, right, by_the_suite=[1])) == {}


def test_a_digest_may_be_restored_only_after_the_test_forged_it():
    first = {"spec": HUB, "status": {"resolved": {"manifestDigest": "1"}}}
    second = {"spec": HUB, "status": {"resolved": {"manifestDigest": "2"}}}
    assert list(violations(versions("modelartifacts", first, second, first))) == ["AR-HF-01"]
    assert violations(versions("modelartifacts", first, second, first, by_the_suite=[1])) == {}


def test_a_pin_may_be_removed_only_after_its_prefetch_is_deleted_or_has_a_ttl():
    pinned, unpinned = versions("nodemodelstores", {"spec": {"pinned": [DIGEST]}}, {})
    created, deleted = versions("modelprefetches", {}, None)
    (expiring,) = versions("modelprefetches", {"spec": {"retention": {"ttlAfterLastUse": "1h"}}})
    assert list(violations([created, pinned, unpinned, deleted])) == ["MP-PIN-02"]
    assert violations([created, deleted, pinned, unpinned]) == {}
    assert violations([expiring, pinned, unpinned]) == {}


@pytest.mark.parametrize(
    ("options", "counts"),
    [
        ({}, True),
        ({"--rule": ["NS-RES"]}, True),
        ({"--rule": ["NS-DL-01"]}, False),
        ({"--level": [level_of("NS-RES-07")]}, True),
        ({"--level": ["prefetch"]}, False),
    ],
)
def test_a_violation_counts_only_for_a_selected_rule(options, counts):
    writes = versions("nodemodelstores", {}, listing(READY, READY))
    world = SimpleNamespace(history=SimpleNamespace(writes=lambda: writes))
    target = Mock(InProcess, levels=LEVELS, world=lambda _: nullcontext(world))
    test = SimpleNamespace(config=SimpleNamespace(getoption=lambda name: options.get(name, [])))
    with ExitStack() as stack:
        worlds = WorldFactory(target, stack, test)
        worlds()
        expected = ["NS-RES-07"] if counts else []
        assert list(worlds.violations()) == expected


@pytest.mark.needs("kernel-mounts")
def test_a_passed_rule_is_printed_again_when_a_later_test_fails_it(suite, monkeypatch):
    monkeypatch.setattr("spec_tests.plugin.level_of", lambda _: "core")
    suite.makepyfile(
        f"{ALL}def test_all(): pass\n"
        '@pytest.mark.rule("XX-ONE-01")\n'
        "def test_later(request):\n"
        "    request.node.user_properties.append(('violations', {'XX-ONE-02': ['it is wrong']}))\n"
    )
    manifest = ROOT / "conformance" / "gpustack-delivery.toml"
    ended = run(suite, "--target=processes", f"--manifest={manifest}", "--no-trial")
    ended.stdout.fnmatch_lines(["passed * XX-ONE-02 *", "failed * XX-ONE-02 *", "*it is wrong*"])
    assert ended.ret == pytest.ExitCode.TESTS_FAILED
