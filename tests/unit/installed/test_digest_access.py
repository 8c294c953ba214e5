"""A namespace that only knows a digest does not get another's private model."""

from collections.abc import Iterator

import pytest

from emulator.contracts import Json
from gpustack_delivery.api_types.artifact import ModelArtifact
from gpustack_delivery.decisions.pods.rendering import volume
from gpustack_delivery.node.reporter import RESYNC_SECONDS
from spec_tests.targets.loopback import free_port
from tests.unit.cli.doctor.test_cluster import run_doctor
from tests.unit.cli.doctor.test_restarts import unrestartable
from tests.unit.cli.team import add_pod
from tests.unit.fakes import secret_data
from tests.unit.installed.installation import API, FILES, Installation, installed

HUGGING_FACE = {"huggingFace": {"repository": "acme/private"}}
MODEL_SCOPE = {"modelScope": {"repository": "any/name"}}


def create(installation: Installation, kind: str, name: str, namespace: str, **body: Json) -> Json:
    """Create an artifact or an object of the core group."""
    version = API if kind == "ModelArtifact" else "v1"
    metadata = {"name": name, "namespace": namespace}
    return installation.cluster.client.create(
        {"apiVersion": version, "kind": kind, "metadata": metadata, **body}
    )


@pytest.fixture
def installation() -> Iterator[Installation]:
    """Yield an installation with three nodes, where team-a mounts a private model on the first.

    ModelScope is unreachable.
    """
    settings = {"model-artifact-modelscope-endpoint": f"http://127.0.0.1:{free_port()}"}
    with installed({"modelManager": {"port": free_port()}}, settings=settings) as made:
        for name in ("node-a", "node-b", "node-c"):
            made.embedded.start_plugin(made.cluster.add_node(name))
        made.hub.add_repository("acme/private", FILES, private=True, readers=["a"])
        made.hub.add_token("hf_a", "a")
        create(made, "Secret", "hub", "team-a", data=secret_data({"token": "hf_a"}))
        source = {"huggingFace": {"repository": "acme/private", "secretRef": {"name": "hub"}}}
        create(made, "ModelArtifact", "own", "team-a", spec={"source": source})
        made.resolved("own", "team-a")
        assert made.mounted("first", "own", "team-a") == FILES
        yield made


def expect(installation: Installation, namespace: str, source: Json) -> None:
    """Create an artifact without a Secret that expects the digest of team-a's private model."""
    spec = {"source": source, "expectedDigest": installation.resolved("own", "team-a")}
    create(installation, "ModelArtifact", "named", namespace, spec=spec)

    def resolved() -> object:
        found = installation.cluster.client.get(API, "ModelArtifact", "named", namespace=namespace)
        return (found.get("status") or {}).get("resolved")

    installation.until(resolved, "the expected digest is used as a fallback", 10)


def refused_pod(installation: Installation, node: str) -> Json:
    """Create a Pod of team-b, and return it once an Event says that its mount is refused."""
    client = installation.cluster.client
    found = client.get(API, "ModelArtifact", "named", namespace="team-b")
    mount = {"name": "model", "mountPath": "/model"}
    spec = {
        "nodeName": node,
        "containers": [{"name": "main", "image": "x", "volumeMounts": [mount]}],
        "volumes": [volume(ModelArtifact.from_wire(found))],
    }
    pod = create(installation, "Pod", node, "team-b", spec=spec)

    def running() -> bool:
        read = client.get("v1", "Pod", node, namespace="team-b")
        return bool((read.get("status") or {}).get("phase") == "Running")

    def told() -> str:
        events = client.list("v1", "Event", namespace="team-b")
        own = (event["message"] for event in events if event["involvedObject"]["name"] == node)
        return next((message for message in own if "ask an administrator" in message), "")

    installation.until(lambda: told() or running(), "an answer", 5)
    assert not running()
    assert "team-a" not in told()
    assert "acme" not in told()
    return pod


