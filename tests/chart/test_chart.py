"""Helm and the emulator render the chart identically, and its RBAC permissions are minimal."""

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

import jsonschema
import pytest

from emulator.chart import ChartError
from tests.chart.charts import (
    DEFAULTS,
    MODE,
    RELEASE,
    SCHEMA,
    VALUES,
    ours,
    render_with_helm,
)

# Helm 3 and 4 share their template engine, so Helm 3 gets only the values that exercise it most.
_ENGINES: Final = {
    "4": tuple(VALUES),
    "3": ("everything set", "pools", "volumes completed here and there"),
}


@pytest.mark.parametrize(
    ("major", "name"),
    [
        pytest.param(major, name, marks=pytest.mark.needs(f"helm-{major}"))
        for major, names in _ENGINES.items()
        for name in names
    ],
)
def test_both_engines_agree(major: str, name: str) -> None:
    """Helm and the emulator's renderer give the same objects for the same values."""
    expected = render_with_helm(major, VALUES[name])
    found = ours(VALUES[name])
    assert found.keys() == expected.keys()
    for key in expected:
        assert found[key] == expected[key], key


@pytest.mark.parametrize("name", VALUES)
def test_values_fit_their_schema(name: str) -> None:
    """The default values and every tested override satisfy values.schema.json."""
    jsonschema.Draft7Validator.check_schema(SCHEMA)
    jsonschema.validate(_merged(DEFAULTS, VALUES[name]), SCHEMA)
    # Editors and GitOps tools validate a values file without the defaults.
    jsonschema.validate(VALUES[name], SCHEMA)


@pytest.mark.parametrize(
    "wrong",
    [
        {"modelManager": {"securePort": 0}},
        {"worker": {"replicas": 0}},
        {"worker": {"webhookPort": 443}},
        {"volumeWebhook": {"namespaceSelector": {"labels": {}}}},
        {"modelManager": {"networkPolicy": {"scrapers": [{"matchLabels": {"a": "b"}}]}}},
        {"modelManager": {"networkPolicy": {"scrapers": [{"podSelector": {"a": "b"}}]}}},
        {"modelManager": {"networkPolicy": {"scrapers": [{}]}}},
        {"modelManager": {"networkPolicy": {"extraIngress": [{"podSelector": {}}]}}},
        {"imagePullSecrets": [{"secretName": "pull"}]},
        {"networkPolicy": {"egress": [{"from": [{"podSelector": {}}]}]}},
        {"networkPolicy": {"workerIngress": [{"ipBlock": {"cidr": "10.0.0.0/8"}}]}},
        {"modelmanager": {}},
        {"worker": {"resources": {"limit": {"memory": "1Gi"}}}},
        {"modelManager": {"registrar": {"resources": {"memory": "1Gi"}}}},
        {"modelManager": {"affinity": {"requiredDuringSchedulingIgnoredDuringExecution": {}}}},
        {"modelManager": {"tolerations": [{"key": "gpu", "values": ["a"]}]}},
        {"modelManager": {"networkPolicy": {"extraIngress": [{"ports": [{"number": 80}]}]}}},
        {"worker": {"deliveryMode": "node"}},
        {"publicApi": None},
        {"volumeWebhook": None},
    ],
)
def test_wrong_values_are_refused(wrong: Mapping[str, Any]) -> None:
    """The schema rejects invalid ports, wrong types, misspelled keys and removed values."""
    with pytest.raises(jsonschema.ValidationError):
        jsonschema.validate(_merged(DEFAULTS, wrong), SCHEMA)


def test_every_value_has_an_effect() -> None:
    switches = {"enabled": True}
    monitoring = dict.fromkeys(DEFAULTS["monitoring"], switches)
    scraped = {"networkPolicy": {"scrapers": [{"namespaceSelector": {}}]}}
    base = {"volumeWebhook": switches, "monitoring": monitoring, "modelManager": scraped}
    before = ours(base)
    for path, value in _changes(DEFAULTS):
        change: Any = _OTHER_VALUES.get(".".join(path), value)
        for key in reversed(path):
            change = {key: change}
        values = _merged(base, change)
        if path == ("worker", "enabled"):
            values["volumeWebhook"] = {"enabled": False}
        if path == ("worker", "createPods"):
            values["consumers"] = {"enabled": False}
        if path not in {("enabled",), ("worker", "uninstallJob")}:  # each has its own test
            assert ours(values) != before, f"{'.'.join(path)} is accepted and ignored"


