"""The processes target starts programs with the variables and the files of a Pod.

Each test runs in a process of its own, because the target enters private namespaces.
"""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from spec_tests.targets import fixed_paths
from spec_tests.targets.preflight import run_trial
from tests.repository.tree import ROOT

pytestmark = pytest.mark.needs("kernel-mounts")

WORKER = Path(__file__).with_name("pod_worker.py")
OBJECTS = """
{apiVersion: v1, kind: ServiceAccount, metadata: {name: own}}  # no namespace, as in many charts
---
{apiVersion: v1, kind: Service, metadata: {name: own}, spec: {ports: [{port: 443}]}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: own}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin}
subjects: [{kind: ServiceAccount, name: own, namespace: "{namespace}"}]
"""
CALL_THE_WEBHOOK = """
import sys
from contextlib import closing
from pathlib import Path
from emulator.errors import ApiError
from spec_tests.targets.manifest import load
from spec_tests.targets.processes import Processes
from spec_tests.worlds import WorldOptions

options = WorldOptions(worker=True, plugins=False, nodes=())
with closing(Processes(load(Path(sys.argv[1])), 10)) as target, target.world(options) as world:
    world.expect("its API", lambda: world.admin.request("GET", "/apis/own.example.io/v1")[0], 200)
    hooks = ("admissionregistration.k8s.io/v1", "ValidatingWebhookConfiguration")
    world.until(lambda: world.api.list(*hooks), "its webhook")
    kind = {"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass", "handler": "a"}
    try:
        world.api.create({**kind, "metadata": {"name": "a"}})
    except ApiError as error:
        print(error.message)
"""
REFUSED_BEFORE_AND_AFTER_THE_KILL = """
import sys
from contextlib import closing
from pathlib import Path
from spec_tests.observe import UserClient
from spec_tests.targets.manifest import load
from spec_tests.targets.process_backend import ProcessBackend
from spec_tests.targets.processes import Processes
from spec_tests.worlds import WorldOptions

def send_invalid_object(backend, plural):
    for kubeconfig in backend.cluster.folder.glob("kubeconfig-*"):
        if any(token in kubeconfig.read_text() for token in backend.secrets):
            path = f"/api/v1/namespaces/default/{plural}"
            assert UserClient(kubeconfig, "", {}).request("POST", path, {})[0] == 422

def close(backend, kill_programs=ProcessBackend.close):
    kill_programs(backend)
    send_invalid_object(backend, "secrets")

ProcessBackend.close = close
options = WorldOptions(worker=True, plugins=False, nodes=())
with closing(Processes(load(Path(sys.argv[1])), 10)) as target, target.world(options) as world:
    send_invalid_object(world.backend, "configmaps")
print(*target.refusals.requests, sep="\\n")
"""
TWO_PROGRAMS = """
import subprocess, sys
from contextlib import closing
from pathlib import Path
from spec_tests.targets.fixed_paths import FixedPaths

folder = Path(sys.argv[1])
fixed, programs = folder / "machine/token", []
with closing(FixedPaths([fixed])) as paths:
    for name in ("one", "two"):
        (folder / name).write_text(name)
        with paths.showing({fixed: folder / name}, folder / f"{name}.files") as files:
            command = ["sh", "-c", f"read _; cat {fixed} {fixed.with_name('kept')}"]
            descriptors = [files.descriptor]
            programs.append(subprocess.Popen(command, stdin=subprocess.PIPE, pass_fds=descriptors))
    for program in programs:
        program.communicate()
(folder / "machine/report").touch()
"""