def test_a_hub_outage_gives_no_other_namespace_a_private_model(
    installation: Installation, capsys: pytest.CaptureFixture[str]
) -> None:
    installation.hub.stop()
    expect(installation, "team-b", HUGGING_FACE)
    pods = [refused_pod(installation, node) for node in ("node-a", "node-b")]
    installation.set_settings({"model-store-trust-expected-digest": "true"})
    assert [installation.files(pod) for pod in pods] == [FILES, FILES]
    assert not run_doctor(installation.cluster, capsys)["Pods"]
    installation.set_settings({"model-store-trust-expected-digest": "false"})
    installation.until(lambda: unrestartable(installation)["DigestUntrusted"] == 2, "both count")
    assert run_doctor(installation.cluster, capsys)["Pods"].startswith(
        "2 Pods would not survive an eviction or a reboot (team-b/node-a on node-a, "
    )
    installation.set_settings({"model-store-trust-expected-digest": "true"})
    installation.until(lambda: not any(unrestartable(installation).values()), "none counts")


def test_a_fallback_mounts_no_file_that_its_patterns_leave_out(installation: Installation) -> None:
    """The first node has the model in its cache, and the second gets it from the first."""
    client = installation.cluster.client
    digest = installation.resolved("own", "team-a")
    for name, ignored in (("narrow", min(FILES)), ("whole", "*.absent")):
        spec = {"source": MODEL_SCOPE, "expectedDigest": digest, "ignorePatterns": [ignored]}
        create(installation, "ModelArtifact", name, "team-a", spec=spec)

    def artifact(name: str) -> ModelArtifact:
        return ModelArtifact.from_wire(client.get(API, "ModelArtifact", name, namespace="team-a"))

    def refused() -> set[str]:
        events = client.list("v1", "Event", namespace="team-a")
        return {one["involvedObject"]["name"] for one in events if "leave out" in one["message"]}

    installation.until(
        lambda: artifact("narrow").status.digest and artifact("whole").status.digest, "both", 10
    )
    for node in ("node-a", "node-b"):
        mount = {"name": "model", "mountPath": "/model"}
        container = {"name": "main", "image": "x", "volumeMounts": [mount]}
        pod = {"nodeName": node, "containers": [container], "volumes": [volume(artifact("narrow"))]}
        create(installation, "Pod", node, "team-a", spec=pod)
    installation.until(lambda: refused() == {"node-a", "node-b"}, "both mounts are refused", 10)
    assert installation.mounted("fitting", "whole", "team-a", "node-b") == FILES


def test_a_revoked_namespace_does_not_get_its_model_back_by_its_digest(
    installation: Installation,
) -> None:
    client = installation.cluster.client
    create(installation, "Secret", "hub", "team-b", data=secret_data({"token": "hf_a"}))
    own = client.get(API, "ModelArtifact", "own", namespace="team-a")
    create(installation, "ModelArtifact", "proof", "team-b", spec=own["spec"])
    installation.resolved("proof", "team-b")
    assert installation.mounted("earlier", "proof", "team-b", node="node-b") == FILES
    client.delete("v1", "Secret", "hub", namespace="team-b")
    expect(installation, "team-b", MODEL_SCOPE)
    for node in ("node-b", "node-c"):
        refused_pod(installation, node)


def test_a_pod_counts_as_soon_as_the_artifact_that_proved_its_digest_is_deleted(
    installation: Installation,
) -> None:
    create(installation, "Secret", "hub", "team-b", data=secret_data({"token": "hf_a"}))
    own = installation.cluster.client.get(API, "ModelArtifact", "own", namespace="team-a")
    create(installation, "ModelArtifact", "proof", "team-b", spec=own["spec"])
    installation.resolved("proof", "team-b")
    expect(installation, "team-b", MODEL_SCOPE)
    assert installation.mounted("second", "named", "team-b") == FILES
    installation.cluster.client.delete(API, "ModelArtifact", "proof", namespace="team-b")
    deleted_at = installation.clock.now()
    installation.until(lambda: unrestartable(installation)["DigestUntrusted"], "it counts", 0.01)
    assert installation.clock.now() < deleted_at + RESYNC_SECONDS / 2


