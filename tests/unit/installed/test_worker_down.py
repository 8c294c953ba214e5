"""Writes to ModelArtifacts while the webhooks are unreachable."""

import pytest

from emulator.contracts import Json
from emulator.errors import ApiError
from tests.unit.installed.installation import API, installed


def test_only_a_change_of_spec_needs_the_worker() -> None:
    """Labels and finalizers stay writable, so foreground deletion can finish."""
    with installed() as installation:
        client = installation.cluster.client
        installation.artifact("model", "team-a")
        installation.embedded.close()
        found = client.get(API, "ModelArtifact", "model", namespace="team-a")
        changes: list[Json] = [
            {"labels": {"team": "a"}},
            {"finalizers": ["example.io/x"]},
            {"finalizers": []},
        ]
        for change in changes:
            found = client.update({**found, "metadata": {**found["metadata"], **change}})
        assert found["metadata"]["labels"] == {"team": "a"}
        spec = found["spec"] | {"ignorePatterns": ["*.md"]}
        with pytest.raises(ApiError, match="failed calling webhook"):
            client.update({**found, "spec": spec})
        body = {**found, "metadata": {"name": "other", "namespace": "team-a"}}
        assert "failed calling webhook" in str(installation.refused(body))
