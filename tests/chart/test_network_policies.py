"""Evaluates the chart's NetworkPolicies against the manual's table of connections."""

import json
import re
import subprocess
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network
from itertools import product
from typing import Final

import pytest
import yaml

from gpustack_delivery.api_types.resources import Json
from tests.chart.charts import CHART, NAMESPACE, RELEASE, with_image
from tests.clients import helm
from tests.repository.tree import ROOT

pytestmark = pytest.mark.needs("helm-4")

_PAGE: Final = (ROOT / "docs" / "network.md").read_text("utf-8")
_CONNECTIONS: Final = {
    (client, server, int(port))
    for clients, server, ports in re.findall(r"(?m)^\| (.+?) \| (.+?) \| ([\d, ]+) \|", _PAGE)
    for client, port in product(clients.split(", "), ports.split(", "))
}
_OPEN, _NARROW, _MESH = map(yaml.safe_load, re.findall(r"(?s)```yaml\n(.*?)```", _PAGE))
_MONITORING: Final = {"matchLabels": {"kubernetes.io/metadata.name": "monitoring"}}
_MONITORED: Final[Json] = {
    "monitoring": {"podMonitor": {"enabled": True}},
    "modelManager": {"networkPolicy": {"scrapers": [{"namespaceSelector": _MONITORING}]}},
}
_DENY_ALL: Final = {"podSelector": {}, "policyTypes": ["Ingress", "Egress"]}
_WORKLOADS: Final = {"Deployment": "worker", "DaemonSet": "plugin", "Job": "uninstall Job"}


@dataclass(frozen=True)
class Party:
    """One end of a connection. Only Pods have a namespace."""

    address: str = "10.244.0.2"
    namespace: str = ""
    labels: dict[str, str] = field(default_factory=dict)
    ports: dict[str, int] = field(default_factory=dict)


_OTHERS: Final = {
    "API server": Party("10.0.0.1"),
    "kubelet": Party("10.0.1.1"),
    "source": Party("192.0.2.10"),
    "DNS": Party(namespace="kube-system"),
    "Prometheus": Party(namespace="monitoring", labels={"app.kubernetes.io/name": "prometheus"}),
    "tenant": Party(namespace="team", labels={"app.kubernetes.io/name": "prometheus"}),
    "neighbour": Party(namespace=NAMESPACE),
}


class Release:
    """Evaluates connections under the rendered chart's NetworkPolicies and `existing` ones."""

    def __init__(self, values: Json, *existing: Json) -> None:
        command = [helm("4"), "install", RELEASE, str(CHART), "-n", NAMESPACE, "-f", "-"]
        command += ["--dry-run=client", "--kubeconfig=/dev/null", "--output=json"]
        given = json.dumps(with_image(values))
        text = subprocess.check_output(command, input=given, text=True)  # noqa: S603
        release = json.loads(text)
        objects = [one for one in yaml.safe_load_all(release["manifest"]) if one]
        hooks = [yaml.safe_load(hook["manifest"]) for hook in release["hooks"]]
        self.notes: str = release["info"]["notes"]
        self.policies = [*existing, *_policies(objects)]
        self.policies_after_uninstall = [*existing, *_policies(hooks)]
        self.parties = _OTHERS | {
            _WORKLOADS[one["kind"]]: _pod(one["spec"]["template"])
            for one in objects + hooks
            if "template" in one.get("spec", {})
        }

    def allows(self, client: str, server: str, port: int) -> bool:
        """Return whether a TCP connection may both leave its client and enter its server."""
        policies = self.policies_after_uninstall if client == "uninstall Job" else self.policies
        source = self.parties[client]
        target = self.parties[server]
        spellings = {port, *(name for name, number in target.ports.items() if number == port)}

        def passes(pod: Party, direction: str, peers: str, other: Party) -> bool:
            isolating = [
                policy
                for policy in policies
                if direction in policy["policyTypes"] and _matches(policy, pod)
            ]
            return not isolating or any(
                not rule.get(peers) or any(_matches(peer, other) for peer in rule[peers])
                for policy in isolating
                for rule in policy.get(direction.lower(), ())
                for one in rule.get("ports") or [{"port": port}]
                if one["port"] in spellings and one.get("protocol", "TCP") == "TCP"
            )

        return passes(source, "Egress", "to", target) and passes(target, "Ingress", "from", source)

    def allowed(self) -> set[tuple[str, str, int]]:
        """Return each allowed (client, server, port).

        This tries the manual's ports, and those of a proxy, an earlier worker and a sidecar.
        """
        ports = {port for _, _, port in _CONNECTIONS} | {3128, 9444, 15020}
        servers = self.parties.keys() - {"uninstall Job"}
        return {one for one in product(self.parties, servers, ports) if self.allows(*one)}


def _policies(objects: list[Json]) -> list[Json]:
    return [one["spec"] for one in objects if one["kind"] == "NetworkPolicy"]


def _pod(template: Json) -> Party:
    ports = {
        port["name"]: port["containerPort"]
        for container in template["spec"]["containers"]
        for port in container.get("ports", ())
    }
    return Party(namespace=NAMESPACE, labels=template["metadata"]["labels"], ports=ports)


