"""What `kubectl_complete-gpustack` answers, and that the bash script asks it for names."""

import os
import subprocess
import sys

import pytest
import yaml

from gpustack_delivery.__main__ import main
from gpustack_delivery.cli.completion import kubectl_complete
from tests.unit.installed.installation import installed

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def _kubeconfig():
    with installed() as env:
        env.cluster.add_node("node-a")
        env.artifact("qwen", "team-a")
        env.artifact("llama", "team-b")
        file = env.cluster.kubeconfig()
        content = yaml.safe_load(file.read_text())
        context = content["contexts"][0]["context"] | {"namespace": "team-b"}
        content["contexts"].append({"name": "other", "context": context})
        file.write_text(yaml.safe_dump(content))
        yield file


@pytest.fixture(autouse=True)
def _cluster(_kubeconfig, monkeypatch):
    monkeypatch.setenv("KUBECONFIG", str(_kubeconfig))


@pytest.mark.parametrize(
    ("typed", "answer"),
    [
        ("war", "warm :4"),
        ("warm --pi", "--pin :4"),
        ("warm -o j", "json :4"),
        ("warm -n team", "team-a team-b :4"),
        ("warm --namespace=team", "team-a team-b :4"),
        ("warm -n team-a --pin ", "qwen :4"),
        ("warm -nteam-a ", "qwen :4"),
        ("warm --namespace = team-a ", "qwen :4"),
        ("warm --context=other ", "llama :4"),
        ("warm -n team-a qwen --con", "--context :4"),
        ("warm --context o", "other :4"),
        ("remove team-b/", "team-b/llama :4"),
        ("remove -n team-a mart/", "mart/qwen :4"),
        ("wait -n team-a a", "artifact/qwen :4"),
        ("wait -n team-a pod/x artifact/", "artifact/qwen :4"),
        ("upload ", ":0"),
        ("upload . --node ", "node-a :4"),
        ("upload . --grant team-b", "team-b :4"),
        ("warm --context missing ", ":4"),
        ("warm --kubeconfig /nonexistent --context ", ":4"),
        ("nonsense ", ":4"),
    ],
)
def test_kubectl_is_answered(typed, answer, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["kubectl_complete-gpustack", *typed.split(" ")])
    assert kubectl_complete() == 0
    out, err = capsys.readouterr()
    assert ([line.split("\t")[0] for line in out.splitlines()], err) == (answer.split(), "")


def test_bash_completes_an_artifact_of_the_namespace_that_is_typed(tmp_path, monkeypatch, capsys):
    program = tmp_path / "kubectl_complete-gpustack"
    code = "from gpustack_delivery.cli.completion import kubectl_complete; kubectl_complete()"
    program.write_text(f"#!{sys.executable}\n{code}")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    assert main(["completion", "bash"]) == 0
    script = capsys.readouterr().out + (
        "COMP_WORDS=(gpustack-delivery warm -n team-a ''); COMP_CWORD=4\n"
        '_shtab_gpustack_delivery; echo "${COMPREPLY[@]}"'
    )
    assert subprocess.check_output(["/bin/bash"], input=script, text=True) == "qwen\n"
