"""The kubectl commands and manifests in the docs work on an emulated cluster."""

import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from spec_tests.waiting import eventually
from tests.unit.installed.installation import API, installed

pytestmark = pytest.mark.needs("kubectl")

_ROOT = Path(__file__).parents[2]
# `make tutorial` runs that page whole, on a real cluster.
_PAGES = (_ROOT / "README.md", *sorted({*_ROOT.glob("docs/*.md")} - {_ROOT / "docs/tutorial.md"}))
# An emulated cluster runs no containers, so there is nothing to `exec` in.
_COMMAND = re.compile(r"^\$ (kubectl (?!exec ).*)$", re.MULTILINE)
_BLOCK = re.compile(r"^```sh\n(.*?)^```", re.MULTILINE | re.DOTALL)
_MANIFEST = re.compile(r"^```yaml\n(apiVersion: .*?)^```", re.MULTILINE | re.DOTALL)
# The CRDs of other projects are not installed here.
_FOREIGN = re.compile(r"apiVersion: (?!\S*\.(gpustack\.ai|k8s\.io)/)\S+\.\S+/")
_ABSENT = re.compile(r"no Model\w+ named \S+ exists")
_OF_THIS_CLUSTER = re.compile(
    r'.* "[\w.-]+" (already exists|not found)|No resources found .*|Warning: .*'
    r"|.*: the emulator does not implement pods/log"
)


def _commands() -> list[str]:
    found = [
        command for page in _PAGES for command in _COMMAND.findall(page.read_text(encoding="utf-8"))
    ]
    assert found, "no page shows a command"
    return found


def _shell_block_commands() -> list[str]:
    """Return every kubectl command of the pages' shell blocks, each on one line."""
    blocks = [
        block for page in _PAGES for block in _BLOCK.findall(page.read_text(encoding="utf-8"))
    ]
    lines = [line.strip() for block in blocks for line in block.replace("\\\n", " ").splitlines()]
    found = [line for line in lines if re.match(r"kubectl (?!exec )", line)]
    assert found, "no page has a command to type"
    return found


def _as_dry_run(command: str) -> str:
    """Rewrite a command so that it neither changes nor waits for anything."""
    command = re.sub(r"--kubeconfig \S+ | &&.*|  # [^']*$", "", command).replace("NODE", "gpu-1")
    if re.match(r"kubectl (apply|create|delete|label|patch) ", command):
        return f"{command} --dry-run=server"
    if command.startswith("kubectl drain"):
        return f"{command} --force --dry-run=client"
    if command.startswith("kubectl rollout status"):  # a restart only sets an annotation
        return f"{command} --watch=false"
    if command.startswith("kubectl wait"):
        return command.replace(" --all", " nobody")
    return command


def _manifests() -> list[str]:
    """Return the manifests in the docs, starting with the README's ModelArtifact."""
    return [
        found.replace("{namespace}", "gpustack-system")
        for page in _PAGES
        for found in _MANIFEST.findall(page.read_text(encoding="utf-8"))
        if not _FOREIGN.match(found)
    ]


@pytest.fixture(scope="module")
def kubeconfig(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A cluster with the objects that the docs use: team-a/qwen and node gpu-1."""
    with installed(kubernetes="1.32") as env:
        env.hub.add_repository("Qwen/Qwen2.5-0.5B-Instruct", {"config.json": b"{}"})
        env.embedded.start_plugin(env.cluster.add_node("gpu-1"))
        env.cluster.apply(yaml.safe_load(_manifests()[0]))
        env.cluster.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "velero"}})
        env.resolved("qwen", "team-a")
        eventually(lambda: env.cluster.client.list(API, "NodeModelStore"))
        kubeconfig = env.cluster.kubeconfig()
        wait = "kubectl wait apiservice --all --for=condition=Available --timeout=30s"
        assert _run(wait, kubeconfig, tmp_path_factory.mktemp("home")).returncode == 0
        yield kubeconfig


def _run(
    command: str, kubeconfig: Path, folder: Path, stdin: str = ""
) -> subprocess.CompletedProcess[str]:
    """Run a command from the docs in a shell, against the emulated cluster."""
    environment = {
        "PATH": os.environ["PATH"],
        "HOME": str(folder),
        "KUBECONFIG": str(kubeconfig),
    }
    return subprocess.run(  # noqa: S602 - the pages' own commands
        command,
        shell=True,
        cwd=folder,
        env=environment,
        input=stdin,
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )


@pytest.mark.parametrize("command", _commands())
def test_console_examples_succeed(kubeconfig: Path, tmp_path: Path, command: str) -> None:
    """kubectl prints output and no error."""
    done = _run(command, kubeconfig, tmp_path)
    assert done.returncode == 0
    assert done.stderr == ""
    assert done.stdout.strip()


@pytest.mark.parametrize("command", _shell_block_commands())
def test_shell_block_commands_are_valid(kubeconfig: Path, tmp_path: Path, command: str) -> None:
    """kubectl and the server accept the command, though its object may be there or not."""
    (tmp_path / "chart").symlink_to(_ROOT / "chart")
    for name in ("token", "corporate-ca.pem", "keys.env"):
        (tmp_path / name).write_text("sample=1\n", encoding="utf-8")
    key = ec.generate_private_key(ec.SECP256R1()).public_key()
    pem = key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
    policy = {"namespaces": ["production"], "signers": [{"name": "release", "publicKey": pem}]}
    (tmp_path / "policy.yaml").write_text(yaml.safe_dump(policy), encoding="utf-8")
    stderr = _run(_as_dry_run(command), kubeconfig, tmp_path).stderr.splitlines()
    assert [line for line in stderr if not _OF_THIS_CLUSTER.fullmatch(line)] == []


@pytest.mark.parametrize("manifest", _manifests())
def test_manifests_are_valid(kubeconfig: Path, tmp_path: Path, manifest: str) -> None:
    """Each object is accepted, unless it references one from another page."""
    command = "kubectl apply --server-side --force-conflicts --dry-run=server -f -"
    done = _run(command, kubeconfig, tmp_path, manifest)
    complaints = [line for line in done.stderr.splitlines() if not _ABSENT.search(line)]
    assert complaints == []
    assert "(server dry run)" in done.stdout
