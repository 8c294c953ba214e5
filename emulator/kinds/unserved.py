"""Standard resources that are not emulated and return 501.

Optional APIs, such as beta ones, are not listed: a real cluster may return 404 for them too.
"""

from __future__ import annotations

SUBRESOURCES = frozenset(
    ("pods", subresource)
    for subresource in (
        "attach",
        "ephemeralcontainers",
        "exec",
        "log",
        "portforward",
        "proxy",
        "resize",
    )
) | {("services", "proxy"), ("nodes", "proxy")}
"""Plural and subresource, unless a connector serves it."""

RESOURCES = frozenset(
    (
        ("", "v1", "bindings"),
        ("", "v1", "componentstatuses"),
        ("", "v1", "limitranges"),
        ("", "v1", "podtemplates"),
        ("", "v1", "replicationcontrollers"),
        ("", "v1", "resourcequotas"),
        ("autoscaling", "v1", "horizontalpodautoscalers"),
        ("autoscaling", "v2", "horizontalpodautoscalers"),
        ("certificates.k8s.io", "v1", "certificatesigningrequests"),
        ("flowcontrol.apiserver.k8s.io", "v1", "flowschemas"),
        ("flowcontrol.apiserver.k8s.io", "v1", "prioritylevelconfigurations"),
        ("networking.k8s.io", "v1", "ingressclasses"),
        ("networking.k8s.io", "v1", "ingresses"),
        ("storage.k8s.io", "v1", "csistoragecapacities"),
    )
)
"""Group, version and plural."""
