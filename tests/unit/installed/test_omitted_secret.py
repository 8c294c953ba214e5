"""A running Pod whose volume omits the artifact's Secret counts if the source requires it."""

import logging
from collections.abc import Iterator

import pytest

from emulator.hubs import HtmlPage, Status
from gpustack_delivery.api_types.artifact import CREDENTIAL_MISSING, ModelArtifact
from gpustack_delivery.api_types.conditions import find
from tests.unit.cli.doctor.test_cluster import run_doctor
from tests.unit.cli.doctor.test_restarts import unrestartable
from tests.unit.cli.team import add_pod
from tests.unit.fakes import secret_data
from tests.unit.installed.installation import API, FILES, Installation, installed
from tests.unit.installed.test_digest_access import create


@pytest.fixture
def env() -> Iterator[Installation]:
    with installed() as made:
        made.embedded.start_plugin(made.cluster.add_node("node-a"))
        made.hub.add_token("hf_a", "a")
        create(made, "Secret", "hub", "team-a", data=secret_data({"token": "hf_a"}))
        yield made


def cache_a_model(env: Installation, **access: bool) -> None:
    env.hub.add_repository("acme/own", FILES, readers=["a"], **access)
    source = {"huggingFace": {"repository": "acme/own", "secretRef": {"name": "hub"}}}
    create(env, "ModelArtifact", "own", "team-a", spec={"source": source})
    env.resolved("own", "team-a")
    assert env.mounted("right", "own", "team-a") == FILES


def mount_without_the_secret(env: Installation, name: str = "lucky") -> None:
    assert env.files(add_pod(env, name, {"artifactName": "own"})) == FILES


def verdict(env: Installation) -> str | None:
    body = env.cluster.client.get(API, "ModelArtifact", "own", namespace="team-a")
    condition = find(ModelArtifact.from_wire(body).status.conditions, CREDENTIAL_MISSING)
    return condition.status if condition else None


def anonymous_requests(env: Installation) -> int:
    return sum(not one.authorized for one in env.hub.requests.entries("*acme/own*"))


@pytest.mark.parametrize("access", ["private", "gated"])
def test_the_pod_counts_until_it_is_gone(env: Installation, capsys, access: str) -> None:
    cache_a_model(env, **{access: True})
    mount_without_the_secret(env)
    env.until(lambda: unrestartable(env)["SecretOmitted"], "the Pod counts")
    assert sum(unrestartable(env).values()) == 1
    found = run_doctor(env.cluster, capsys)["Pods"]
    assert found.startswith("1 Pod would not survive an eviction or a reboot (team-a/lucky on ")
    assert "add nodePublishSecretRef: {name: hub}" in found
    assert env.mounted("later", "own", "team-a") == FILES, "the refusal has revoked nothing"
    env.cluster.client.delete("v1", "Pod", "lucky", namespace="team-a")
    env.until(lambda: verdict(env) is None, "the condition is removed")
    assert not any(unrestartable(env).values())


def test_a_public_model_counts_only_once_it_is_gated(env: Installation, capsys) -> None:
    env.set_settings({"model-artifact-revalidate-interval": "5m"})
    cache_a_model(env)
    mount_without_the_secret(env)
    env.until(lambda: verdict(env) == "False", "the source has answered")
    assert not any(unrestartable(env).values())
    assert not run_doctor(env.cluster, capsys)["Pods"]
    env.hub.find_repository("acme/own").gated = True
    env.until(lambda: unrestartable(env)["SecretOmitted"], "the Pod counts")


def test_the_source_is_asked_only_for_such_pods_and_once_for_all(env: Installation) -> None:
    cache_a_model(env, private=True)
    env.cluster.settle()
    assert (verdict(env), anonymous_requests(env)) == (None, 0)
    mount_without_the_secret(env)
    env.until(lambda: verdict(env) == "True", "the source has answered")
    env.cluster.settle()
    asked = anonymous_requests(env)
    add_pod(env, "second", {"artifactName": "own"})
    # The clock stands still, because a refusal is asked about again after a minute.
    env.until(lambda: unrestartable(env)["SecretOmitted"] == 2, "both count", 0)
    env.cluster.settle()
    assert anonymous_requests(env) == asked > 0


def test_an_outage_is_no_refusal_and_the_source_is_asked_again(env: Installation, capsys) -> None:
    cache_a_model(env, private=True)
    env.hub.faults.add(Status(503), at="any")
    mount_without_the_secret(env)
    env.until(lambda: anonymous_requests(env), "the source is asked")
    env.cluster.settle()
    assert verdict(env) is None
    assert "may not start on a node that lacks the model" in run_doctor(env.cluster, capsys)["Pods"]
    env.hub.faults.clear()
    env.until(lambda: verdict(env) == "True", "the source has answered", 10)


def test_a_public_listing_does_not_make_a_model_with_an_expected_digest_public(
    env: Installation,
) -> None:
    files = {"config.json": b"{}"}  # The hub hides only the hashes of large files.
    env.hub.add_repository("acme/own", files, readers=["a"], gated=True)
    spec = {"source": {"huggingFace": {"repository": "acme/own", "secretRef": {"name": "hub"}}}}
    create(env, "ModelArtifact", "first", "team-a", spec=spec)
    digest = env.resolved("first", "team-a")
    create(env, "ModelArtifact", "own", "team-a", spec=spec | {"expectedDigest": digest})
    env.resolved("own", "team-a")
    assert env.mounted("right", "own", "team-a") == files
    add_pod(env, "lucky", {"artifactName": "own"})
    env.until(lambda: verdict(env), "the source has answered")
    assert verdict(env) == "True"


def test_a_passing_refusal_does_not_last_until_the_next_revalidation(env: Installation) -> None:
    cache_a_model(env)
    env.hub.faults.add(HtmlPage(404), at="any")
    mount_without_the_secret(env)
    env.until(lambda: verdict(env) == "True", "a gateway has refused")
    env.hub.faults.clear()
    env.until(lambda: verdict(env) == "False", "the source is asked again")


def test_the_log_does_not_blame_the_artifacts_token(env: Installation, caplog) -> None:
    caplog.set_level(logging.INFO)
    cache_a_model(env, private=True)
    mount_without_the_secret(env)
    env.until(lambda: verdict(env) == "True", "the source has answered")
    assert "artifact team-a/own (asked without a credential): AccessDenied" in caplog.text
