"""Evaluates the Argo CD and Flux health checks of docs/gitops.md on the worker's statuses."""

import json
import re
import subprocess
from functools import cache
from itertools import combinations_with_replacement, product

import celpy
import pytest
import yaml

from gpustack_delivery.api_types.artifact import ArtifactStatus, ModelArtifact
from gpustack_delivery.api_types.node_store import ModelEntry
from gpustack_delivery.api_types.prefetch import ModelPrefetch
from gpustack_delivery.decisions.artifacts.artifact_conditions import with_resolved
from gpustack_delivery.decisions.prefetches.availability import (
    TargetState,
    TargetSummary,
    describe,
)
from gpustack_delivery.errors import ResolutionReason
from tests.repository.tree import ROOT

(PATH,) = (ROOT / "docs").rglob("gitops.md")
PAGE = PATH.read_text("utf-8")
BLOCKS = re.findall(r"```yaml\n(.*?)```", PAGE, re.DOTALL)
(EXAMPLE,) = (block for block in BLOCKS if "kind: Deployment" in block)
MANIFESTS = {body["kind"]: body for body in yaml.safe_load_all(EXAMPLE)}
WAIT = "Progressing"
GO_ON = "Healthy"
FAIL = "Degraded"
READY = TargetState.READY
WAITING = TargetState.WAITING
FAILED = TargetState.FAILED


def block(word):
    (text,) = (one for one in BLOCKS if word in one)
    return yaml.safe_load(text)


def in_lua(value):
    if isinstance(value, dict):
        return "{" + ",".join(f"[{json.dumps(k)}]={in_lua(v)}" for k, v in value.items()) + "}"
    if isinstance(value, list):
        return "{" + ",".join(map(in_lua, value)) + "}"
    return json.dumps(value)


def argo_cd(bodies):
    """Return each object's health according to the manual's Lua scripts for Argo CD.

    As in Argo CD, the scripts run without Lua's standard libraries.
    """
    scripts = block("resource.customizations")
    program = ""
    for body in bodies:
        script = scripts[f"resource.customizations.health.worker.gpustack.ai_{body['kind']}"]
        scope = f"{{obj={in_lua(body)}, ipairs=ipairs}}"
        program += f"print(setfenv(function() {script} end, {scope})().status);\n"
    return subprocess.check_output(["lua5.1", "-"], input=program, text=True).split()  # noqa: S607


@cache
def expressions(kind):
    (found,) = (
        one for one in block("healthCheckE")["spec"]["healthCheckExprs"] if one["kind"] == kind
    )
    cel = celpy.Environment()
    order = {"inProgress": WAIT, "failed": FAIL, "current": GO_ON}
    return [(cel.program(cel.compile(found[key])), order[key]) for key in order if key in found]


def flux(bodies):
    def verdict(body):
        generation = body["metadata"]["generation"]
        if (
            "status" not in body
            or body["status"].get("observedGeneration", generation) != generation
        ):
            return WAIT
        variables = {"status": celpy.json_to_cel(body["status"])}
        held = (said for program, said in expressions(body["kind"]) if program.evaluate(variables))
        return next(held, WAIT)

    return list(map(verdict, bodies))


@pytest.fixture(params=[pytest.param(argo_cd, marks=pytest.mark.needs("lua")), flux])
def tool(request):
    return request.param


def new(kind, generation=1):
    return MANIFESTS[kind] | {"metadata": {"name": "x", "generation": generation}}


def artifact(value, reason):
    status = with_resolved(ArtifactStatus(), value, reason, "why", 0)
    return new("ModelArtifact") | {"status": status.to_wire()}


def prefetch(*states, missing=False, fault="", bound=True, **spec):
    body = new("ModelPrefetch")
    body["spec"] = body["spec"] | spec
    nodes = {f"node-{number}": state for number, state in enumerate(states)}
    entries = dict.fromkeys(nodes, ModelEntry.from_wire({"digest": "x", "state": "Failed"}))
    of = None if missing else ModelArtifact.from_wire(artifact("True", "Resolved"))
    summary = TargetSummary(of, nodes, entries, fault, has_binding=bound)
    status = describe(ModelPrefetch.from_wire(body), summary, 0)
    return body | {"status": status.to_wire()}


def test_an_artifact_is_waited_for_only_while_it_resolves(tool):
    """An artifact is Progressing until it resolves, and Degraded if that fails.

    That ends the sync, so that the commit with the correction is applied.
    """
    bodies = [new("ModelArtifact"), artifact("Unknown", "Resolving"), artifact("True", "Resolved")]
    refused = [artifact("False", str(reason)) for reason in ResolutionReason]
    assert tool(bodies + refused) == [WAIT, WAIT, GO_ON] + [FAIL] * len(refused)


def test_an_empty_pool_or_one_bad_node_does_not_block_a_rollout(tool):
    assert tool([prefetch(), prefetch(READY, WAITING), prefetch(READY, FAILED)]) == [GO_ON] * 3


def test_a_prefetch_is_waited_for_only_while_nodes_are_downloading(tool):
    """Argo CD and Flux wait for a ModelPrefetch until minReady is met or no node is downloading.

    It then counts as failed if no node is ready, and one has failed, cannot list the model or is
    over the budget.
    """
    bodies = [new("ModelPrefetch"), prefetch(READY) | new("ModelPrefetch", generation=2)]
    bodies += [prefetch(WAITING, missing=True), prefetch(missing=True), prefetch(fault="invalid")]
    bodies.append(prefetch(WAITING, bound=False))
    wanted = [WAIT, WAIT, FAIL, FAIL, FAIL, FAIL]
    for size, min_ready in product(range(4), range(3)):
        for states in combinations_with_replacement(TargetState, size):
            bodies.append(prefetch(*states, minReady=min_ready))
            if WAITING in states and not 0 < min_ready <= states.count(READY):
                wanted.append(WAIT)
            else:
                hopeless = {FAILED, TargetState.UNLISTED, TargetState.OVER_BUDGET} & set(states)
                wanted.append(FAIL if hopeless and READY not in states else GO_ON)
    assert tool(bodies) == wanted


def test_flux_waits_for_no_other_kind():
    """The manual's Flux checks count our other kinds as healthy even if they are not Ready."""
    unready = {"status": {"conditions": [{"type": "Ready", "status": "False"}]}}
    others = MANIFESTS.keys() - {"ModelArtifact", "ModelPrefetch", "Deployment"}
    assert flux([new(kind) | unready for kind in others]) == [GO_ON] * 2


def test_a_secret_comes_before_its_artifact():
    """The manual puts a Secret in an earlier Argo CD sync wave than the artifact that needs it."""
    (wave,) = re.findall(r"^\| \d \| .*\bSecret\b.* \| `(-\d)` \| `models` \|$", PAGE, re.MULTILINE)
    annotations = MANIFESTS["ModelArtifact"]["metadata"]["annotations"]
    assert int(wave) < int(annotations["argocd.argoproj.io/sync-wave"])
