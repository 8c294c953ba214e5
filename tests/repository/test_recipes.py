"""The manual's recipes for other tools avoid what those tools are known to refuse."""

import re
from typing import Any

import pytest
import yaml

from gpustack_delivery.api_types.prefetch import LABEL_PREFETCH
from gpustack_delivery.api_types.resources import DRIVER_NAME
from gpustack_delivery.api_types.sources.credentials import BEARER_TOKEN
from gpustack_delivery.api_types.sources.expiry import expiry_of
from gpustack_delivery.decisions.authorization import HUB_CACHE
from gpustack_delivery.decisions.pods.claims import claimed
from gpustack_delivery.decisions.pods.client_home import suspects
from gpustack_delivery.decisions.pods.consuming import CONSUMER_LABEL
from gpustack_delivery.decisions.pods.pulling import PULL_POD_LABEL
from tests.repository.tree import ROOT


def page(name: str) -> str:
    return (ROOT / "docs" / f"{name}.md").read_text("utf-8")


def examples(name: str, word: str = "") -> list[Any]:
    """Return the objects of those YAML blocks of a docs page that contain `word`."""
    blocks = re.findall(r"```yaml\n(.*?)```", page(name), re.DOTALL)
    return [body for block in blocks if word in block for body in yaml.safe_load_all(block)]


def test_vllm_finds_its_model_by_name() -> None:
    """The vLLM example mounts a Hugging Face cache layout at HF_HUB_CACHE, and runs offline."""
    (spec,) = examples("stacks", "[vllm, serve")
    (engine,) = spec["containers"]
    (volume,) = spec["volumes"]
    wanted = claimed(volume)
    assert wanted is not None
    assert wanted.layout == HUB_CACHE
    assert {one["name"]: one["value"] for one in engine["env"]} == {
        "HF_HUB_CACHE": engine["volumeMounts"][0]["mountPath"],
        "HF_HUB_OFFLINE": "1",
    }
    assert list(suspects(spec, replaced=[0])) == []


def test_dynamos_frontend_gets_no_weights() -> None:
    """Both Pods have a cache layout at HF_HUB_CACHE, the frontend that of the smaller artifact."""
    (graph,) = examples("stacks", "name: Frontend")
    (artifact,) = examples("stacks", "allowPatterns")
    variables = {one["name"]: one["value"] for one in graph["spec"]["env"]}
    mounted = {}
    for component in graph["spec"]["components"]:
        pod = component["podTemplate"]["spec"]
        assert pod["containers"][0]["volumeMounts"][0]["mountPath"] == variables["HF_HUB_CACHE"]
        wanted = claimed(pod["volumes"][0])
        assert wanted is not None
        assert wanted.layout == HUB_CACHE
        mounted[component["name"]] = wanted.artifact
    assert mounted == {"Frontend": artifact["metadata"]["name"], "Worker": "qwen"}


def test_the_scheduler_of_a_released_kserve_gets_no_weights() -> None:
    """The KServe example gives its scheduler a separate artifact with only the tokenizer.

    KServe 0.20 has no `scheduler.tokenizer`, but keeps a volume named `kserve-pvc-source`.
    """
    (service,) = examples("stacks", "kind: LLMInferenceService")
    scheduler = service["spec"]["router"]["scheduler"]
    assert list(scheduler) == ["template"]
    (volume,) = scheduler["template"]["volumes"]
    assert volume["name"] == "kserve-pvc-source"
    assert (
        f"pvc://{volume['persistentVolumeClaim']['claimName']}" != service["spec"]["model"]["uri"]
    )
    wanted = claimed(volume)
    assert wanted is not None
    (artifact,) = examples("stacks", "allowPatterns")
    assert wanted.artifact == artifact["metadata"]["name"]


def test_kserves_scheduler_has_a_route() -> None:
    """The KServe example has a gateway and a route, without which its scheduler is never ready."""
    (service,) = examples("stacks", "kind: LLMInferenceService")
    assert service["spec"]["router"].keys() == {"gateway", "route", "scheduler"}


def test_what_renews_a_login_is_synced_before_the_artifact() -> None:
    """The GitOps page puts objects that refresh credentials in earlier sync waves than artifacts.

    An artifact without its credential fails the sync, and later waves are never applied.
    """
    rows = re.findall(r"^\| \d \| ([^|]*) \|[^|]*\| `(-?\d)` \|", page("gitops"), re.MULTILINE)
    waves = {word: int(wave) for objects, wave in rows for word in re.findall(r"\w+", objects)}
    kinds = {body["kind"] for body in examples("short-lived-logins")}
    assert {kind for kind in kinds if waves.get(kind, 0) >= waves["ModelArtifact"]} == set()
    assert waves["ECRAuthorizationToken"] < waves["ExternalSecret"]


@pytest.mark.parametrize(
    "annotation",
    [
        "eks.amazonaws.com/role-arn",
        "azure.workload.identity/client-id",
        "azure.workload.identity/tenant-id",
    ],
)
def test_the_generators_get_their_annotations(annotation: str) -> None:
    """The manual names each ServiceAccount annotation that External Secrets' generators need."""
    assert annotation in page("short-lived-logins")


def test_the_zero_expiry_of_googles_generator_is_unknown() -> None:
    """Go's zero time, which External Secrets writes for Google, means an unknown expiry."""
    assert expiry_of({"expiry": "-62135596800"}, None, BEARER_TOKEN) is None


def test_a_backup_leaves_out_models_and_the_workers_pods() -> None:
    (config,) = examples("backup", "volumePolicies")
    (text,) = config["data"].values()
    (policy,) = yaml.safe_load(text)["volumePolicies"]
    assert policy == {"conditions": {"csi": {"driver": DRIVER_NAME}}, "action": {"type": "skip"}}
    left_out = set(re.findall(r"!(worker[\w./-]+)", page("backup")))
    assert left_out == {LABEL_PREFETCH, CONSUMER_LABEL, PULL_POD_LABEL}


def test_the_cron_job_has_its_own_field_manager() -> None:
    """The manual's CronJob that renews a login patches its Secret with a custom --field-manager.

    Flux removes the fields of every manager whose name starts with `kubectl`.
    """
    assert re.search(r"\[patch, secret, .*--field-manager=(?!kubectl)", page("short-lived-logins"))