def _matches(peer: Json, party: Party) -> bool:
    if "ipBlock" in peer:
        return ip_address(party.address) in ip_network(peer["ipBlock"]["cidr"])
    name = "kubernetes.io/metadata.name"
    namespaces = peer.get("namespaceSelector", {"matchLabels": {name: NAMESPACE}})
    return (
        bool(party.namespace)
        and _selects(namespaces, {name: party.namespace})
        and _selects(peer.get("podSelector", {}), party.labels)
    )


def _selects(selector: Json, labels: dict[str, str]) -> bool:
    expressions = selector.get("matchExpressions", ())
    assert all(one["operator"] == "In" for one in expressions)
    return selector.get("matchLabels", {}).items() <= labels.items() and all(
        labels.get(one["key"]) in one["values"] for one in expressions
    )


def test_the_table_and_the_mesh_advice_cover_every_pod_and_port() -> None:
    parties = Release(_MESH).parties
    assert set(_WORKLOADS.values()) <= {client for client, _, _ in _CONNECTIONS}
    for name, values in (("worker", "worker"), ("plugin", "modelManager")):
        ports = set(parties[name].ports.values())
        assert {port for _, server, port in _CONNECTIONS if server == name} == ports
        exempt = _MESH[values]["podAnnotations"]["traffic.sidecar.istio.io/excludeInboundPorts"]
        assert set(map(int, exempt.split(","))) == ports


@pytest.mark.parametrize("values", [_OPEN, _NARROW], ids=["open", "narrowed"])
def test_default_deny_blocks_no_connection_of_the_table(values: Json) -> None:
    allowed = Release(values | _MONITORED, _DENY_ALL).allowed()
    assert _CONNECTIONS - allowed == set()
    assert {one for one in allowed if one[1] == "plugin"} <= _CONNECTIONS
    assert not [one for one in allowed if "neighbour" in one]
    assert (("tenant", "worker", 9443) in allowed) == (values == _OPEN)
    assert (("plugin", "tenant", 443) in allowed) == (values == _OPEN)


def test_the_policies_follow_changed_ports() -> None:
    values = {
        "worker": {"webhookPort": 8443},
        "publicApi": {"port": 8444},
        "modelManager": _MONITORED["modelManager"] | {"securePort": 7000, "port": 7001},
    }
    release = Release(_OPEN | _MONITORED | values, _DENY_ALL)
    moved = {9443: 8443, 32444: 7000, 32445: 7001}
    for client, server, port in (*_CONNECTIONS, ("API server", "worker", 8444)):
        assert release.allows(client, server, moved.get(port, port)), (client, server, port)


def test_the_manuals_rule_admits_a_worker_on_the_hosts_network() -> None:
    """The manual's `extraIngress` rule lets a hostNetwork worker reach the plugin's HTTPS port.

    The worker may connect from a node's or a tunnel's address. The peer port stays closed to it.
    """
    (rule,) = re.findall(r"Add the rule\s+`(.*?)`", _PAGE)
    policy = {"networkPolicy": {"extraIngress": [yaml.safe_load(rule)]}}
    release = Release({"worker": {"hostNetwork": True}, "modelManager": policy})
    for address in ("10.0.1.1", "10.244.7.0"):
        release.parties["worker"] = Party(address)
        assert release.allows("worker", "plugin", 32444)
        assert not release.allows("worker", "plugin", 32445)


def test_an_open_namespace_loses_no_connection_to_the_open_rules() -> None:
    assert Release({}).allowed() == Release(_OPEN).allowed()


@pytest.mark.parametrize("directions", [["Ingress"], ["Egress"], ["Ingress", "Egress"]])
def test_the_defaults_let_nobody_past_the_clusters_own_policy(directions: list[str]) -> None:
    own = _DENY_ALL | {"policyTypes": directions}
    release = Release({}, own)
    with_the_chart = release.allowed()
    release.policies = release.policies_after_uninstall = [own]
    among_our_pods = {("worker", "plugin", 32444), ("plugin", "plugin", 32445)}
    assert with_the_chart - release.allowed() <= among_our_pods


def test_a_list_of_rules_narrows_only_its_own_direction() -> None:
    egress = {"egress": _NARROW["networkPolicy"]["egress"]}
    release = Release({"networkPolicy": _OPEN["networkPolicy"] | egress}, _DENY_ALL)
    assert release.allows("tenant", "worker", 9443)
    assert not release.allows("plugin", "tenant", 443)


@pytest.mark.parametrize(
    ("values", "count"),
    [
        ({}, 2),
        ({"modelManager": {"networkPolicy": {"enabled": False}}}, 0),
    ],
)
def test_without_rules_at_most_the_plugins_ingress_has_policies(values: Json, count: int) -> None:
    release = Release(values)
    assert [
        (one["podSelector"]["matchLabels"]["app.kubernetes.io/component"], one["policyTypes"])
        for one in release.policies + release.policies_after_uninstall
    ] == [("model-manager", ["Ingress"])] * count
    assert "networkPolicy.allowAll=true" in release.notes


def test_the_notes_name_the_rules_that_allow_everything() -> None:
    assert re.findall(r"set networkPolicy\.(\w+);", Release(_OPEN).notes) == [
        "egress",
        "workerIngress",
    ]
    assert "networkPolicy" not in Release(_NARROW).notes
