"""Builds the commands that an administrator pastes into a shell.

Their arguments come from the cluster, and some from tenants. A `ProblemError` takes only the type
`Command`, so the type checker finds a command that was not built here.
"""

import shlex
from collections.abc import Iterable
from typing import Final, LiteralString, NewType

Command = NewType("Command", str)
IF_VALUES: Final = "test -s values.yaml && "
"""A command prefix that requires a values file with content.

Helm accepts an empty one, and would install without the administrator's security settings.
"""


def command(template: LiteralString, *values: str | Iterable[str]) -> Command:
    """Build a shell command: replace each `{}` with a quoted argument, or several for a list."""
    return Command(template.format(*map(_quote, values)))


def _quote(value: str | Iterable[str]) -> str:
    if isinstance(value, str):
        return shlex.quote(value)
    return shlex.join(value)
