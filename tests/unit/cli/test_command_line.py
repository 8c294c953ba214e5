"""Help, usage errors, completion and output encoding of the command line."""

import os
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

import pytest

from gpustack_delivery.__main__ import main
from gpustack_delivery.cli.commands import COMMANDS

ROOT = Path(__file__).parents[3]


@pytest.mark.parametrize("arguments", [[], ["--help"], ["-h"]])
def test_overview_lists_every_command(
    arguments: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as end:
        main(arguments)
    assert end.value.code == 0
    listed = capsys.readouterr().out
    assert all(name in listed for name in COMMANDS)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["materialise"], "model-manager"),
        (["--versoin"], "unrecognized arguments: --versoin;"),
        (["-n", "team-a", "volume", "qwen"], "unrecognized arguments: -n;"),
        (["export"], "required: TARGET;"),
    ],
)
def test_usage_errors_name_the_mistake(
    arguments: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as end:
        main(arguments)
    assert end.value.code == 2
    assert message in capsys.readouterr().err


@pytest.mark.parametrize("name", sorted(COMMANDS))
def test_every_command_has_help(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as end:
        main([name, "--help"])
    assert end.value.code == 0
    assert f"gpustack-delivery {name}" in capsys.readouterr().out


def test_an_unknown_flag_gives_one_line_and_status_two(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as end:
        main(["verify", "--no-such\nflag"])
    assert end.value.code == 2
    assert capsys.readouterr().err == (
        "gpustack-delivery verify: unrecognized arguments: --no-such\\nflag; see --help\n"
    )


def test_version_prints_the_packages_version(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as end:
        main(["--version"])
    assert end.value.code == 0
    printed = capsys.readouterr().out.strip()
    assert printed.partition("+")[0] == f"gpustack-delivery {version('gpustack-delivery')}"


@pytest.mark.parametrize(
    ("words", "offered"),
    [
        ("man", "manifest"),
        ("manifest --hub mod", "modelscope"),
        ("manifest --qu", "--quiet"),
        ("completion f", "fish"),
        ("manifest REA", "README.md"),
    ],
)
def test_bash_completes_commands_flags_choices_and_files(
    words: str, offered: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["completion", "bash"]) == 0
    typed = ["gpustack-delivery", *words.split()]
    script = (
        f"COMP_WORDS=({' '.join(typed)}); COMP_CWORD={len(typed) - 1}\n"
        '_shtab_gpustack_delivery; echo "${COMPREPLY[@]}"'
    )
    done = subprocess.run(  # noqa: S603 - our own script
        ["/bin/bash", "-c", capsys.readouterr().out + script],
        capture_output=True,
        text=True,
        check=True,
        cwd=ROOT,
    )
    assert done.stdout == f"{offered}\n"
    assert done.stderr == ""


def test_help_of_the_kubectl_plugin_uses_its_own_name() -> None:
    program = "from gpustack_delivery.__main__ import kubectl_plugin; kubectl_plugin()"
    command = [sys.executable, "-c", program, "models", "--help"]
    shown = subprocess.check_output(command, text=True)  # noqa: S603
    assert shown.startswith("usage: kubectl gpustack models")
    assert "gpustack-delivery" not in shown


def run(*arguments: str, encoding: str) -> subprocess.CompletedProcess[str]:
    """Run `gpustack-delivery` in a subprocess whose standard streams have this encoding."""
    return subprocess.run(  # noqa: S603 - our own program
        [sys.executable, "-m", "gpustack_delivery", *arguments],
        capture_output=True,
        encoding=encoding,
        env={**os.environ, "PYTHONIOENCODING": f"{encoding}:strict"},
        timeout=60,
        check=False,
    )


def test_control_characters_are_escaped(tmp_path: Path) -> None:
    """An error message escapes the control characters in a path, but not its non-ASCII letters."""
    folder = tmp_path / "模型\x1b[2J"
    folder.mkdir()
    shown = f"{tmp_path}/模型\\x1b[2J"
    done = run("manifest", str(folder), encoding="utf-8")
    assert done.returncode == 2
    assert done.stderr.startswith(f"gpustack-delivery manifest: '{shown}' holds no file")
    done = run("verify", "--cache-root", str(folder), encoding="utf-8")
    assert done.stderr.startswith(f"gpustack-delivery verify: {shown} is not a model cache")


def test_unencodable_characters_are_escaped(tmp_path: Path) -> None:
    """On an ASCII terminal, a Chinese file name is printed as an escape and causes no error."""
    (tmp_path / "模").write_text("x")
    done = run("manifest", str(tmp_path), "--lines", encoding="ascii")
    assert done.returncode == 0
    assert done.stderr == ""
    assert " 1 \\u6a21\n" in done.stdout


def test_a_broken_pipe_is_silent(tmp_path: Path) -> None:
    """`manifest --lines | head -1` prints no error."""
    (tmp_path / "file").touch()
    command = [sys.executable, "-m", "gpustack_delivery", "manifest", "--lines", str(tmp_path)]
    with subprocess.Popen(  # noqa: S603 - our own program
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    ) as process:
        assert process.stdout is not None
        process.stdout.close()
        assert process.stderr is not None
        assert process.stderr.read() == b""
    assert process.returncode == 141


def test_flags_may_stand_between_arguments(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["export", "-", "--cache-root", str(tmp_path), f"sha256:{'0' * 64}"]) == 2
    assert "is not a model cache" in capsys.readouterr().err


def test_local_commands_import_no_library_of_networks_or_certificates(tmp_path: Path) -> None:
    """Those imports would be half of a short run. A `lazy` import is undone by one eager use."""
    (tmp_path / "config.json").write_text("{}")
    program = f"""
import sys
from gpustack_delivery.__main__ import main
from gpustack_delivery.cli import export, verify
assert main(["manifest", {str(tmp_path)!r}]) == main(["checksums", {str(tmp_path)!r}]) == 0
print(sorted({{"botocore", "cryptography", "requests", "yaml"}} & sys.modules.keys()))
"""
    output = subprocess.check_output([sys.executable, "-c", program], text=True)  # noqa: S603
    assert output.splitlines()[-1] == "[]"
