"""Delivery works while the public API is down or disabled."""

from emulator import Cluster
from emulator.contracts import Json
from spec_tests.observe import UserClient
from spec_tests.waiting import eventually
from tests.unit.installed.installation import API, FILES, PUBLIC, Installation, installed

FRONT_PROXY = "extension-apiserver-authentication"


def assert_delivery_works(installation: Installation) -> None:
    """Check that a controller, a webhook and a mount work without the public API."""
    installation.embedded.start_plugin(installation.cluster.add_node("node-a"))
    installation.artifact("tiny", "team-a")
    assert installation.resolved("tiny", "team-a").startswith("sha256:")
    wrong = {"source": {"huggingFace": {"repository": "a b", "revision": "main"}}}
    metadata = {"name": "wrong", "namespace": "team-a"}
    body = {"apiVersion": API, "kind": "ModelArtifact", "metadata": metadata, "spec": wrong}
    assert "spec.source.huggingFace.repository" in installation.refused(body).message
    assert installation.mounted("consumer", "tiny", "team-a") == FILES


def status(installation: Installation, path: str) -> int:
    """Return the HTTP status of an administrator's GET."""
    return UserClient(installation.cluster.kubeconfig(), "", {}).request("GET", path)[0]


def test_a_missing_front_proxy_affects_only_the_public_api() -> None:
    """Without the front proxy's ConfigMap only v1 fails; it recovers a minute after the repair."""
    saved: list[Json] = []

    def without_front_proxy(cluster: Cluster) -> None:
        found = cluster.client.get("v1", "ConfigMap", FRONT_PROXY, namespace="kube-system")
        saved.append({**found, "metadata": {"name": FRONT_PROXY, "namespace": "kube-system"}})
        cluster.client.delete("v1", "ConfigMap", FRONT_PROXY, namespace="kube-system")

    with installed(before_start=without_front_proxy) as installation:
        assert status(installation, f"/apis/{PUBLIC}/modelartifacts") == 503
        assert_delivery_works(installation)
        assert status(installation, f"/apis/{API}/modelartifacts") == 200
        installation.cluster.client.create(saved[0])
        installation.clock.advance(61)
        eventually(lambda: status(installation, f"/apis/{PUBLIC}/modelartifacts") == 200)


def test_the_public_api_can_be_disabled() -> None:
    """v1 is not served, and no APIService remains to block namespace deletion."""
    with installed({"publicApi": {"enabled": False}}) as installation:
        assert_delivery_works(installation)
        assert status(installation, f"/apis/{PUBLIC}/modelartifacts") == 404
        services = installation.cluster.client.list("apiregistration.k8s.io/v1", "APIService")
        assert not [one for one in services if one["spec"].get("service")]
