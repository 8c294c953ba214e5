"""Standard resources that are not emulated and return 501.

Optional APIs, such as beta ones, are not listed: a real cluster may return 404 for them too.
"""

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
"""The (plural, subresource) pairs that return 501 unless `ApiServer` has a handler for them."""

KINDS = {
    ("v1", "Binding"): "bindings",
    ("v1", "ComponentStatus"): "componentstatuses",
    ("v1", "LimitRange"): "limitranges",
    ("v1", "PodTemplate"): "podtemplates",
    ("v1", "ReplicationController"): "replicationcontrollers",
    ("autoscaling/v1", "HorizontalPodAutoscaler"): "horizontalpodautoscalers",
    ("autoscaling/v2", "HorizontalPodAutoscaler"): "horizontalpodautoscalers",
    ("certificates.k8s.io/v1", "CertificateSigningRequest"): "certificatesigningrequests",
    ("flowcontrol.apiserver.k8s.io/v1", "FlowSchema"): "flowschemas",
    (
        "flowcontrol.apiserver.k8s.io/v1",
        "PriorityLevelConfiguration",
    ): "prioritylevelconfigurations",
    ("networking.k8s.io/v1", "IngressClass"): "ingressclasses",
    ("networking.k8s.io/v1", "Ingress"): "ingresses",
    ("storage.k8s.io/v1", "CSIStorageCapacity"): "csistoragecapacities",
}
"""The plural of each (apiVersion, kind) that is not emulated."""

RESOURCES = frozenset(
    (api_version.rpartition("/")[0], api_version.rpartition("/")[2], plural)
    for (api_version, _), plural in KINDS.items()
)
"""The (group, version, plural) of each resource that is not emulated."""


def missed_in(log: str) -> list[str]:
    """Return the unemulated kinds that a Go program's log reports as missing from discovery.

    The server cannot see this, because the program then sends no request for the kind.
    """
    text = log.replace("\\", "")  # Structured logs escape the quotes.
    return [
        f"{kind} of {api_version}"
        for api_version, kind in KINDS
        if f'no matches for kind "{kind}" in version "{api_version}"' in text
    ]
