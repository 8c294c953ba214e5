"""Runs the manual's commands for publishing your own weights, on a folder with odd files."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from gpustack_delivery.api_types.sources import SourceKind
from gpustack_delivery.decisions.setting_parsers import endpoints_parser
from gpustack_delivery.decisions.settings import AZURE_ACCOUNTS, S3_ENDPOINTS
from spec_tests.targets.loopback import free_port
from tests import servers
from tests.repository.tree import ROOT
from tests.signing import offline_cosign, policy
from tests.unit.sources.real.tenants import tenants_with

NAMES = ("own-weights", "short-lived-logins", "signed-models")
PAGE = "\n".join((ROOT / f"docs/{name}.md").read_text() for name in NAMES)
MODEL = {"config.json": b"{}\n", "-a b:c ü.bin": b"odd", "empty": b"", "sub/twin.json": b"{}\n"}
LINKED = {"model.safetensors": b"weights"}
LEFTOVERS = {".git/config": b"[core]", ".cache/huggingface/lock": b""}


def blocks(language):
    return re.findall(f"```{language}\n(.*?)```", PAGE, re.DOTALL)


def block(words):
    (found,) = (one for one in blocks("sh") if words in one)
    return found


class Terminal:
    """Runs the manual's code blocks in a folder, with local servers for its example hosts."""

    def __init__(self, home, minio, registry, installation):
        self._home = home
        self._installation = installation
        self.unrun = set(blocks("sh"))
        self._here = {
            "https://s3.eu-west-1.amazonaws.com --": f"'{minio.url} region={servers.REGION}' --",
            "lake='": "'lake=",
            "lake=https://s3.eu-west-1.amazonaws.com": minio.entry,
            "https://registry.example": registry.entry,
            "registry.example": registry.address,
            "USER --docker-password=TOKEN": f"team-a --docker-password={servers.PASSWORD}",
            "models/acme": "manual/acme",
            "bucket: models": "bucket: manual",
            "@sha256:…": ":v3",
            "oras push": "oras push --plain-http",
            "cosign sign": " ".join(["cosign sign --yes", *offline_cosign(home)]),
        }
        (home / "config.json").write_text(registry.secret("team-a")[".dockerconfigjson"])
        (home / "keys.env").write_text("".join(f"{k}={v}\n" for k, v in servers.KEYS.items()))
        self._variables = (
            servers.rclone(minio, home)
            | servers.KEYS
            | {
                "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
                "DOCKER_CONFIG": str(home),
                "KUBECONFIG": str(installation.cluster.kubeconfig()),
                "COSIGN_PASSWORD": "",
                "HTTPS_PROXY": f"http://127.0.0.1:{free_port()}",  # blocks calls to the internet
            }
        )

    def run(self, words, before=""):
        """Run the code block that contains the given words, and return its output."""
        commands = block(words)
        self.unrun.remove(commands)
        script = ["bash", "-e", "-c", before + self._local(commands)]
        done = subprocess.run(  # noqa: S603 - our own page
            script, cwd=self._home, env=self._variables, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stderr
        return done.stdout + done.stderr

    def create(self, words, name):
        """Create the manual's artifact that contains the given words, and return its digest."""
        (body,) = (yaml.safe_load(self._local(one)) for one in blocks("yaml") if words in one)
        body["metadata"]["name"] = name
        self._installation.cluster.client.create(body)
        return self._installation.resolved(name, "team-a")

    def _local(self, text):
        for written, meant in self._here.items():
            text = text.replace(written, meant)
        return text


@pytest.mark.needs("minio", "rclone", "registry", "cosign", "model-signing", "kubectl")
def test_the_commands_deliver_the_whole_folder(minio, basic_registry, tmp_path):
    folder = servers.write_files(tmp_path / "ranker", MODEL | LEFTOVERS)
    (folder / "model.safetensors").symlink_to(servers.write_files(tmp_path, LINKED) / min(LINKED))
    (folder / "logs").mkdir()
    for bucket in ("manual", "team-a"):
        minio.upload(bucket, "", {})
    with tenants_with({}, nodes=["node-a"]) as tenants:
        installation = tenants.installation
        terminal = Terminal(tmp_path, minio, basic_registry, installation)
        run = terminal.run
        create = terminal.create
        assert run(S3_ENDPOINTS.name).count("patched") == 3
        said = run("checksums ./ranker")
        assert "them: '.cache/', '.git/'" in said
        assert "links 'model.safetensors'" in said
        assert "the empty 'logs/'" in said
        digest = create("ranker-v3, secretRef", "lake")
        assert installation.files(tenants.pod("lake", "team-a", "node-a")) == MODEL | LINKED

        minio.upload("manual", "acme/ranker-v3", LEFTOVERS | {"checkpoint-5/optimizer.pt": b"x"})
        minio.client.delete_object(Bucket="manual", Key="acme/ranker-v3/SHA256SUMS")
        said = run("--checksums")
        assert "will lack '.cache/', '.git/'" in said
        assert create("checksums:", "borrowed") == digest
        assert f"digest {digest}" in said

        (folder / "SHA256SUMS").unlink()
        run("oras push")
        create("oci:", "registry")
        assert installation.files(tenants.pod("registry", "team-a", "node-a")) == MODEL | LINKED

        run("model_signing", "cosign generate-key-pair\n")
        signer = {"name": "release", "publicKey": (tmp_path / "cosign.pub").read_text()}
        (tmp_path / "policy.yaml").write_text(yaml.safe_dump(json.loads(policy(signer))))
        run("policy.yaml")
        installation.until(lambda: "release (" in tenants.everything_said(), "it is signed")
        assert "signed by release" in run("kubectl get mart")
        assert not terminal.unrun


@pytest.mark.needs("azurite")
def test_the_artifact_for_azure_delivers(azurite):
    (artifact,) = (yaml.safe_load(one) for one in blocks("yaml") if "azureBlob: {account" in one)
    azurite.publish("models", "ranker/v3", MODEL)
    with tenants_with({AZURE_ACCOUNTS.name: azurite.entry}, nodes=["node-a"]) as tenants:
        source = artifact["spec"]["source"]
        tenants.create("blob", "team-a", source, azurite.secret("models"), send_to="acme")
        tenants.installation.resolved("blob", "team-a")
        assert tenants.installation.files(tenants.pod("blob", "team-a", "node-a")) == MODEL


def test_the_manuals_setting_entries_for_hosted_services_are_valid():
    table = PAGE.partition("| service | entry |")[2].partition("\n\n")[0]
    entries = re.findall(r"\| `([^`]*https://[^`]*)`", table.replace("NAME", "name"))
    assert len(entries) == table.count("\n") - 1
    for entry in entries:
        kind = SourceKind.S3 if re.match(r"\w+=", entry) else SourceKind.OCI
        assert endpoints_parser(kind)(entry)