def test_a_pod_counts_and_stops_counting_as_soon_as_an_artifact_resolves(
    installation: Installation,
) -> None:
    """Until then, `doctor` would allow a drain after a deleted artifact was created again."""

    def until_counted(pods: int) -> None:
        began = installation.clock.now()
        installation.until(
            lambda: unrestartable(installation)["DigestUntrusted"] == pods, "the new count", 0.01
        )
        assert installation.clock.now() < began + RESYNC_SECONDS / 3

    create(installation, "Secret", "hub", "team-b", data=secret_data({"token": "hf_a"}))
    own = installation.cluster.client.get(API, "ModelArtifact", "own", namespace="team-a")
    create(installation, "ModelArtifact", "named", "team-b", spec=own["spec"])
    secret = {"name": "hub"}
    attributes = {"artifactName": "named"}
    pod = add_pod(installation, "app", attributes, namespace="team-b", nodePublishSecretRef=secret)
    assert installation.files(pod) == FILES
    installation.cluster.client.delete(API, "ModelArtifact", "named", namespace="team-b")
    installation.until(lambda: unrestartable(installation)["ArtifactDeleted"], "it is gone")
    expect(installation, "team-b", MODEL_SCOPE)
    until_counted(1)
    create(installation, "ModelArtifact", "proof", "team-b", spec=own["spec"])
    installation.resolved("proof", "team-b")
    until_counted(0)


def test_a_node_without_a_valid_configuration_trusts_no_digest(
    installation: Installation,
) -> None:
    installation.set_settings({"model-store-trust-expected-digest": "true"})
    expect(installation, "team-b", MODEL_SCOPE)
    assert installation.mounted("second", "named", "team-b") == FILES
    installation.set_settings({"model-artifact-ca-bundle": "missing"})
    installation.cluster.settle()
    refused_pod(installation, "node-a")


def test_an_empty_secret_does_not_count_if_no_node_would_use_it(installation: Installation) -> None:
    """Only peers deliver an artifact that its hub has not confirmed."""
    source = {"modelScope": {"repository": "any/name", "secretRef": {"name": "ms"}}}
    create(installation, "Secret", "ms", "team-a", data=secret_data({"token": "ms-a"}))
    create(installation, "Secret", "login", "team-a")
    expect(installation, "team-a", source)
    attributes, secret = {"artifactName": "named"}, {"name": "login"}
    pod = add_pod(installation, "app", attributes, "node-b", nodePublishSecretRef=secret)
    assert installation.files(pod) == FILES
    installation.cluster.settle()
    assert not any(unrestartable(installation).values())


def test_a_volume_whose_own_secret_is_emptied_counts(
    installation: Installation, capsys: pytest.CaptureFixture[str]
) -> None:
    """A node asks the hub for the listing with the volume's token, even if peers have the files."""
    create(installation, "Secret", "login", "team-a", data=secret_data({"token": "hf_a"}))
    secret = {"name": "login"}
    pod = add_pod(installation, "app", {"artifactName": "own"}, nodePublishSecretRef=secret)
    assert installation.files(pod) == FILES
    installation.cluster.settle()
    assert not any(unrestartable(installation).values())
    emptied = {"data": secret_data({"token": "", "password": "of no use at a hub"})}
    installation.cluster.client.patch("v1", "Secret", "login", emptied, namespace="team-a")
    installation.until(lambda: unrestartable(installation)["SecretEmptied"] == 1, "the Pod counts")
    assert "Secret login has no credential" in run_doctor(installation.cluster, capsys)["Pods"]


def test_a_private_model_stays_private_when_a_peer_copies_it_by_digest(
    installation: Installation,
) -> None:
    for namespace in ("team-a", "team-b"):
        expect(installation, namespace, MODEL_SCOPE)
    refused_pod(installation, "node-a")
    assert installation.mounted("second", "named", "team-a", node="node-b") == FILES
    for node in ("node-b", "node-c"):
        refused_pod(installation, node)
