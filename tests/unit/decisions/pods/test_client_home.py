"""Advice for containers that mount a read-only model over the Hugging Face client's HF_HOME."""

from typing import Any

import pytest

from gpustack_delivery.api_types.resources import DRIVER_NAME, Json
from gpustack_delivery.decisions.pods.client_home import SuspectPod, suspects

HOME = "/root/.cache/huggingface"


def spec(path: str = HOME, kind: str = "containers", **fields: Any) -> Json:
    """Return a Pod spec that mounts a model at `path`; upper-case keywords become env variables."""
    variables = [{"name": key, "value": fields.pop(key)} for key in [*fields] if key.isupper()]
    mounts = [{"name": "model", "mountPath": path}, *fields.pop("mounts", ())]
    container = {"name": "engine", "env": variables, "volumeMounts": mounts, **fields}
    return {kind: [container], "volumes": [{"name": "model", "csi": {"driver": DRIVER_NAME}}]}


@pytest.mark.parametrize(
    "pod",
    [
        spec(command=["sh", "-c"], args=["vllm serve acme/tiny"], HF_TOKEN=None),
        spec("/home/app/.cache/huggingface/"),
        spec(kind="initContainers"),
        spec("/data", HF_HOME="/data/", HOME="/data"),
        spec("/cache/huggingface", XDG_CACHE_HOME="/cache"),
        spec(HOME="/root"),
        spec("/root/.cache"),
        spec("/data", HF_HOME="/data/hf"),
        spec("/model", HF_HOME="/model", args=["acme/model", "--config=/model.yaml"]),
        spec(HF_HUB_CACHE=f"{HOME}/hub"),
        spec("/data", HF_HOME="/data", HF_HUB_CACHE="$(HF_HOME)/hub"),
        spec(HUGGINGFACE_HUB_CACHE="/elsewhere"),
        spec(envFrom=[{"configMapRef": {"name": "variables"}}]),
        spec(mounts=[{"name": "scratch", "mountPath": f"{HOME}/hub"}]),
        spec(args=[f"--download-dir={HOME}"]),
        spec("/models", args=["acme/tiny", "--download-dir", "/models"]),
        spec("/models", command=["sh", "-c", "vllm serve tiny --download_dir \\\n'/models/a'"]),
    ],
)
def test_a_model_at_the_clients_home_gets_advice_that_fits_a_warning(pod: Json) -> None:
    ((name, advice),) = suspects(pod)
    assert name == "engine"
    assert len(advice) <= 256


@pytest.mark.parametrize(
    "pod",
    [
        spec("/model"),
        spec(f"{HOME}/hub"),
        spec(HF_HUB_CACHE=HOME),
        spec(HF_HOME="/elsewhere"),
        spec(HOME="/elsewhere"),
        spec(HF_HOME=None),
        spec("/data", HF_HOME="/database"),
        spec(args=["vllm serve ~/.cache/huggingface"]),
        spec(args=["vllm serve ${HOME}/.cache/huggingface"]),
        spec(args=[f"{HOME}/tiny.gguf"]),
        spec(workingDir=HOME, args=["."]),
        spec(mounts=[{"name": "model", "mountPath": "/models"}], HF_HUB_CACHE="/models"),
        spec("/models", args=["--download-dir", "/models"], HF_HUB_CACHE="/models"),
        spec("/models", args=["/models", "--download-dir=/models"]),
        spec("/models", args=["acme/tiny", "--download-dir", "/models-new"]),
        spec("/data", HF_HOME="/data", args=["$(HF_HOME)"]),
        spec("/data", HF_HOME="/data", MODEL_ID="/data"),
        spec() | {"volumes": [{"name": "model", "csi": {"driver": "other.example"}}]},
        {"containers": [{"volumeMounts": [{}], "env": [{}]}], "volumes": [{}]},
        {},
    ],
)
def test_a_container_that_may_work_or_is_invalid_is_not_suspected(pod: Json) -> None:
    assert list(suspects(pod, replaced=())) == []


@pytest.mark.parametrize(
    ("status", "told"),
    [
        ({"state": {"terminated": {"exitCode": 1}}}, True),
        ({"state": {"terminated": {"exitCode": 128, "reason": "StartError"}}}, True),
        ({"state": {"waiting": {}}, "lastState": {"terminated": {"exitCode": 1}}}, True),
        ({"state": {"running": {}}, "lastState": {"terminated": {"exitCode": 1}}}, False),
        ({"state": {"waiting": {}}}, False),
        ({"state": {"terminated": {"exitCode": 0}}}, False),
        ({"state": {"terminated": {"exitCode": 137}}}, False),
        ({"state": {"terminated": {"exitCode": 1}}, "name": "sidecar"}, False),
    ],
)
def test_advice_is_given_only_after_the_suspected_container_fails(
    status: Json, *, told: bool
) -> None:
    """A container with a model mounted over HF_HOME gets advice only if it exits with an error.

    A container that runs, has finished or was killed says nothing about its mount.
    """
    statuses = {"containerStatuses": [{"name": "engine"} | status]}
    pod = SuspectPod.from_wire({"metadata": {"name": "p"}, "spec": spec(), "status": statuses})
    assert bool(pod.advice) is told
