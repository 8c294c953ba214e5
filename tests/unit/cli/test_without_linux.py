"""The commands for laptops work on a simulated macOS, and the others say that they need Linux."""

import ast
import hashlib
import os
import subprocess
import sys

import pytest

from emulator.hubs import Flip, HuggingFaceHub, Status
from gpustack_delivery.__main__ import main
from gpustack_delivery.cli.commands import COMMANDS, PORTABLE
from gpustack_delivery.host import platforms
from tests.repository.tree import ROOT
from tests.unit.cli.doctor.test_cluster import pod, set_daemon_set_status
from tests.unit.download.harness import pattern
from tests.unit.installed.installation import installed

pytestmark = pytest.mark.slow

FILES = {
    "config.json": b"{}",
    "empty.txt": b"",
    "deep/é.safetensors": pattern(5_000_000),
}


def on_macos(*arguments, status=0, **environment):
    """Run a command as if on macOS; assert its status; return stdout, or stderr on failure."""
    done = subprocess.run(  # noqa: S603 - our own program
        [sys.executable, "-m", "tests.unit.cli.like_macos", *map(str, arguments)],
        cwd=ROOT,
        env=os.environ | environment,
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert done.returncode == status, done.stdout + done.stderr
    return done.stderr if status else done.stdout


def content_of(folder):
    files = [
        path for path in folder.rglob("*") if path.is_file() and not path.match(".pull-*.json")
    ]
    return {str(path.relative_to(folder)): path.read_bytes() for path in files}


@pytest.fixture
def hub(monkeypatch):
    hub = HuggingFaceHub().start()
    hub.add_repository("acme/model", FILES)
    monkeypatch.setenv("HF_ENDPOINT", hub.url)
    yield hub
    hub.stop()


@pytest.fixture(scope="module")
def env():
    """A healthy cluster, on which the Pod team-a/server reads the artifact tiny."""
    with installed(kubernetes="1.33") as env:
        env.embedded.start_plugin(env.cluster.add_node("node-a"))
        for number in range(2):
            env.cluster.client.create(pod(f"worker-{number}", "worker", "node-a"))
        set_daemon_set_status(env.cluster, pods=1)
        env.artifact("tiny", "team-a")
        env.resolved("tiny", "team-a")
        env.mounted("server", "tiny", "team-a")
        env.clock.advance(60)
        env.cluster.settle()
        yield env


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("doctor", "ok      API server"),
        ("models", "acme/tiny"),
        ("wait pod/server", "pod/server: ready on node-a"),
        ("volume tiny", "model.csi.gpustack.ai"),
        ("warm tiny --all --dry-run -o=yaml", "kind: ModelPrefetch"),
    ],
)
def test_cluster_commands_work_without_linux(env, command, expected):
    flags = [f"--kubeconfig={env.cluster.kubeconfig()}", "--namespace=team-a"]
    assert expected in on_macos(*command.split(), *flags, NOW=str(env.clock.now()))


@pytest.mark.parametrize("filesystem", [{}, {"ON_SMB": "1"}], ids=["apfs", "smb"])
def test_pull_syncs_every_file_and_folder(hub, tmp_path, filesystem):
    """On macOS, `pull` syncs all that it writes, also on SMB and behind a symlink such as /tmp."""
    (tmp_path / "private").mkdir()
    (tmp_path / "tmp").symlink_to("private")
    folder = tmp_path / "tmp/model"
    log = tmp_path / "synced"
    on_macos("pull", "acme/model", folder, FULLY_SYNCED=str(log), **filesystem)
    assert content_of(folder) == FILES
    synced = set(map(int, log.read_text().split()))
    written = [folder, *folder.rglob("*")]
    assert [path for path in written if path.stat().st_ino not in synced] == []


def test_pull_verifies_every_byte(hub, tmp_path):
    hub.faults.add(Flip(1000), at="cdn")
    assert "digest" in on_macos("pull", "acme/model", tmp_path, status=1)
    assert [path.name[:6] for path in tmp_path.iterdir()] == [".pull-"]