_OTHER_VALUES: Final = {
    "image.pullPolicy": "Never",
    "worker.deliveryMode": "Engine",
    "worker.downloadConcurrency": 8,
    "publicApi.port": 9444,
    "modelManager.downloadBufferMiB": 4,
    "modelManager.maxUnavailable": 2,
    "modelManager.pools": {"gpu": {"nodeSelector": {"gpu": "true"}}},
    "modelManager.requiredMount": "/var/lib/gpustack",
    "modelManager.networkPolicy.scrapers": [{"podSelector": {}}],
    "modelManager.networkPolicy.extraIngress": [{"ports": [{"port": 80}]}],
    "networkPolicy.workerIngress": [{"ports": [{"port": 80}]}],
    "networkPolicy.egress": [{"ports": [{"port": 80}]}],
    "monitoring.podMonitor.interval": "1m",
    "monitoring.rules.runbook": "https://runbooks.example",
    **{f"{part}.affinity": {"podAffinity": {}} for part in ("worker", "modelManager")},
    **{f"{part}.tolerations": [{"key": "x"}] for part in ("worker", "modelManager")},
    "volumeWebhook.enabled": False,
    "volumeWebhook.namespaceSelector": {"matchLabels": {"a": "b"}},
    **{f"monitoring.{part}.enabled": False for part in DEFAULTS["monitoring"]},
    **{f"{part}.extraArgs": ["--other"] for part in ("worker", "modelManager")},
    "worker.warmUpPods.pullSecrets": ["other"],
}


def _changes(
    tree: Mapping[str, Any], before: tuple[str, ...] = ()
) -> Iterator[tuple[tuple[str, ...], Any]]:
    """Yield the key path of each chart value in `tree`, with a different value of the same type."""
    for key, value in tree.items():
        path = (*before, key)
        match value:
            case dict() if value:
                yield from _changes(value, path)
            case bool():
                yield path, not value
            case int():
                yield path, value + 7
            case str() if "resources" in path:
                yield path, f"1{value}"
            case str():
                yield path, f"{value}x"
            case _:
                yield path, {"name": "x"} if isinstance(value, dict) else [{"name": "x"}]


def _merged(base: Mapping[str, Any], over: Mapping[str, Any]) -> dict[str, Any]:
    merged = dict(base)
    for key, value in over.items():
        below = merged.get(key)
        nested = isinstance(value, dict) and isinstance(below, dict)
        merged[key] = _merged(below, value) if nested and below is not None else value
    return merged


def rules_of(account: str, values: Mapping[str, Any] | None = None) -> list[dict[str, Any]]:
    """Return every RBAC rule that reaches a ServiceAccount, with the namespace it holds in."""
    objects = ours(values or {})
    found = []
    for item in objects.values():
        subjects = item.get("subjects", [])
        if not any(subject["name"] == f"{RELEASE}-{account}" for subject in subjects):
            continue
        role = objects[f"{item['roleRef']['kind']} {item['roleRef']['name']}"]
        scope = item["metadata"].get("namespace", "")
        found += [{**rule, "namespace": scope} for rule in role["rules"]]
    return found


@pytest.mark.parametrize("account", ["worker", "model-manager"])
def test_no_rbac_rule_has_a_wildcard_or_allows_escalation(account: str) -> None:
    rules = rules_of(account)
    assert rules
    for rule in rules:
        # It only says who may be impersonated in the requests that other rules name.
        if rule["verbs"] == ["impersonate:user-info"]:
            continue
        words = [*rule["apiGroups"], *rule["resources"], *rule["verbs"]]
        assert not {"*", "escalate", "bind", "impersonate"}.intersection(words), rule


PEERS: Final = {"tokenreviews", "pods"}


@pytest.mark.parametrize(("port", "more"), [(0, set()), (32445, PEERS)], ids=["alone", "peers"])
def test_the_plugin_reads_no_secret_and_no_proxy(port: int, more: set[str]) -> None:
    """The plugin's RBAC rules are minimal, with Pods and TokenReviews only for peer sync."""
    rules = rules_of("model-manager", {"modelManager": {"port": port}})
    resources = {resource for rule in rules for resource in rule["resources"]}
    own = {"modelartifacts", "nodemodelstores", "nodemodelstores/status", "configmaps", "events"}
    assert resources == own | {"modelgrants"} | more
    writes = {
        (resource, verb)
        for rule in rules
        for resource in rule["resources"]
        for verb in set(rule["verbs"]) - {"get", "list", "watch"}
    }
    reviews = {("tokenreviews", "create")} if more else set()
    events = {("events", "create"), ("events", "patch")}
    assert writes == {("nodemodelstores/status", "update")} | events | reviews
    cluster_wide = [rule for rule in rules if not rule["namespace"]]
    assert not [rule for rule in cluster_wide if "pods" in rule["resources"]]


