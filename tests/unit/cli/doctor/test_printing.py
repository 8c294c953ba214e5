"""How findings look on a narrow terminal."""

import shlex

from gpustack_delivery.cli.doctor.finding import Finding
from gpustack_delivery.cli.doctor.printing import print_finding
from gpustack_delivery.cli.shell import command


def test_wrapping_splits_no_word_and_keeps_commands_pasteable(capsys, monkeypatch) -> None:
    """A finding's message is rewrapped, with control characters escaped; a command is one line."""
    monkeypatch.setenv("COLUMNS", "50")
    name = "team-a/vllm-llama-3-70b-6d5f8c7b9-abcde"
    words = ["kubectl", "patch", name, "-n", "gpustack-system", "-p", """{"a": "it's  so"}"""]
    message = f"404 page not found\n for {name} \x1b[2J"
    print_finding(
        Finding("Pods", ok=False, message=message, remedy="do", commands=(shlex.join(words),))
    )
    prose, _, line = capsys.readouterr().out.partition("     -> do:\n")
    assert prose == f"PROBLEM Pods: 404 page not found for\n        {name}\n        \\x1b[2J\n"
    assert line.count("\n") == 1
    assert shlex.split(line) == words


def test_a_command_within_a_sentence_is_not_wrapped(capsys, monkeypatch) -> None:
    """A command in backticks is printed on a line of its own, with its spaces unchanged."""
    monkeypatch.setenv("COLUMNS", "40")
    hint = "`gpustack-delivery volume qwen-weights -n team-a --pin`"
    end = "kubectl patch secret gpustack-settings -p 'two  spaces'"
    print_finding(
        Finding("Pods", ok=False, message=f"see {hint} now", remedy=f"run `{end}` Or not")
    )
    assert {hint, end, "Or not"} <= set(map(str.strip, capsys.readouterr().out.splitlines()))


def test_each_value_in_a_command_is_one_argument() -> None:
    """`command` quotes values for the shell, even an empty one, which would otherwise vanish."""
    names = ["a b", "$(date);", "it's", "{}"]
    line = command("kubectl get pod -n {} {}", "", names)
    assert shlex.split(line) == ["kubectl", "get", "pod", "-n", "", *names]
    assert "'$(date);'" in line
