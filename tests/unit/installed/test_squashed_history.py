"""A repository's history is squashed, so the commit of an artifact is gone."""

import pytest

from gpustack_delivery.decisions.settings import REVALIDATE_INTERVAL
from tests.unit.installed.installation import API, FILES, installed


@pytest.mark.parametrize("same_files", [True, False])
def test_an_artifact_moves_to_the_new_commit_only_if_the_files_are_the_same(
    *, same_files: bool
) -> None:
    with installed(settings={REVALIDATE_INTERVAL.name: "2m"}) as installation:
        hub = installation.hub
        cluster = installation.cluster
        hub.remove_repository("acme/tiny")
        hub.add_repository("acme/tiny", {"config.json": b"draft"}).commit(dict(FILES))
        installation.artifact("model", "team-a")
        digest = installation.resolved("model", "team-a")

        def status():
            return cluster.client.get(API, "ModelArtifact", "model", namespace="team-a")["status"]

        before = status()["resolved"]["revision"]
        hub.remove_repository("acme/tiny")
        files = dict(FILES)
        if not same_files:
            files["config.json"] = b"other"
        head = hub.add_repository("acme/tiny", files).resolve("main")
        assert head is not None
        installation.clock.advance(300)
        cluster.settle()
        reasons = {one["type"]: one["reason"] for one in status()["conditions"]}
        if same_files:
            assert reasons["Resolved"] == "Resolved"
            assert status()["resolved"]["revision"] == head.id
        else:
            assert reasons["Resolved"] == "RevisionNotFound"
            assert status()["resolved"]["revision"] == before
        assert status()["resolved"]["manifestDigest"] == digest
        assert head.id != before
