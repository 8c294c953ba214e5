"""Properties of the chart that matter only on a real cluster."""

import json
import subprocess
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final

import pytest
import yaml

from gpustack_delivery.decisions.settings import WARMUP_IMAGE
from tests.chart.charts import (
    CHART,
    HELMS,
    MODE,
    NAMESPACE,
    RELEASE,
    VALUES,
    ours,
    render_with_helm,
    with_image,
)
from tests.clients import helm

# Valid Kubernetes names that a YAML parser might not read as strings.
ODD_NAMES: Final = ("true", "null", "on", "e1")
ENGINES: Final = (
    ours,
    *(
        pytest.param(partial(render_with_helm, major), marks=pytest.mark.needs(f"helm-{major}"))
        for major in ("3", "4")
    ),
)


def pod(values: Mapping[str, Any], kind: str) -> dict[str, Any]:
    """Render the chart, and return the Pod spec of its DaemonSet or Deployment."""
    (found,) = [item for item in ours(values).values() if item["kind"] == kind]
    spec: dict[str, Any] = found["spec"]["template"]["spec"]
    return spec


def container(spec: Mapping[str, Any], name: str) -> dict[str, Any]:
    """Return a Pod's container."""
    (found,) = [one for one in spec["containers"] if one["name"] == name]
    return dict(found)


def run_helm(major: str, *arguments: str, values: Mapping[str, Any] | None = None) -> str:
    """Run Helm, and return one text: a line "exit N", then its stdout and stderr."""
    done = subprocess.run(  # noqa: S603 - helm and our own chart
        [helm(major), *arguments, "-f", "-"],
        input=json.dumps(with_image(values)),
        capture_output=True,
        text=True,
        check=False,
    )
    return f"exit {done.returncode}\n{done.stdout}{done.stderr}"


@pytest.mark.parametrize("major", HELMS)
def test_helm_lint_passes(major: str) -> None:
    """`helm lint --strict` gives no warning or error, with everything set."""
    values = VALUES["everything set"]
    found = run_helm(major, "lint", str(CHART), "--strict", "--kube-version=1.29.0", values=values)
    assert found.startswith("exit 0\n"), found
    assert "[WARNING]" not in found
    assert "[ERROR]" not in found


@pytest.mark.needs("helm-4")
@pytest.mark.parametrize("name", ["as it comes", "the worker alone"])
def test_the_notes_describe_only_what_was_installed(name: str, tmp_path: Path) -> None:
    """NOTES.txt names the namespace, and the Pod Security label if the plugin is installed."""
    dry = ("install", RELEASE, str(CHART), "-n", "else-where", "--dry-run=client")
    nowhere = ("--kubeconfig", str(tmp_path / "none"))
    values = VALUES[name] | {"global": {"storageClass": "fast", "imageRegistry": "a.example"}}
    _, notes = run_helm("4", *dry, *nowhere, values=values).split("\nNOTES:\n")
    assert "global.storageClass has no effect" in notes
    assert ("pod-security.kubernetes.io/enforce=privileged" in notes) == (name == "as it comes")
    assert "else-where" in notes
    assert NAMESPACE not in notes
    assert notes.count("has no effect") == 1


@pytest.mark.needs("helm-4")
def test_notes_name_values_without_effect(tmp_path: Path) -> None:
    """The notes warn of values for a disabled feature, and of a hub client's token."""
    dry = ("install", RELEASE, str(CHART), "--dry-run=client", "--kubeconfig", str(tmp_path / "no"))
    labels = {"labels": {"release": "stack"}}
    values: dict[str, Any] = {
        "monitoring": dict.fromkeys(("podMonitor", "rules", "dashboard"), labels),
        "volumeWebhook": {"namespaceSelector": {"matchLabels": {"a": "b"}}},
        "publicApi": {"enabled": False, "port": 9444},
        "modelManager": {
            "env": [{"name": "HF_TOKEN", "value": "x"}],
            "networkPolicy": {"enabled": False, "scrapers": [{"podSelector": {}}]},
        },
    }
    _, notes = run_helm("4", *dry, values=values).split("\nNOTES:\n")
    assert {line.split()[1] for line in notes.splitlines() if "has no effect" in line} == {
        *(f"monitoring.{part}" for part in values["monitoring"]),
        *("volumeWebhook", "publicApi", "modelManager.networkPolicy", "HF_TOKEN"),
    }


