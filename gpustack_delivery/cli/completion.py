"""`gpustack-delivery completion SHELL`: prints a script that `shtab` makes from the parsers."""

import argparse
import shlex
from contextlib import suppress
from typing import Final

import shtab

from gpustack_delivery.cli.commands import COMMANDS, PROGRAM, load
from gpustack_delivery.errors import ConfigurationError
from gpustack_delivery.terminal import Parser, say

EXAMPLES: Final = """\
  source <(gpustack-delivery completion bash)      # in ~/.bashrc; in ~/.zshrc with zsh
  gpustack-delivery completion fish > ~/.config/fish/completions/gpustack-delivery.fish
"""
# zsh has no `compdef` until `compinit` ran, and shtab's script registers itself only under `eval`.
_ZSH: Final = "(( $+functions[compdef] )) || { autoload -Uz compinit && compinit -i }\neval "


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
        for action in getattr(parser, "_actions", ()):  # argparse has no public list of them
            if action.nargs != 0 and not action.choices and _takes_path(action):
                action.complete = shtab.FILE  # shtab's convention
    script = shtab.complete(whole, args.shell)
    if args.shell == "zsh":
        script = _ZSH + shlex.quote(script)
    say(script)
    return 0


def _takes_path(action: argparse.Action) -> bool:
    """Guess from its placeholder whether an argument is a path, so no command has to say it."""
    placeholder = str(action.metavar or action.dest).upper()
    return any(
        word in placeholder for word in ("FILE", "DIR", "FOLDER", "PATH", "SOURCE", "TARGET")
    )
