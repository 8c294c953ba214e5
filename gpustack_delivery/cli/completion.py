"""`gpustack-delivery completion SHELL`, and the completion of `kubectl gpustack`.

`shtab` makes a shell's script from the parsers. kubectl instead runs `kubectl_complete-gpustack`
with the words so far at every Tab. The scripts run that too, but only for names from the cluster.
"""

import argparse
import shlex
import sys
from collections.abc import Iterable, Sequence
from contextlib import closing, suppress
from typing import Final

import shtab

from gpustack_delivery.api_types.resources import (
    MODEL_ARTIFACTS,
    MODEL_STORE_BINDINGS,
    NAMESPACES,
    NODES,
)
from gpustack_delivery.cli.cluster_flags import kubeconfig_of, open_cluster
from gpustack_delivery.cli.commands import COMMANDS, PROGRAM, load
from gpustack_delivery.cli.wait.observing import WORDS, kind_named
from gpustack_delivery.errors import ConfigurationError, DeliveryError
from gpustack_delivery.kube.kubeconfig import context_names
from gpustack_delivery.kube.objects import list_all
from gpustack_delivery.terminal import Parser, say

EXAMPLES: Final = """\
  source <(gpustack-delivery completion bash)      # in ~/.bashrc; in ~/.zshrc with zsh
  gpustack-delivery completion fish > ~/.config/fish/completions/gpustack-delivery.fish
"""
# zsh has no `compdef` until `compinit` ran, and shtab's script registers itself only under `eval`.
_ZSH: Final = "(( $+functions[compdef] )) || { autoload -Uz compinit && compinit -i }\neval "
_KINDS: Final = {
    **dict.fromkeys(("namespace", "grant", "plugin_namespace"), NAMESPACES),
    **dict.fromkeys(("artifact", "model", "objects"), MODEL_ARTIFACTS),
    "node": NODES,
    "binding": MODEL_STORE_BINDINGS,
}
"""The kinds of object that arguments name, by their `dest`, in the commands with `--context`."""
_ASK: Final = 'kubectl_complete-gpustack {} 2>/dev/null | grep -v "^:"'
_FROM_CLUSTER: Final = {
    "bash": "_gpustack_names",
    "zsh": "_gpustack_names",
    "fish": "(_gpustack_names)",
    "preamble": {
        "bash": f"_gpustack_names() {{ {_ASK.format('"${COMP_WORDS[@]:1:COMP_CWORD}"')}; }}",
        "zsh": f"_gpustack_names() {{ compadd -- $({_ASK.format('"${(@Q)words[1,CURRENT]}"')}) }}",
        "fish": "function _gpustack_names; set -l word (commandline -ct); "
        f"{_ASK.format('(commandline -opc)[2..] "$word"')}; end",
    },
}
_REQUEST_SECONDS: Final = 3.0
# The last line of an answer to kubectl is a directive of its library, Cobra.
_FILES: Final = ":0"
_NO_FILES: Final = ":4"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags."""
    parser.add_argument(
        "shell", metavar="SHELL", choices=("bash", "zsh", "fish"), help="bash, zsh or fish"
    )


def run(args: argparse.Namespace) -> int:
    """Print the completion script for all commands and their flags."""
    whole = Parser(prog=PROGRAM)
    whole.add_argument("--version", action="store_true", help="print the version")
    commands = whole.add_subparsers()
    for name, (_, summary) in COMMANDS.items():
        parents = []
        with suppress(ConfigurationError):  # it cannot run here: complete only its name
            parents.append(load(name)[1])
        parser = commands.add_parser(
            name, help=summary, description=summary, parents=parents, add_help=False
        )
        for action in _actions(parser):
            if _takes_path(action):
                vars(action)["complete"] = shtab.FILE  # shtab's convention
            elif _takes_name(parser, action):
                vars(action)["complete"] = _FROM_CLUSTER
    script = shtab.complete(whole, args.shell)
    if args.shell == "zsh":
        script = _ZSH + shlex.quote(script)
    say(script)
    return 0


def kubectl_complete() -> int:
    """Print the completions of the last argument, as kubectl expects of a plugin."""
    *before, word = sys.argv[1:] or [""]
    lines = [_NO_FILES]
    with suppress(DeliveryError):  # an error would garble the prompt
        lines = _complete(before, word)
    say("\n".join(lines))
    return 0


def _complete(before: Sequence[str], word: str) -> list[str]:
    if not before or before[0] not in COMMANDS:
        described = (f"{name}\t{summary}" for name, (_, summary) in COMMANDS.items())
        return _offer(() if before else described, word)
    _, parser = load(before[0])
    flags = {flag: action for action in _actions(parser) for flag in action.option_strings}
    positionals = [action for action in _actions(parser) if not action.option_strings]
    given = argparse.Namespace(namespace=None, context="", kubeconfig="")
    words = [part for one in before[1:] for part in _split(one) if part != "="]  # bash splits there
    if word.startswith("--") and "=" in word:
        flag, _, word = word.partition("=")
        words.append(flag)
    action = None
    for one in words:
        if one in flags:
            action = flags[one] if flags[one].nargs != 0 else None
        elif action:
            setattr(given, action.dest, one)
            action = None
        elif positionals and positionals[0].nargs in {None, "?"}:
            del positionals[0]
    if action is None and not word.startswith("-"):
        action = next(iter(positionals), None)
    if action is None:
        shown = {flag: one.help for flag, one in flags.items() if one.help != argparse.SUPPRESS}
        return _offer(shown, word)
    if _takes_path(action):
        return [_FILES]
    if _takes_name(parser, action):
        return _offer(_names(action.dest, word, given), word)
    return _offer(map(str, action.choices or ()), word)


def _split(word: str) -> list[str]:
    """Separate a flag from a value that is attached to it, as in `-n=a` and `-na`."""
    if word.startswith("--"):
        return word.split("=", 1)
    if word.startswith("-") and word[2:]:
        return [word[:2], word[2:].removeprefix("=")]
    return [word]


def _offer(candidates: Iterable[str], word: str) -> list[str]:
    return [*(one for one in candidates if one.startswith(word)), _NO_FILES]


def _names(dest: str, word: str, given: argparse.Namespace) -> list[str]:
    """Return the names that an argument takes, with the `KIND/` or `NAMESPACE/` that is typed."""
    if dest == "context":
        return context_names(kubeconfig_of(given) or "")
    prefix, slash, _ = word.rpartition("/")
    if dest == "objects" and not slash:
        kinds = (one for one in WORDS.values() if one.startswith(word))
        return [name for one in kinds for name in _names(dest, f"{one}/", given)]
    kind = kind_named(prefix)
    kube, namespace = open_cluster(given)
    if dest == "model" and prefix and not kind:
        namespace = prefix
    kind = kind or _KINDS[dest]
    with closing(kube):
        found = list_all(kube.within(_REQUEST_SECONDS), kind, namespace if kind.namespaced else "")
        return [f"{prefix}{slash}{one['metadata']['name']}" for one in found]


def _actions(parser: argparse.ArgumentParser) -> list[argparse.Action]:
    return list(getattr(parser, "_actions", ()))  # argparse has no public list of them


def _takes_name(parser: argparse.ArgumentParser, action: argparse.Action) -> bool:
    has_cluster = any(one.dest == "context" for one in _actions(parser))
    return has_cluster and action.dest in {"context", *_KINDS}


def _takes_path(action: argparse.Action) -> bool:
    """Guess from its placeholder whether an argument is a path, so no command has to say it."""
    placeholder = str(action.metavar or action.dest).upper()
    words = ("FILE", "DIR", "FOLDER", "PATH", "SOURCE", "TARGET")
    return action.nargs != 0 and not action.choices and any(one in placeholder for one in words)