@pytest.mark.parametrize("release", ODD_NAMES)
@pytest.mark.parametrize("engine", ENGINES)
def test_names_stay_strings(engine: Any, release: str) -> None:
    """A release or namespace name that looks like a YAML number or boolean stays a string."""
    values = {"volumeWebhook": {"enabled": True}, "worker": {"certificateSecret": "on"}}
    for item in engine(values, release=release, namespace="1234").values():
        labels = item["metadata"].get("labels", {})
        assert labels.get("app.kubernetes.io/instance", release) == release
        texts = json.dumps(item)
        for wrong in ('"namespace": 1234', '": true.', "kube-system, 1234", ": null"):
            assert wrong not in texts, item["kind"]
        if "namespace" in item["metadata"]:
            assert item["metadata"]["namespace"] in {"1234", "kube-system"}


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize(
    ("repository", "tag"),
    [
        ("models", "1"),
        ("registry.example:5000/team/models", f"1.2@sha256:{'0' * 64}"),
        ("registry.example/models@sha256", "0" * 64),
    ],
)
def test_an_image_can_be_pinned_by_digest(engine: Any, repository: str, tag: str) -> None:
    found = engine({"image": {"repository": repository, "tag": tag}})
    spec = found[f"DaemonSet {RELEASE}-model-manager"]["spec"]["template"]["spec"]
    assert container(spec, "main")["image"] == f"{repository}:{tag}"


@pytest.mark.parametrize("own", [[], [{"key": "gpu", "operator": "Exists"}]])
def test_the_plugin_tolerates_the_startup_taint(own: list[dict[str, str]]) -> None:
    """The taint is removed only once the plugin runs, so custom tolerations must not exclude it."""
    values = {"modelManager": {"startupTaint": "not-ready", "tolerations": own}}
    expected = [*own, {"key": "not-ready", "operator": "Exists"}]
    assert pod(values, "DaemonSet")["tolerations"] == expected


@pytest.mark.parametrize(
    ("values", "mode"),
    [
        ({}, "Node"),
        ({"env": [{"name": "HTTPS_PROXY", "value": "http://proxy:3128"}]}, "Node"),
        ({"deliveryMode": "Engine"}, "Engine"),
        ({"env": [{"name": MODE, "value": "Engine"}]}, "Engine"),
    ],
)
def test_extra_environment_variables_keep_the_delivery_mode(
    values: Mapping[str, Any], mode: str
) -> None:
    """The worker gets exactly one delivery mode variable, even if the user sets `worker.env`."""
    environment = container(pod({"worker": values}, "Deployment"), "main")["env"]
    assert [one["value"] for one in environment if one["name"] == MODE] == [mode]


@pytest.mark.parametrize("major", HELMS)
def test_helm_reports_the_charts_own_errors(major: str) -> None:
    """An invalid release name or a null gets the chart's message. The longest valid name works."""
    without = run_helm(major, "template", "a", str(CHART), values={"publicApi": None})
    assert "publicApi must not be null" in without
    assert "the release's name" in run_helm(major, "template", "a.b", str(CHART))
    assert run_helm(major, "template", "a" * 52, str(CHART)).startswith("exit 0\n")


@pytest.mark.parametrize("engine", ENGINES)
def test_global_values_reach_every_image(engine: Any) -> None:
    """The registry replaces that of each image, and the pull Secrets add to the chart's own."""
    found = engine(VALUES["under a parent chart"])
    plugin, worker = (
        found[name]["spec"]["template"]["spec"]
        for name in (f"DaemonSet {RELEASE}-model-manager", f"Deployment {RELEASE}-worker")
    )
    for spec in (plugin, worker):
        assert spec["imagePullSecrets"] == [{"name": "b"}, {"name": "a"}]
        name = container(spec, "main")["image"].partition(":")[0]
        assert name == "mirror.example/hub/team/gpustack-delivery"
    registrar = container(plugin, "registrar")
    assert registrar["image"] == "mirror.example/hub/sig-storage/registrar:1"
    assert registrar["imagePullPolicy"] == "IfNotPresent"
    seed = {"name": "GPUSTACK_MODEL_PREFETCH_WARMUP_IMAGE"}
    mirrored = seed | {"value": f"mirror.example/hub/{WARMUP_IMAGE.default}"}
    assert mirrored in container(worker, "main")["env"]


