"""The manual's risky commands do no harm when a file is missing or empty, or a step fails.

Each block runs as if pasted: in a shell that carries on after an error.
"""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from gpustack_delivery.cli.doctor.installation import Installation
from gpustack_delivery.decisions.settings import SECRET_NAME, SIGNATURE_POLICY, read_secret
from tests.repository.tree import ROOT
from tests.signing import Key, policy
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.installed.installation import NAMESPACE, installed

pytestmark = pytest.mark.slow

# `rehearse` runs only these programs. Any other is recorded instead of being run.
HARMLESS = ("find", "mv", "sha256sum")
RECORDER = """command_not_found_handle() {
    echo "$*" >> "$HOME/calls"
    [[ -z $FAILING || $* != *"$FAILING"* ]] || return 8
}
"""


def block(page: str, words: str) -> str:
    text = (ROOT / "docs" / f"{page}.md").read_text("utf-8")
    return next(one for one in re.findall(r"```sh\n(.*?)```", text, re.DOTALL) if words in one)


def paste(script: str, home: Path, **variables: str) -> int:
    shell = [str(shutil.which("bash")), "--norc", "-c", script]
    environment = {"HOME": str(home), **variables}
    return subprocess.run(shell, cwd=home, env=environment, check=False).returncode  # noqa: S603


def rehearse(script: str, home: Path, failing: str = "") -> str:
    """Run a script with stub commands, and return their log. Calls that contain `failing` fail."""
    programs = home / "bin"
    if not programs.exists():
        programs.mkdir()
        for name in HARMLESS:
            (programs / name).symlink_to(str(shutil.which(name)))
    (home / "calls").write_text("")
    paste(RECORDER + script, home, PATH=str(programs), FAILING=failing)
    return (home / "calls").read_text()


@pytest.mark.parametrize(
    ("page", "failing", "risky"),
    [
        ("own-weights", "checksums ./ranker", "rclone copy --copy-links"),
        ("own-weights", "checksums s3:", "rclone copy ranker-v3.sums"),
        ("installing", "delete modelprefetches", "modelManager.enabled=false"),
        ("installing", "helm upgrade", "helm uninstall"),
        ("installing", "helm uninstall", "secret/gpustack-settings"),
        ("upgrading", "chart/crds/", "image.tag=NEW"),
        ("troubleshooting", "umount", "fsck -f"),
        ("troubleshooting", "fsck", "mount /dev/DEVICE"),
        ("troubleshooting", "mount /dev/DEVICE", "systemctl start kubelet"),
    ],
)
def test_a_failed_step_stops_the_risky_one(tmp_path, page, failing, risky):
    (tmp_path / "ranker").mkdir()
    assert risky in rehearse(block(page, risky), tmp_path)
    assert risky not in rehearse(block(page, risky), tmp_path, failing)


@pytest.mark.parametrize(
    ("page", "file", "risky"),
    [
        ("air-gap", "SHA256SUMS", "docker push"),
        ("configuration", "corporate-ca.pem", "model-artifact-ca-bundle"),
    ],
)
def test_a_missing_or_empty_file_stops_the_risky_step(tmp_path, page, file, risky):
    """The manual's commands push no image without checksums, and set no CA bundle without a PEM."""
    script = block(page, risky)
    assert risky not in rehearse(script, tmp_path)
    assert risky not in rehearse(f": > {file}\n{script}", tmp_path)
    assert risky in rehearse(f"sha256sum /dev/null > {file}\n{script}", tmp_path)


def test_a_missing_or_empty_folder_is_not_pushed_over_a_model(tmp_path):
    """Pushing an empty folder would move the tag to an artifact without files."""
    script = block("own-weights", "oras push")
    assert "oras" not in rehearse(script, tmp_path)
    (tmp_path / "ranker").mkdir()
    assert "oras" not in rehearse(script, tmp_path)
    assert "-- weights:" in rehearse(f": > ranker/weights\n{script}", tmp_path)


def test_a_signing_key_is_not_overwritten(tmp_path):
    """The manual's signing commands, pasted again, generate no key if one exists."""
    script = block("signed-models", "-genkey")
    assert "-genkey" in rehearse(script, tmp_path)
    assert "-genkey" not in rehearse(f"echo key > release.key\n{script}", tmp_path)


def test_a_failed_export_keeps_the_previous_archive(tmp_path):
    """The manual's export commands do not truncate an existing models.tar if the export fails."""
    archive = tmp_path / "models.tar"
    archive.write_text("earlier")
    assert "export -" in rehearse(block("air-gap", "export -"), tmp_path, "export")
    assert archive.read_text() == "earlier"


def test_doctor_does_not_install_the_chart_without_its_values(tmp_path):
    """The `helm upgrade` that doctor suggests does not run if values.yaml is missing or empty.

    The values may hold the signature policy, or restrict the worker's permissions.
    """
    installation = Installation(EmulatedKube())
    installation.objects = []
    (script,) = installation.namespace_problem.commands
    assert rehearse(script, tmp_path) == rehearse(f": > values.yaml\n{script}", tmp_path) == ""
    assert "helm upgrade" in rehearse(f"echo 'worker: {{}}' > values.yaml\n{script}", tmp_path)


@pytest.mark.needs("kubectl")
def test_no_missing_or_blank_file_switches_the_signature_policy_off(tmp_path):
    script = block("signed-models", "policy.yaml")
    file = tmp_path / "policy.yaml"
    with installed(kubernetes="1.32") as run:
        variables = {"PATH": os.environ["PATH"], "KUBECONFIG": str(run.cluster.kubeconfig())}
        text = policy(Key("release").signer)
        file.write_text(text)
        wait = "kubectl wait apiservice --all --for=condition=Available --timeout=60s\n"
        assert paste(wait + script, tmp_path, **variables) == 0
        for spoil in ("rm", ": >", r"printf '   \n\n' >", "echo '# to do' >"):
            assert paste(f"{spoil} policy.yaml\n{script}", tmp_path, **variables) == 1
            secret = run.cluster.client.get("v1", "Secret", SECRET_NAME, namespace=NAMESPACE)
            assert read_secret(secret)[SIGNATURE_POLICY.name].startswith(text)
