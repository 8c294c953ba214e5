"""Renders our chart with the emulator's renderer and with Helm."""

import json
import subprocess
from collections.abc import Mapping
from typing import Any, Final

import pytest
import yaml

from emulator.chart import render
from emulator.chart.values import merge_values
from tests.clients import helm
from tests.repository.tree import ROOT

CHART: Final = ROOT / "chart"
RELEASE: Final = "gpustack-delivery"
NAMESPACE: Final = "gpustack-system"
REPOSITORY: Final = "registry.example/team/gpustack-delivery"
MODE: Final = "GPUSTACK_MODEL_ARTIFACT_DELIVERY_MODE"
SCHEMA: Final = json.loads((CHART / "values.schema.json").read_text("utf-8"))
DEFAULTS: Final = yaml.safe_load((CHART / "values.yaml").read_text("utf-8"))
HELMS: Final = tuple(
    pytest.param(major, marks=pytest.mark.needs(f"helm-{major}")) for major in ("3", "4")
)
"""Helm's major versions, each skipped if it is not installed."""
LEAST_PRIVILEGE: Final = yaml.safe_load((CHART / "values-least-privilege.yaml").read_text("utf-8"))
LARGE_NODES: Final = yaml.safe_load((CHART / "values-large-nodes.yaml").read_text("utf-8"))
OWN_AFFINITY: Final[dict[str, Any]] = {
    "nodeAffinity": {
        "requiredDuringSchedulingIgnoredDuringExecution": {
            "nodeSelectorTerms": [
                {"matchExpressions": [{"key": "pool", "operator": "In", "values": ["gpu"]}]},
                {"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["own"]}]},
                {},
            ]
        },
        "preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 1, "preference": {}}],
    },
    "podAntiAffinity": {},
}
POOLS: Final[dict[str, Any]] = {
    "gpu": {
        "nodeSelector": {"gpu": "true"},
        "rootPath": "/var/lib/kubelet/models",
        "requiredMount": "",
        "peerSync": {"streamsPerSource": 3},
    },
    "gpu-large": {
        "nodeSelector": {"gpu": "true", "size": "large"},
        "rootPath": "/mnt/nvme/models",
        "requiredMount": "/mnt/nvme",
        "directWrites": True,
        "downloadBufferMiB": 16,
        "resources": {"limits": {"memory": "5Gi"}},
    },
    "small": {"nodeSelector": {"size": "small"}},
    "spot": {"nodeSelector": {"size": "large", "spot": "true"}},
}
VALUES: Final[dict[str, dict[str, Any]]] = {
    "as it comes": {},
    "large nodes": LARGE_NODES,
    "the plugin alone": {"worker": {"enabled": False}},
    "the worker alone": {"modelManager": {"enabled": False}},
    "everything set": {
        "image": {"repository": "registry.example:5000/models", "tag": "1.2.3"},
        "imagePullSecrets": [{"name": "pull"}],
        "worker": {
            "replicas": 3,
            "webhookPort": 8443,
            "certificateSecret": "from-elsewhere",
            "env": [{"name": "A", "value": "b: {c}"}, {"name": "EMPTY", "value": ""}],
            "extraArgs": ["--flag", 'with "quotes" and: colon', ""],
            "tolerations": [{"key": "dedicated", "operator": "Exists"}],
            "affinity": {"nodeAffinity": {}},
            "hostNetwork": True,
            "podLabels": {"team": "models", "cost-center": "12"},
            "podAnnotations": {"example.com/owner": "on call"},
            "warmUpPods": {
                "labels": {"team": "models", "empty": ""},
                "annotations": {"example.com/owner": 'on "call": 1'},
                "pullSecrets": ["registry"],
            },
            "priorityClassName": "",
        },
        "modelManager": {
            "kubeletDir": "/var/lib/k0s/kubelet",
            "directWrites": True,
            "startupTaint": "model.csi.gpustack.ai/agent-not-ready",
            "securePort": 1,
            "maxUnavailable": 3,
            "env": [{"name": "HTTP_PROXY", "value": "http://proxy:3128"}],
            "extraArgs": ["--verbose"],
            "podLabels": {"team": "models"},
            "podAnnotations": {"example.com/owner": "on call"},
            "resources": {"limits": {"memory": "2Gi"}},
            "nodeSelector": {"gpu": "true"},
            "tolerations": [],
            "affinity": OWN_AFFINITY,
            "priorityClassName": "",
            "networkPolicy": {
                "scrapers": [{"namespaceSelector": {"matchLabels": {"team": "metrics"}}}],
                "extraIngress": [{"from": [{"ipBlock": {"cidr": "10.0.0.0/8"}}]}],
            },
        },
    },
    "weights by the engine": {"worker": {"deliveryMode": "Engine"}},
    "weights by the engine, as before": {
        "worker": {
            "env": [{"name": MODE, "value": "Engine"}],
        },
    },
    "under a parent chart": {
        "enabled": True,
        "global": {
            "imageRegistry": "mirror.example/hub/",
            "imagePullSecrets": ["a", {"name": "b"}],
        },
        "imagePullSecrets": [{"name": "b"}],
        "modelManager": {"registrar": {"image": "registry.k8s.io/sig-storage/registrar:1"}},
    },
    "other names": {"fullnameOverride": "other", "volumeWebhook": {"enabled": True}},
    "pools": {"modelManager": {"requiredMount": "/var/lib/gpustack", "pools": POOLS}},
    "one replica": {"worker": {"replicas": 1}},
    "a port for the public API": {"publicApi": {"port": 9444}},
    "no public API": {"publicApi": {"enabled": False}},
    "no consumers": {"consumers": {"enabled": False}},
    "no peers": {"modelManager": {"port": 0}},
    "least privilege": LEAST_PRIVILEGE,
    "no claim names": {"podWebhook": {"claims": False}},
    "no Pod webhooks": {"podWebhook": {"claims": False, "preferWarmNodes": False}},
    "volumes completed": {"volumeWebhook": {"enabled": True}},
    "volumes completed here and there": {
        "volumeWebhook": {
            "enabled": True,
            "namespaceSelector": {
                "matchLabels": {"models": "yes"},
                "matchExpressions": [{"key": "team", "operator": "In", "values": ["a", "b"]}],
            },
        }
    },
    "watched": {
        "modelManager": {"networkPolicy": {"scrapers": [{"podSelector": {}}]}},
        "monitoring": {
            "podMonitor": {"enabled": True, "interval": "30s", "labels": {"release": "stack"}},
            "rules": {"enabled": True, "labels": {"release": "stack"}, "runbook": "http://a/b"},
            "dashboard": {"enabled": True, "annotations": {"grafana_folder": "GPUs"}},
        },
    },
    "the plugin alone, watched": {
        "worker": {"enabled": False},
        "monitoring": {"rules": {"enabled": True}},
    },
    "a namespace that denies all": {"networkPolicy": {"allowAll": True}},
    "no policy": {"modelManager": {"networkPolicy": {"enabled": False}}},
}
"""Named sets of chart values."""
_LOADER: Final = yaml.CSafeLoader if hasattr(yaml, "CSafeLoader") else yaml.SafeLoader


def with_image(values: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Return the values with the one that has no default, unless they set or remove it."""
    return merge_values({"image": {"repository": REPOSITORY}}, values or {}, keep_none=True)


def ours(
    values: Mapping[str, Any], *, release: str = RELEASE, namespace: str = NAMESPACE
) -> dict[str, Any]:
    """Render the chart with the emulator, and return the objects by kind and name."""
    found = render(CHART, release=release, namespace=namespace, values=with_image(values))
    return {f"{item['kind']} {item['metadata']['name']}": item for item in found}


def render_with_helm(
    major: str, values: Mapping[str, Any], *, release: str = RELEASE, namespace: str = NAMESPACE
) -> dict[str, Any]:
    """Render the chart with a Helm binary, and return the objects.

    Raises:
        subprocess.CalledProcessError: Helm refused; what it said is in `stderr`.
    """
    command = [
        helm(major),
        "template",
        release,
        str(CHART),
        "-n",
        namespace,
        "--include-crds",
        "--no-hooks",
    ]
    done = subprocess.run(  # noqa: S603 - helm and our own chart
        [*command, "-f", "-"],
        input=json.dumps(with_image(values)),
        capture_output=True,
        text=True,
        check=True,
    )
    objects = [item for item in yaml.load_all(done.stdout, _LOADER) if item]
    return {f"{item['kind']} {item['metadata']['name']}": item for item in objects}
