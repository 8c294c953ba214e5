"""`make publish` with the real Buildah, Helm and cosign, and a registry that asks for a login.

The checkout is a miniature with the real chart. Its image has one file, so that both architectures
build without an emulator or a network. The setup of the cluster tests installs Buildah.
"""

import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import pytest
import yaml

from spec_tests.targets.loopback import free_port
from tests.clients import helm
from tests.repository.tree import ROOT
from tests.servers import basic_registry, environment, write_files
from tests.signing import offline_cosign

pytestmark = [
    pytest.mark.needs("root", "kernel-mounts", "git", "registry", "cosign", "helm-3", "helm-4"),
    pytest.mark.needs("buildah"),
]

VERSION: Final = yaml.safe_load((ROOT / "chart/Chart.yaml").read_text("utf-8"))["version"]
COMMIT: Final = "git -c user.name=test -c user.email= commit --quiet --allow-empty --message test"
MINIATURE: Final = {
    "Dockerfile": b"FROM scratch\nCOPY pyproject.toml /\n",
    # The real one downloads its tools.
    ".ci/release": f"""#!/bin/sh
mkdir -p dist && echo '{{"bomFormat": "CycloneDX"}}' >dist/gpustack-delivery-{VERSION}.cdx.json
""".encode(),
}


@dataclass(frozen=True)
class Owner:
    """Runs commands as a publisher would, with a tagged checkout, a key and a registry login."""

    checkout: Path
    registry: str
    variables: dict[str, str]

    def run(self, script: str, status: int = 0) -> str:
        """Run a command that must end with `status`, and return all that it prints."""
        done = subprocess.run(  # noqa: S602 - our own words
            script,
            shell=True,
            cwd=self.checkout,
            env=self.variables,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == status, done.stdout + done.stderr
        assert "proxyconnect" not in done.stderr, "it asked for a public service"
        return done.stdout + done.stderr

    def rehearse_install(self, flags: str = "") -> str:
        """Return the output of `helm install --dry-run` for the published chart."""
        chart = f"oci://{self.registry}/charts/gpustack-delivery"
        return self.run(f"{helm('4')} install a {chart} --plain-http --dry-run=client {flags}")


@pytest.fixture(scope="module")
def owner(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Owner]:
    home = tmp_path_factory.mktemp("owner")
    checkout = write_files(home / "checkout", MINIATURE)
    shutil.copytree(ROOT / "chart", checkout / "chart")
    for name in ("Makefile", "pyproject.toml", ".gitignore", ".ci/publish"):
        shutil.copy(ROOT / name, checkout / name)
    offline_cosign(home)
    with basic_registry(home) as registry:
        storage = f'[storage]\ndriver="vfs"\ngraphroot="{home}/images"\nrunroot="{home}/run"'
        login = registry.secret("team-a")[".dockerconfigjson"]
        write_files(home, {"storage.conf": storage.encode(), ".docker/config.json": login.encode()})
        variables = environment(
            home,
            REGISTRY=f"oci://{registry.address}/Team-A/",
            SIGNING_KEY=str(home / "cosign.key"),
            COSIGN_PASSWORD="",
            CONTAINERS_STORAGE_CONF=str(home / "storage.conf"),
            BUILDAH_ISOLATION="chroot",
            HTTPS_PROXY=f"http://127.0.0.1:{free_port()}",
        )
        shell = Owner(checkout, f"{registry.address}/team-a", variables)
        shell.run(f"chmod +x .ci/* && git init && git add . && {COMMIT} && git tag v{VERSION}")
        shell.run("cd && cosign generate-key-pair")
        yield shell


@pytest.fixture(scope="module")
def digest(owner: Owner) -> str:
    """Run a `make publish` whose push fails, then one that succeeds; return the image's digest."""
    owner.run(f"make publish REGISTRY=127.0.0.1:{free_port()} PLATFORMS=linux/s390x", status=2)
    owner.run(f"make publish HELM={helm('3')}")
    image = f"{owner.registry}/gpustack-delivery:{VERSION}"
    return owner.run(f"oras resolve --plain-http {image}").strip()


def test_the_image_has_both_architectures(owner: Owner, digest: str) -> None:
    image = f"{owner.registry}/gpustack-delivery@{digest}"
    index = json.loads(owner.run(f"oras manifest fetch --plain-http {image}"))
    assert [one["platform"]["architecture"] for one in index["manifests"]] == ["amd64", "arm64"]


def test_a_published_version_is_not_replaced(owner: Owner, digest: str) -> None:
    """A second `make publish` fails and leaves the image's tag alone.

    Clusters pin the image by digest, and a registry may delete an image that loses its tag.
    """
    for major in ("3", "4"):
        assert "already published" in owner.run(f"make publish HELM={helm(major)}", status=2)
    image = f"{owner.registry}/gpustack-delivery:{VERSION}"
    assert owner.run(f"oras resolve --plain-http {image}").strip() == digest


def test_image_sbom_chart_and_checksums_are_signed(owner: Owner, digest: str) -> None:
    trust = "--key ../cosign.pub --insecure-ignore-tlog --trusted-root ../root"
    image = f"{owner.registry}/gpustack-delivery:{VERSION}"
    # The attestation alone would satisfy `cosign verify`.
    signed = f'"{digest}"}},"type":"https://sigstore.dev/cosign/sign/v1"'
    assert signed in owner.run(f"cosign verify {trust} {image}")
    owner.run(f"cosign verify-attestation {trust} --type cyclonedx {image}")
    owner.run(f"cosign verify {trust} {owner.registry}/charts/gpustack-delivery:{VERSION}")
    owner.run(f"cosign verify-blob {trust} --bundle dist/SHA256SUMS.sigstore.json dist/SHA256SUMS")
    assert ".tgz: OK" in owner.run("cd dist && sha256sum --check SHA256SUMS")


@pytest.mark.parametrize(
    ("flags", "image"),
    [
        ("", "{registry}/gpustack-delivery:{version}@{digest}"),
        (
            "--set global.imageRegistry=mirror.example",
            "mirror.example/team-a/gpustack-delivery:{version}@{digest}",
        ),
        ("--set image.tag=mine", "{registry}/gpustack-delivery:mine"),
        ("--set image.repository=own.example/build", "own.example/build:{version}"),
    ],
)
def test_the_chart_pins_only_its_own_image(
    owner: Owner, digest: str, flags: str, image: str
) -> None:
    output = owner.rehearse_install(flags)
    expected = image.format(registry=owner.registry, version=VERSION, digest=digest)
    assert set(re.findall(r' image: "(.+)"', output)) == {expected}
    assert "WARNING" not in output


@pytest.mark.parametrize(
    ("script", "cause"),
    [
        ("make publish REGISTRY=", "set REGISTRY"),
        ("make publish REGISTRY=team", "set REGISTRY"),
        ("make publish SIGNING_KEY=", "set SIGNING_KEY"),
        ("make publish COSIGN_PASSWORD=wrong", "cannot open SIGNING_KEY"),
        ("make publish HELM=no-helm", "no-helm is not on PATH"),
        ("touch chart/secret.yaml && make publish", "git status"),
        (f"{COMMIT} && make publish", f"not tagged v{VERSION}"),
    ],
)
def test_a_mistake_is_named_before_anything_is_built(
    owner: Owner, tmp_path: Path, script: str, cause: str
) -> None:
    owner.run(f"git clone . {tmp_path}")
    assert cause in replace(owner, checkout=tmp_path).run(script, status=2)
    assert not (tmp_path / "dist").exists()