@pytest.mark.parametrize(
    ("repository", "expected"),
    [("team/a", "team/a"), ("a", "a"), ("localhost:5000/a", "a"), ("mirror.example/hub/a", "a")],
)
def test_the_global_registry_is_not_prepended_twice(repository: str, expected: str) -> None:
    """An image without a registry keeps its whole path, and one in the mirror is unchanged."""
    image = {"repository": repository, "tag": "1"}
    spec = pod({"global": {"imageRegistry": "mirror.example/hub"}, "image": image}, "Deployment")
    assert container(spec, "main")["image"] == f"mirror.example/hub/{expected}:1"


@pytest.mark.parametrize(
    ("values", "port"),
    [
        ({}, 9443),
        ({"worker": {"webhookPort": 8443}}, 8443),
        ({"publicApi": {"port": 9443}}, 9443),
        ({"publicApi": {"port": 9444}}, 9444),
    ],
)
def test_the_public_api_needs_a_second_port_only_if_given_one(
    values: Mapping[str, Any], port: int
) -> None:
    """The Service targets the port that the worker listens on, and no port is declared twice."""
    found = ours(values)
    service = found[f"Service {RELEASE}-public-api"]["spec"]
    template = found[f"Deployment {RELEASE}-worker"]["spec"]["template"]
    main = container(template["spec"], "main")
    ports = {one["name"]: one["containerPort"] for one in main["ports"]}
    assert service["selector"].items() <= template["metadata"]["labels"].items()
    assert ports[service["ports"][0]["targetPort"]] == port
    assert f"--public-api-port={port}" in main["args"]
    assert len(set(ports.values())) == len(ports)


