"""Prints findings within the terminal's width: no word is split, and no command is wrapped."""

import re
import shutil
import textwrap
from typing import Final

from gpustack_delivery.cli.doctor.finding import Finding, split_alternatives
from gpustack_delivery.terminal import plain, say

_INDENT: Final = " " * len("PROBLEM ")
_CODE: Final = re.compile(r"`[^`]*`")
_GLUE: Final = "\0"  # stands for a space at which no line may break; `plain` escapes a real one
_WIDEST: Final = 100
_NARROWEST: Final = 40


def print_finding(finding: Finding) -> None:
    """Print a finding's message, then its remedy, then each of its commands.

    A kubectl command within the remedy is an alternative to those. It gets a line of its own too,
    but is not indented with them.
    """
    width = min(max(shutil.get_terminal_size((_WIDEST, 0)).columns, _NARROWEST), _WIDEST)
    lines = _wrap(f"{finding.check}: {finding.message}", f"{_mark(finding)} ", _INDENT, width)
    remedy = finding.remedy
    if finding.commands:
        remedy += ":"
    beginning, alternatives = split_alternatives(remedy)
    lines += _wrap(beginning, f"{_INDENT[3:]}-> ", _INDENT, width)
    for command, text in alternatives:
        lines += [_INDENT + plain(command), *_wrap(text, _INDENT, _INDENT, width)]
    lines += [f"{_INDENT}  {plain(command)}" for command in finding.commands]
    say("\n".join(lines))


def _mark(finding: Finding) -> str:
    if finding.warning:
        return "WARNING"
    if finding.ok:
        return "ok     "
    return "PROBLEM"


def _wrap(text: str, first: str, others: str, width: int) -> list[str]:
    text = plain(" ".join(text.split()))
    glued = _CODE.sub(lambda code: code[0].replace(" ", _GLUE), text)
    lines = textwrap.wrap(
        glued,
        width,
        initial_indent=first,
        subsequent_indent=others,
        break_long_words=False,
        break_on_hyphens=False,
    )
    return [line.replace(_GLUE, " ") for line in lines]
