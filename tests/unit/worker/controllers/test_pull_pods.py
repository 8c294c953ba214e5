"""Tests pull Pods, which pull a pending Pod's images while its model is still downloading."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

from gpustack_delivery.api_types.resources import (
    DRIVER_NAME,
    EVENTS,
    MODEL_ARTIFACTS,
    NODE_MODEL_STORES,
    PODS,
    Json,
)
from gpustack_delivery.decisions.pods.pulling import PULL_EARLY_LABEL, PULL_POD_LABEL
from gpustack_delivery.errors import ForbiddenError, UnreachableError
from gpustack_delivery.worker.controllers.pull_pods import PullPods
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.worker.harness import ControllerHarness

DIGEST = "sha256:" + "12" * 32
MOUNTED = {"conditions": [{"type": "PodReadyToStartContainers", "status": "True"}]}
PULLING = {"waiting": {"reason": "ContainerCreating"}}
NOT_STARTED = {"terminated": {"reason": "StartError", "exitCode": 128}}


@pytest.fixture
def run() -> Iterator[ControllerHarness]:
    """Run the controller that pulls images early; only the node `warm` has the model."""
    kube = EmulatedKube()
    resolved = {"manifestDigest": DIGEST, "resolvedTime": "2026-01-01T00:00:00Z"}
    artifact = {"spec": {}, "status": {"resolved": resolved}}
    kube.put(MODEL_ARTIFACTS, {"metadata": {"name": "qwen", "namespace": "team"}} | artifact)
    models = [{"digest": DIGEST, "state": "Ready"}]
    status = {"conditions": [{"type": "Ready", "status": "True"}], "models": models}
    kube.put(NODE_MODEL_STORES, {"metadata": {"name": "warm"}, "status": status})
    run = ControllerHarness(kube)
    run.controllers.append(PullPods(run.context))
    with run:
        yield run


def put_pod(
    run: ControllerHarness, *, asks: str = "true", status: Json | None = None, **changes: Any
) -> None:
    """Store a pending Pod on a node without its model; `asks` opts in to early image pulls."""
    csi = {"driver": DRIVER_NAME, "volumeAttributes": {"artifactName": "qwen"}}
    mounts = [{"name": "model", "mountPath": "/model"}]
    engine = {"name": "engine", "image": "vllm:1", "resources": {"limits": {"nvidia.com/gpu": 8}}}
    spec = {
        "nodeName": "cold",
        "initContainers": [{"name": "setup", "image": "tools:1", "imagePullPolicy": "Always"}],
        "containers": [engine | {"volumeMounts": mounts}, engine | {"name": "second"}],
        "volumes": [{"name": "model", "csi": csi}],
    }
    labels = {"app": "chat", PULL_EARLY_LABEL: asks}
    metadata = {"name": "chat", "namespace": "team", "uid": "uid-chat", "labels": labels}
    body = {"metadata": metadata, "spec": spec | changes}
    run.kube.put(PODS, body | {"status": {"phase": "Pending"} | (status or {})})
    run.settle()


def pull_pods(run: ControllerHarness) -> list[Json]:
    """Return the Pods that the worker created to pull images early, except terminating ones."""
    return [
        pod
        for pod in run.kube.all(PODS)
        if PULL_POD_LABEL in pod["metadata"]["labels"]
        and not pod["metadata"].get("deletionTimestamp")
    ]


def set_states(run: ControllerHarness, *states: Json, **status: str) -> None:
    """Set the container states of the one Pod that pulls images early, as kubelet would."""
    (pod,) = pull_pods(run)
    containers = [{"name": f"image-{n}", "state": state} for n, state in enumerate(states)]
    run.kube.put(PODS, pod | {"status": {"containerStatuses": containers, **status}})
    run.settle()


def events(run: ControllerHarness) -> list[tuple[str, int]]:
    """Return the reason and count of each Event."""
    return [(event["reason"], event["count"]) for event in run.kube.all(EVENTS)]


def test_a_pull_pod_copies_only_what_the_pull_needs(run: ControllerHarness) -> None:
    copied: Json = {
        "tolerations": [{"operator": "Exists"}],
        "imagePullSecrets": [{"name": "registry"}],
        "serviceAccountName": "engine",
        "runtimeClassName": "kata",
    }
    accounts = replace(PODS, kind="ServiceAccount", plural="serviceaccounts")
    run.kube.put(accounts, {"metadata": {"name": "engine", "namespace": "team"}})
    put_pod(run, **copied, priorityClassName="high", securityContext={"runAsUser": 1000})
    (pod,) = pull_pods(run)
    spec = pod["spec"]
    assert [one["image"] for one in spec["containers"]] == ["tools:1", "vllm:1"]
    assert spec["containers"][0]["imagePullPolicy"] == "Always"
    assert {key: spec[key] for key in copied} == copied
    assert spec["nodeName"] == "cold"
    assert spec["securityContext"]["runAsUser"] == 1000
    assert not {"volumes", "priorityClassName"} & spec.keys()
    assert "gpu" not in str(spec["containers"])
    assert pod["metadata"]["labels"].keys() == {PULL_POD_LABEL}
    assert pod["metadata"]["ownerReferences"][0]["uid"] == "uid-chat"


@pytest.mark.parametrize(
    "changes",
    [
        {"asks": "false"},
        {"nodeName": ""},
        {"nodeName": "warm"},
        {"volumes": []},
        {"containers": [{"name": "mounts-nothing", "image": "vllm:1"}]},
        {"status": MOUNTED},
        {"status": {"phase": "Running"}},
    ],
)
def test_only_a_scheduled_pod_that_opts_in_and_waits_for_a_model_gets_a_pull_pod(
    run: ControllerHarness, changes: dict[str, Any]
) -> None:
    put_pod(run, **changes)
    assert not pull_pods(run)


def test_a_pull_pod_is_deleted_for_good_once_all_images_are_pulled(run: ControllerHarness) -> None:
    put_pod(run)
    set_states(run, NOT_STARTED, PULLING)
    put_pod(run, status=MOUNTED)
    set_states(run, NOT_STARTED, {"waiting": {"reason": "RunContainerError"}})
    put_pod(run)
    assert pull_pods(run) == []
    assert events(run) == [("PulledEarly", 1)]


def test_a_pull_pod_is_deleted_once_the_waiting_pod_has_started(run: ControllerHarness) -> None:
    put_pod(run)
    put_pod(run, status={"phase": "Running"})
    assert pull_pods(run) == []
    assert events(run) == []


@pytest.mark.parametrize(
    ("states", "status", "said"),
    [
        ([NOT_STARTED, {"waiting": {"reason": "ErrImagePull", "message": "no"}}], {}, "Pull: no"),
        ([], {"phase": "Failed", "reason": "OutOfpods"}, "OutOfpods"),
    ],
)
def test_a_failure_is_reported_on_the_waiting_pod(
    run: ControllerHarness, states: list[Json], status: dict[str, str], said: str
) -> None:
    put_pod(run)
    set_states(run, *states, **status)
    (event,) = run.kube.all(EVENTS)
    assert event["reason"] == "EarlyPullFailed"
    assert event["involvedObject"]["name"] == "chat"
    assert event["message"].endswith(said)
    assert not pull_pods(run)


def test_an_outage_is_retried_and_a_refusal_is_not(run: ControllerHarness) -> None:
    run.kube.failing["create pods"] = UnreachableError("down")
    put_pod(run)
    run.kube.failing["create pods"] = ForbiddenError("403", detail="exceeded quota")
    run.advance(600)
    run.kube.failing.clear()
    put_pod(run, status={"hostIP": "10.0.0.1"})
    run.advance(600)
    assert pull_pods(run) == []
    assert events(run) == [("EarlyPullFailed", 1)]
    assert run.kube.all(EVENTS)[0]["message"].endswith("exceeded quota")