def uninstall_jobs(values: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the Jobs among the chart's hooks."""
    status, _, text = run_helm("4", "template", RELEASE, str(CHART), values=values).partition("\n")
    assert status == "exit 0", text
    return [item for item in yaml.safe_load_all(text) if item and item["kind"] == "Job"]


@pytest.mark.needs("helm-4")
def test_meshing_the_worker_does_not_mesh_the_uninstall_job() -> None:
    """The Job disables sidecar injection, but keeps the worker's other labels and annotations."""
    worker = {
        "podLabels": {"sidecar.istio.io/inject": "true", "team": "a"},
        "podAnnotations": {"linkerd.io/inject": "enabled", "owner": "b"},
    }
    (job,) = uninstall_jobs({"worker": worker})
    labels, notes = (job["spec"]["template"]["metadata"][key] for key in ("labels", "annotations"))
    assert labels["sidecar.istio.io/inject"] == "false"
    assert labels["team"] == "a"
    assert notes["linkerd.io/inject"] == "disabled"
    assert notes["owner"] == "b"


@pytest.mark.needs("helm-4")
def test_the_uninstall_job_can_be_left_out() -> None:

    assert not uninstall_jobs({"worker": {"uninstallJob": False}})
    assert uninstall_jobs({"global": None})


def test_service_names_fit_63_characters_with_the_longest_release_name() -> None:
    for item in ours({}, release="a" * 52).values():
        assert item["kind"] != "Service" or len(item["metadata"]["name"]) <= 63


def test_the_worker_meets_the_restricted_pod_security_standard() -> None:
    spec = pod({}, "Deployment")
    assert spec["securityContext"]["runAsNonRoot"] is True
    assert spec["securityContext"]["runAsUser"] > 0
    assert spec["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
    assert not {"hostNetwork", "hostPID", "hostIPC"}.intersection(spec)
    for volume in spec["volumes"]:
        assert not volume.keys() - {"name", "emptyDir", "secret", "projected"}
    for one in spec["containers"]:
        context = one["securityContext"]
        assert context["allowPrivilegeEscalation"] is False
        assert context["capabilities"] == {"drop": ["ALL"]}
        assert not any("hostPort" in port for port in one["ports"])


def test_worker_supports_host_network() -> None:
    """`worker.hostNetwork` also sets the DNS policy, so that cluster DNS still works."""
    spec = pod({"worker": {"hostNetwork": True}}, "Deployment")
    assert spec["hostNetwork"] is True
    assert spec["dnsPolicy"] == "ClusterFirstWithHostNet"


@pytest.mark.parametrize(
    ("kind", "owner"), [("DaemonSet", "modelManager"), ("Deployment", "worker")]
)
def test_scheduling_values_reach_the_pod(kind: str, owner: str) -> None:
    scheduling = {
        "nodeSelector": {"kubernetes.io/os": "linux", "gpu": "true"},
        "tolerations": [{"key": "gpu", "operator": "Exists"}],
        "priorityClassName": "mine",
    }
    spec = pod({owner: scheduling | {"affinity": {"podAffinity": {}}}}, kind)
    assert {name: spec[name] for name in scheduling} == scheduling
    assert "podAffinity" in spec["affinity"]


def test_only_the_plugin_container_is_privileged() -> None:
    """Mount propagation needs a privileged container, but the registrar does not."""
    spec = pod({}, "DaemonSet")
    main = container(spec, "main")
    registrar = container(spec, "registrar")
    assert main["securityContext"]["privileged"] is True
    assert [
        mount["mountPath"] for mount in main["volumeMounts"] if mount.get("mountPropagation")
    ] == ["/var/lib/kubelet"]
    assert "privileged" not in registrar["securityContext"]
    # SELinux denies an ordinary container access to the socket of a privileged one.
    assert registrar["securityContext"]["seLinuxOptions"] == {"type": "spc_t"}
    for one in (main, registrar):
        assert one["securityContext"]["runAsUser"] == 0, "an image's own user must not count"


def test_registrar_gets_both_socket_paths() -> None:
    """The registrar connects to the path in its container, and gives kubelet the host's path."""
    socket = "registration-path=/data/kubelet/plugins/model.csi.gpustack.ai/csi.sock"
    spec = pod({"modelManager": {"kubeletDir": "/data/kubelet"}}, "DaemonSet")
    ours = container(spec, "registrar")
    assert ours["image"] == container(spec, "main")["image"], "one image is mirrored, not two"
    assert ours["args"] == ["registrar", "--csi-address=/csi/csi.sock", f"--{socket}"]
    named = {"kubeletDir": "/data/kubelet", "registrar": {"image": "x/registrar:1"}}
    theirs = container(pod({"modelManager": named}, "DaemonSet"), "registrar")
    assert theirs["image"] == "x/registrar:1"
    assert theirs["args"] == ["--csi-address=/csi/csi.sock", f"--kubelet-{socket}"]
    paths = {volume["name"]: volume.get("hostPath") for volume in spec["volumes"]}
    mounts = {
        mount["mountPath"]: paths[mount["name"]]["path"]
        for mount in container(spec, "registrar")["volumeMounts"]
    }
    assert mounts == {
        "/csi": "/data/kubelet/plugins/model.csi.gpustack.ai",
        "/registration": "/data/kubelet/plugins_registry",
    }


def test_csi_driver_spec_and_profile() -> None:
    """Volumes are inline, get Pod info, are never chowned, and work in restricted namespaces."""
    driver = ours({})["CSIDriver model.csi.gpustack.ai"]
    assert driver["spec"] == {
        "attachRequired": False,
        "podInfoOnMount": True,
        "volumeLifecycleModes": ["Ephemeral"],
        "fsGroupPolicy": "None",
    }
    profile = "security.openshift.io/csi-ephemeral-volume-profile"
    assert driver["metadata"]["labels"][profile] == "restricted"


@pytest.mark.parametrize("kind", ["DaemonSet", "Deployment"])
def test_probes_allow_slow_responses(kind: str) -> None:
    """Each probe waits at least 5 seconds, and the startup probe allows at least 5 minutes."""
    main = container(pod({}, kind), "main")
    for probe in ("startupProbe", "readinessProbe", "livenessProbe"):
        assert main[probe]["timeoutSeconds"] >= 5, probe
    startup = main["startupProbe"]
    assert startup["periodSeconds"] * startup["failureThreshold"] >= 300


def test_an_unready_plugin_is_not_restarted() -> None:
    """The startup and liveness probes use /livez, which does not depend on readiness.

    A restart does not bring the API server back, and its backoff would block unmounts.
    """
    main = container(pod({}, "DaemonSet"), "main")
    assert {main[one]["httpGet"]["path"] for one in ("startupProbe", "livenessProbe")} == {"/livez"}


def test_worker_has_a_pre_stop_delay() -> None:
    """The worker runs 5 s longer, because API servers still call a terminating Pod's webhooks."""
    main = container(pod({}, "Deployment"), "main")
    assert main["lifecycle"] == {"preStop": {"exec": {"command": ["sleep", "5"]}}}


@pytest.mark.parametrize("replicas", [1, 2])
def test_a_drain_takes_one_worker_at_a_time(replicas: int) -> None:
    """Replicas prefer different nodes, and only one ready replica can be evicted at a time."""
    values = {"worker": {"replicas": replicas}}
    (spread,) = pod(values, "Deployment")["topologySpreadConstraints"]
    deployment = ours(values)[f"Deployment {RELEASE}-worker"]
    assert spread["labelSelector"] == deployment["spec"]["selector"]
    assert spread["whenUnsatisfiable"] == "ScheduleAnyway"
    budgets = [item for item in ours(values).values() if item["kind"] == "PodDisruptionBudget"]
    assert [budget["spec"] for budget in budgets] == [
        {
            "maxUnavailable": 1,
            "unhealthyPodEvictionPolicy": "AlwaysAllow",  # broken workers must not block a drain
            "selector": deployment["spec"]["selector"],
        }
    ] * (replicas - 1)


def test_selectors_hold_no_version() -> None:
    """A selector is immutable, so it must contain nothing that an upgrade changes."""
    for item in ours({}).values():
        if item["kind"] in {"DaemonSet", "Deployment"}:
            selector = item["spec"]["selector"]["matchLabels"]
            assert set(selector) == {
                "app.kubernetes.io/name",
                "app.kubernetes.io/instance",
                "app.kubernetes.io/component",
            }
            assert selector.items() <= item["spec"]["template"]["metadata"]["labels"].items()


@pytest.mark.parametrize("consumers", [True, False])
def test_aggregated_roles_cover_tenant_kinds(*, consumers: bool) -> None:
    """`view`, `edit` and `admin` cover tenants' kinds, but cannot write bindings or statuses."""
    roles = {
        item["metadata"]["name"]: item
        for item in ours({"consumers": {"enabled": consumers}}).values()
        if item["kind"] == "ClusterRole" and "aggregat" in json.dumps(item["metadata"])
    }
    assert set(roles) == {f"{RELEASE}-view", f"{RELEASE}-edit"}
    theirs = {"modelartifacts", "modelprefetches"}
    theirs |= {"modeldeployments", "instances"} if consumers else set()

    def granted(name: str) -> set[tuple[str, str]]:
        rules = roles[f"{RELEASE}-{name}"]["rules"]
        assert all(rule["apiGroups"] == ["worker.gpustack.ai"] for rule in rules)
        return {
            (what, verb) for rule in rules for what in rule["resources"] for verb in rule["verbs"]
        }

    reads = {(what, verb) for what in theirs for verb in ("get", "list", "watch")}
    reads |= {("modelstorebindings", verb) for verb in ("get", "list", "watch")}
    assert granted("view") == reads | {("modelartifacts/progress", "get")}
    writes = ("create", "update", "patch", "delete", "deletecollection")
    assert granted("edit") == {(what, verb) for what in theirs for verb in writes}
    key = "rbac.authorization.k8s.io/aggregate-to-{}"
    assert {k for k in roles[f"{RELEASE}-view"]["metadata"]["labels"] if "aggregate" in k} == {
        key.format(role) for role in ("view", "edit", "admin")
    }
    assert {k for k in roles[f"{RELEASE}-edit"]["metadata"]["labels"] if "aggregate" in k} == {
        key.format(role) for role in ("edit", "admin")
    }


def test_webhooks_do_not_intercept_the_control_plane() -> None:
    """The webhooks match only our kinds, and Pods outside kube-system and our own namespace."""
    objects = ours({"volumeWebhook": {"enabled": True}})
    for kind in ("MutatingWebhookConfiguration", "ValidatingWebhookConfiguration"):
        # Without it AKS edits the selectors, and every upgrade with Helm 4 conflicts.
        assert objects[f"{kind} {RELEASE}"]["metadata"]["annotations"] == {
            "admissions.enforcer/disabled": "true"
        }
        for webhook in objects[f"{kind} {RELEASE}"]["webhooks"]:
            assert webhook["timeoutSeconds"] <= 10
            # With either value, the API server calls the webhook for dry runs too.
            assert webhook["sideEffects"] in {"None", "NoneOnDryRun"}
            groups = {group for rule in webhook["rules"] for group in rule["apiGroups"]}
            if groups == {"worker.gpustack.ai"}:
                continue
            (names,) = webhook["namespaceSelector"]["matchExpressions"]
            assert names["operator"] == "NotIn"
            assert set(names["values"]) == {"kube-system", "kube-node-lease", NAMESPACE}
            assert webhook["matchConditions"]