def test_pull_resumes_and_manifest_and_checksums_agree(hub, tmp_path):
    """The digests of the download, the hub and the folder are the same."""
    rule = hub.faults.add(Status(403), at="resolve", path="*.safetensors")
    on_macos("pull", "acme/model", tmp_path, status=1)
    hub.faults.remove(rule)
    digest = on_macos("pull", "-q", "acme/model", tmp_path)
    assert on_macos("manifest", "-q", "acme/model") == digest
    assert on_macos("manifest", "-q", tmp_path) == digest
    sums = {f"{hashlib.sha256(content).hexdigest()}  {name}" for name, content in FILES.items()}
    assert set(on_macos("checksums", tmp_path).splitlines()) == sums


def test_pull_needs_no_more_than_256_open_files(hub, tmp_path):
    """Pulling 300 files at the highest concurrency stays within macOS's default open file limit."""
    many = {f"{number}.bin": pattern(70_000, number) for number in range(300)}
    hub.add_repository("acme/many", many)
    on_macos("pull", "acme/many", tmp_path, "--medium", "--concurrency=64")
    (tree,) = tmp_path.glob("*/tree")
    assert content_of(tree) == many


def test_completion_lists_every_command():
    """The shell completion that is generated on macOS includes the Linux-only commands."""
    script = on_macos("completion", "zsh")
    assert [name for name in COMMANDS if name not in script] == []


@pytest.mark.parametrize("command", [*sorted(COMMANDS.keys() - PORTABLE), "doctor --node-name=a"])
def test_the_other_commands_say_that_they_need_linux(command, monkeypatch, capsys):
    monkeypatch.setattr(platforms, "IS_LINUX", False)
    assert main(command.split()) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert "needs Linux" in line


def test_without_posix_every_command_gives_one_line():
    """The modules that Windows lacks are hidden before anything of ours is imported."""
    program = """
import sys
sys.modules.update(dict.fromkeys(("fcntl", "resource", "grp", "pwd", "termios")))
from gpustack_delivery.__main__ import main
assert {main([name]) for name in sys.argv[1:]} == {2}
main(["--version"])
"""
    command = [sys.executable, "-c", program, *COMMANDS]
    done = subprocess.run(command, capture_output=True, text=True, check=True)  # noqa: S603 - our own code
    assert done.stdout.startswith("gpustack-delivery ")
    assert len(done.stderr.splitlines()) == done.stderr.count("needs Linux") == len(COMMANDS)


@pytest.mark.parametrize("target", ["demo", "test"])
@pytest.mark.parametrize(
    ("change", "advice"),
    [
        ("sys.platform = 'darwin'", "need Linux"),
        ("sys.version_info = (3, 14, 0)", "needs Python 3.15, but this is 3.14."),
        ("sys.modules['ensurepip'] = None", "apt install python3."),
    ],
)
def test_make_says_what_is_missing_before_it_installs(tmp_path, target, change, advice):
    """`make` fails with one line of advice, and leaves no virtual environment."""
    (tmp_path / "sitecustomize.py").write_text(f"import sys; {change}")
    venv = tmp_path / "venv"
    done = subprocess.run(  # noqa: S603 - our own target
        ["make", "-s", target, f"PYTHON={sys.executable}", f"DEMO={venv}", f"VENV={venv}2"],  # noqa: S607
        cwd=ROOT,
        env={"PATH": os.environ["PATH"], "PYTHONPATH": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    ours, _of_make = (done.stdout + done.stderr).splitlines()
    assert advice in ours
    assert done.returncode == 2
    assert list(tmp_path.glob("venv*")) == []


def test_make_refuses_an_environment_of_another_python_and_keeps_it(tmp_path):
    (tmp_path / "lib" / "python3.14").mkdir(parents=True)
    command = ["sh", ROOT / "tools" / "python.sh", "-m", "venv", tmp_path]
    environment = os.environ | {"PYTHON": sys.executable}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)  # noqa: S603 - our own script
    assert [path.name for path in tmp_path.rglob("*")] == ["lib", "python3.14"]
    assert done.returncode == 1
    assert "was made with another Python" in done.stderr


@pytest.mark.parametrize("package", ["gpustack_delivery", "emulator"])
def test_an_older_python_gets_one_line_from_a_command(package):
    ast.parse((ROOT / package / "__init__.py").read_text("utf-8"), feature_version=(3, 7))
    program = f"import sys; sys.version_info = (3, 14, 0); import {package}.__main__"
    done = subprocess.run(  # noqa: S603 - our own code
        [sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, check=False
    )
    (line,) = done.stderr.splitlines()
    assert line.startswith("gpustack-delivery needs Python 3.15, but this is ")
    assert done.returncode == 1
