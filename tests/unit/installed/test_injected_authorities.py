"""The CA bundle's Setting has its effect, whichever CA variables a platform injects."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from emulator.certificates import Authority
from gpustack_delivery.net.transport import tls_context
from tests.unit.installed.installation import API, FILES, NAMESPACE, Installation, installed

VARIABLES = (
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
    "REQUESTS_CA_BUNDLE",
    "CURL_CA_BUNDLE",
    "AWS_CA_BUNDLE",
)


@pytest.fixture(autouse=True)
def _read_the_environment_again() -> Iterator[None]:
    tls_context.cache_clear()
    yield
    tls_context.cache_clear()


@pytest.mark.parametrize("exists", [True, False])
def test_the_setting_counts_beside_variables_that_name_another_ca(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, *, exists: bool
) -> None:
    file = tmp_path / "other.pem"
    if exists:
        file.write_text(Authority("other").certificate_pem)
    for variable in VARIABLES:
        monkeypatch.setenv(variable, str(tmp_path if variable.endswith("DIR") else file))
    with installed() as env:
        hub = env.cluster.add_hub(tls=True)
        hub.add_repository("acme/tiny", FILES)
        env.set_settings({"model-artifact-huggingface-endpoint": hub.url})
        env.embedded.start_plugin(env.cluster.add_node("node-a"))
        env.artifact("tiny", "team-a")
        env.until(lambda: "certificate" in status(env), "the hub is not trusted")
        metadata = {"name": "ca", "namespace": NAMESPACE}
        bundle = {"kind": "ConfigMap", "metadata": metadata, "data": {"ca.crt": hub.ca_pem}}
        env.cluster.client.create({"apiVersion": "v1", **bundle})
        env.set_settings({"model-artifact-ca-bundle": "ca"})
        env.resolved("tiny", "team-a")
        assert env.mounted("app", "tiny", "team-a") == FILES


def status(env: Installation) -> str:
    found = env.cluster.client.get(API, "ModelArtifact", "tiny", namespace="team-a")
    return str(found.get("status"))