def python(program: str, argument: Path) -> str:
    """Run Python source code in a subprocess, assert success, and return its stdout."""
    command = [sys.executable, "-c", program, str(argument)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603 - ours
    assert done.returncode == 0, done.stderr
    return done.stdout


def manifest(folder: Path, keys: str, *arguments: str) -> Path:
    """Write a conformance manifest for `pod_worker.py`, with `keys` as extra TOML lines."""
    command = ["{python}", str(WORKER), str(folder / "found.json"), *arguments]
    (folder / "objects.yaml").write_text(OBJECTS)
    (folder / "configuration").write_text("mine")
    (folder / "manifest.toml").write_text(
        f'name = "own"\nversion = "1"\nworker = {json.dumps(command)}\nworker-account = "own"\n'
        f'objects = ["{{crds}}", "objects.yaml"]\n{keys}\n'
        'environment = {POD_IP = "{pod_address}", CONFIGURATION = "/var/run/own/configuration"}\n'
        "[files]\n"
        '"/var/run/own/configuration" = "configuration"\n'
        '"/var/run/secrets/peer/token" = "{peer_token}"\n'
        '"/tmp/k8s-webhook-server/serving-certs" = "{certificate_dir}"\n'
    )
    return folder / "manifest.toml"


@pytest.mark.parametrize("preload", ["", 'preload = ["ssl"]'])
def test_a_worker_runs_with_only_in_cluster_configuration(tmp_path: Path, preload: str) -> None:
    """The worker finds its token and files, and its webhook and APIService are called."""
    keys = "services = {own = 9443}\nstartup-seconds = 20\n"  # It never acts on an artifact.
    printed = python(CALL_THE_WEBHOOK, manifest(tmp_path, keys + preload))
    assert printed.endswith("denied the request: denied in gpustack-system\n")
    assert json.loads((tmp_path / "found.json").read_text()) == {
        "user": "system:serviceaccount:gpustack-system:own",
        "configuration": "mine",
        "peer token": False,
    }
    assert not Path("/var/run/own").exists()


def test_the_error_names_a_service_that_is_never_registered(tmp_path: Path) -> None:
    """The trial run fails after `startup-seconds` if no webhook or APIService uses a Service."""
    keys = "services = {own = 9443, other = 9443}\nstartup-seconds = 8"
    message = run_trial(manifest(tmp_path, keys))
    assert "within 8 s, but found: no webhook or APIService for the Service other" in message


def test_a_start_that_the_emulator_prevents_is_explained(tmp_path: Path) -> None:
    """The error names the feature that is not emulated, ahead of the program's log."""
    message = run_trial(manifest(tmp_path, "", "/api/v1/limitranges"))
    assert message.startswith("the emulator could not serve GET /api/v1/limitranges")


@pytest.mark.parametrize(("kind", "is_gap"), [("LimitRange", True), ("Widget", False)])
def test_a_kind_that_discovery_lacks_is_explained(
    tmp_path: Path, kind: str, *, is_gap: bool
) -> None:
    """The error quotes a program's "no matches for kind" log line.

    It blames the emulator only if the kind is a standard one.
    """
    line = json.dumps({"error": f'no matches for kind "{kind}" in version "v1"'})
    (tmp_path / "worker.py").write_text(f"raise SystemExit({line!r})")
    file = manifest(tmp_path, "")
    file.write_text(file.read_text().replace(str(WORKER), str(tmp_path / "worker.py")))
    message = run_trial(file)
    assert line in message
    assert (f"the emulator does not implement {kind} of v1" in message) == is_gap


@pytest.mark.parametrize(
    ("fields", "gap"),
    [
        ("kind: LimitRange", "LimitRange of v1"),
        ("kind: ResourceQuota, spec: {hard: {pods: '1'}}", "the limits of a ResourceQuota"),
    ],
)
def test_an_object_that_is_not_emulated_is_explained(tmp_path: Path, fields: str, gap: str) -> None:
    """The error names an object to install that the emulator lacks, such as a LimitRange."""
    file = manifest(tmp_path, "")
    more = f"---\n{{apiVersion: v1, metadata: {{name: own, namespace: default}}, {fields}}}"
    (tmp_path / "objects.yaml").write_text(OBJECTS + more)
    assert f"the emulator does not implement {gap}" in run_trial(file)


def test_a_programs_mounted_files_leave_the_host_unchanged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A host file at the same path is hidden but not changed, and its siblings stay visible.

    The folder may contain TMPDIR, as /run does on some machines.
    """
    machine = tmp_path / "machine"
    (machine / "tmp").mkdir(parents=True)
    monkeypatch.setenv("TMPDIR", str(machine / "tmp"))
    (machine / "token").write_text("the machine's")
    (machine / "kept").write_text(" kept\n")
    # A folder below /tmp is covered too, if that is not taken for the temporary folder.
    program = "import spec_tests.targets.fixed_paths as f; f.TEMPORARY /= 'none'" + TWO_PROGRAMS
    assert python(program, tmp_path) == "one kept\ntwo kept\n"
    assert (machine / "token").read_text() == "the machine's"
    assert sorted(each.name for each in machine.rglob("*")) == ["kept", "report", "tmp", "token"]


def test_files_are_never_mounted_over_the_root_folder(monkeypatch: pytest.MonkeyPatch) -> None:
    """A program's file cannot be placed in a top-level folder that the host lacks.

    That would need a mount over `/`, and would write links into the host's own root folder.
    """
    monkeypatch.setattr(fixed_paths, "_mount", lambda *_, **__: pytest.fail("it has mounted"))
    with pytest.raises(OSError, match="/absent/file needs its first folder"):
        fixed_paths._cover(Path("/"), {Path("absent/file"): "nowhere"})


def test_a_rejected_status_update_is_reported_first(tmp_path: Path) -> None:
    """If the CRD rejects the plugin's status, the trial run's error begins with that 422."""
    folder = Path(shutil.copytree(ROOT / "conformance/minimal", tmp_path / "minimal"))
    stores = next(each for each in crds() if each["spec"]["names"]["kind"] == "NodeModelStore")
    status = stores["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["status"]
    status["properties"]["unwritten"] = {"type": "string"}
    status["required"] = ["unwritten"]
    with (folder / "objects.yaml").open("a") as objects:
        objects.write(f"\n---\n{json.dumps(stores)}")
    file = folder / "clocked.toml"
    file.write_text(file.read_text().replace("../..", str(ROOT)))
    first, *_, last = run_trial(file).splitlines()
    assert first.startswith("the API server refused ")
    assert "/nodemodelstores/node-a/status with 422: " in first
    assert "status.unwritten: Required value" in first
    assert last == "then no model was mounted and reported"


def test_a_refusal_is_not_reported_once_the_programs_are_being_killed(tmp_path: Path) -> None:
    file = manifest(tmp_path, "services = {own = 9443}\nstartup-seconds = 20\n")
    (reported,) = python(REFUSED_BEFORE_AND_AFTER_THE_KILL, file).splitlines()
    assert "POST /api/v1/namespaces/default/configmaps with 422" in reported


def crds() -> list[dict]:
    """Return the contract's CRDs."""
    return [yaml.safe_load(file.read_text()) for file in (ROOT / "spec_tests/crds").glob("*.yaml")]


def test_a_later_contract_replaces_rules(tmp_path: Path) -> None:
    """A rule that the declared contract version replaces is reported as not applicable."""
    file = manifest(tmp_path, 'contract = "v0.13.0"')
    command = [sys.executable, "-m", "pytest", "--target=processes", f"--manifest={file}"]
    options = ["--no-trial", "--rule=OP-SET-02", f"--spec-report={tmp_path}"]
    tests = "spec_tests/operations/test_settings.py"
    subprocess.run([*command, *options, tests], cwd=ROOT, check=False)  # noqa: S603 - ours
    report = json.loads((tmp_path / "report.json").read_text())
    assert report["target"]["contract"] == "v0.13.0"
    (rule,) = (rule for rule in report["rules"] if rule["id"] == "OP-SET-02")
    assert {test["omission"] for test in rule["tests"]} == {"not-applicable"}
    assert "in the contract v0.13.0, a GPUSTACK_ variable" in rule["tests"][0]["reason"]
    assert "declares its later version v0.13.0" in (tmp_path / "index.html").read_text()


def test_a_run_without_a_visible_parent_stays_in_one_mount_namespace(tmp_path: Path) -> None:
    """As a container's first process, the suite enters a private mount namespace only once.

    A node in a second namespace would not see the mounts of a preloaded plugin.
    """
    program = """
import os
from emulator.mounts import enter_private_namespace
from spec_tests.targets.fixed_paths import FixedPaths
os.getppid = lambda: 0  # as for a container's first process
FixedPaths([])
before = os.readlink("/proc/thread-self/ns/mnt")
enter_private_namespace()
print(before == os.readlink("/proc/thread-self/ns/mnt"))
"""
    assert python(program, tmp_path) == "True\n"
