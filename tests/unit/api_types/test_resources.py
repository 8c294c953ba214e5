"""Resources: the URL paths of the Kubernetes API."""

import pytest

from gpustack_delivery.api_types.resources import MODEL_ARTIFACTS, NODES, PODS, Resource


@pytest.mark.parametrize(
    ("resource", "parts", "path"),
    [
        (PODS, (), "/api/v1/pods"),
        (PODS, ("ns",), "/api/v1/namespaces/ns/pods"),
        (PODS, ("ns", "p", "status"), "/api/v1/namespaces/ns/pods/p/status"),
        (NODES, ("ignored", "n"), "/api/v1/nodes/n"),
        (
            MODEL_ARTIFACTS,
            ("a/b", "c?d"),
            "/apis/worker.gpustack.ai/v1alpha1/namespaces/a%2Fb/modelartifacts/c%3Fd",
        ),
    ],
)
def test_paths_are_escaped_once_and_namespaced_only_where_needed(
    resource: Resource, parts: tuple[str, ...], path: str
) -> None:
    assert resource.path(*parts) == path