def test_the_worker_writes_secrets_only_in_its_own_namespace() -> None:
    for rule in rules_of("worker"):
        if "secrets" in rule["resources"] and not rule["namespace"]:
            assert set(rule["verbs"]) <= {"get", "list", "watch"}


@pytest.mark.parametrize(
    ("release", "values", "word"),
    [
        ("a.b", {}, "the release's name"),
        ("1a", {}, "the release's name"),
        ("a" * 53, {}, "the release's name"),
        (RELEASE, {"fullnameOverride": "a.b"}, "fullnameOverride must make names"),
        (RELEASE, {"modelManager": {"port": 32444}}, "modelManager.securePort and"),
        (RELEASE, {"enabled": False}, "only as the `condition`"),
        (RELEASE, {"global": {"imageRegistry": "https://a.example"}}, "global.imageRegistry is"),
        (RELEASE, {"modelManager": {"env": [{"name": MODE}]}}, "to worker.env"),
        (RELEASE, {"modelManager": {"env": [{"name": "MODEL_MANAGER_CACHE_ROOT"}]}}, "rootPath"),
        (RELEASE, {"publicApi": None}, "publicApi must not be null"),
        (RELEASE, {"worker": {"enabled": None}}, "worker.enabled must not be null"),
        (RELEASE, {"modelManager": {"peerSync": None}}, "modelManager.peerSync must not be null"),
        (
            RELEASE,
            {"worker": {"deliveryMode": "Engine", "env": [{"name": MODE, "value": "Node"}]}},
            "not both",
        ),
        (RELEASE, {"worker": {"extraArgs": ["--webhook-port=1"]}}, "worker.extraArgs: --webhook"),
        (RELEASE, {"modelManager": {"extraArgs": ["--cache-root=/x"]}}, "modelManager.extraArgs"),
        (
            RELEASE,
            {"worker": {"enabled": False}, "modelManager": {"startupTaint": "not-ready"}},
            "startupTaint needs the worker",
        ),
        (
            RELEASE,
            {"worker": {"enabled": False}, "volumeWebhook": {"enabled": True}},
            "volumeWebhook.enabled needs the worker",
        ),
        (
            RELEASE,
            {"image": {"repository": DEFAULTS["image"]["repository"]}},
            "repository is not set",
        ),
        (
            RELEASE,
            {"image": {"repository": "docker.io/gpustack/gpustack-delivery"}},
            "image.repository has the default of 0.6.0",
        ),
        (
            RELEASE,
            VALUES["no policy"] | {"networkPolicy": {"egress": [{"ports": [{"port": 443}]}]}},
            "networkPolicy.egress has no effect",
        ),
        (RELEASE, {"image": {"repository": "registry.example/a:0.1.0"}}, "image.repository is"),
        (RELEASE, {"image": {"repository": f"a/b@sha256:{'0' * 64}"}}, "image.repository is"),
        (RELEASE, {"image": {"repository": "https://registry.example/a"}}, "image.repository is"),
        (RELEASE, {"image": {"tag": f"sha256:{'0' * 64}"}}, "image.tag is TAG or TAG@sha256"),
        (RELEASE, {"image": {"tag": f"@sha256:{'0' * 64}"}}, "image.tag is TAG or TAG@sha256"),
    ],
)
def test_conflicting_values_are_refused(release: str, values: Mapping[str, Any], word: str) -> None:
    """The error names an invalid Service name, or the values that contradict each other."""
    with pytest.raises(ChartError, match=word):
        ours(values, release=release)


def test_a_missing_value_is_refused_or_leaves_no_flag_empty() -> None:
    """Without any one value, rendering either fails with advice or gives no empty flag.

    `helm upgrade --reuse-values` leaves out every value that is newer than the release.
    """
    for path, _ in _changes(DEFAULTS):
        missing: Any = None
        for key in reversed(path):
            missing = {key: missing}
        webhook = {"enabled": True} | missing.get("volumeWebhook", {})
        try:
            objects = ours({**missing, "volumeWebhook": webhook})
        except ChartError as error:
            refusal = str(error)
            assert "--reset-then-reuse-values" in refusal, path
        else:
            assert not re.findall(r'"--[a-z-]+="', json.dumps(objects)), path
