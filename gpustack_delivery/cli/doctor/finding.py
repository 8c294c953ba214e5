"""The result of a check, and the conversion of exceptions to results.

A check is a function that returns a message if all is well, and raises `ProblemError` or
`NoticeError` if not. `check` runs one and turns any outcome into a `Finding`, so a failing check
does not stop the others. A check with several results yields them instead, and is run by
`check_each`.
"""

import logging
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from gpustack_delivery.cli.shell import Command
from gpustack_delivery.decisions.messages import abbreviate
from gpustack_delivery.errors import ConfigurationError, DeliveryError, ForbiddenError, KubeError
from gpustack_delivery.redaction import describe_defect, redact

# The API server also answers 403 for other reasons, such as a quota or an admission policy. Only
# this wording shows that an RBAC permission is missing.
_LACKS_PERMISSION: Final = re.compile(r'User ".*" cannot ')
_NAMED: Final = 20
ALTERNATIVE: Final = re.compile(r"`(kubectl [^`]*)`")
"""A command within a remedy: the reader may choose it instead of the finding's `commands`."""
_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check; `remedy` says what to do, and `commands` do it.

    A finding with `warning` also has `ok` set, because the installation itself is not at fault.
    """

    check: str
    ok: bool
    message: str
    remedy: str = ""
    warning: bool = False
    commands: tuple[str, ...] = ()


class ProblemError(Exception):
    """Raised by a check that fails, with a remedy and the shell commands for it, in order."""

    def __init__(self, message: str, remedy: str, *commands: Command) -> None:
        super().__init__(message)
        self.remedy = remedy
        self.commands = commands


class NoticeError(ProblemError):
    """A problem that is shown as a warning, because a tenant caused it or it blocks no Pod."""


def as_alternative(commands: Iterable[str]) -> str:
    """Mark up kubectl commands for a remedy, so that `split_alternatives` finds them again."""
    return " and then ".join(f"`{command}`" for command in commands)


def split_alternatives(remedy: str) -> tuple[str, list[tuple[str, str]]]:
    """Return a remedy's text before its first command, and each command with the text after it."""
    beginning, *rest = ALTERNATIVE.split(remedy)
    return beginning, list(zip(rest[::2], rest[1::2], strict=True))


def rewrite_commands(finding: Finding, rewrite: Callable[[str], str]) -> Finding:
    """Apply a function to every command of a finding, including those within its remedy."""
    remedy, alternatives = split_alternatives(finding.remedy)
    for command, text in alternatives:
        remedy += as_alternative([rewrite(command)]) + text
    return replace(finding, remedy=remedy, commands=tuple(map(rewrite, finding.commands)))


def named(names: Sequence[str]) -> str:
    """Join object names for a finding's message, and abbreviate a long list."""
    return abbreviate(names, limit=_NAMED)


def lacks_permission(error: KubeError) -> bool:
    """Return whether a request was refused because the caller lacks an RBAC permission."""
    return isinstance(error, ForbiddenError) and bool(_LACKS_PERMISSION.search(error.detail))


def check(name: str, run: Callable[[], str]) -> Finding:
    """Run a check and turn its message, or any exception, into a finding."""
    return next(check_each(name, lambda: [run()]))


def check_each(name: str, run: Callable[[], Iterable[ProblemError | str]]) -> Iterator[Finding]:
    """Run a check that yields several results; if it raises, that is one more finding."""
    try:
        for result in run():
            yield _finding(name, result)
    except Exception as error:  # noqa: BLE001 - the other checks are still worth making
        yield _finding(name, _as_problem(name, error))


def _as_problem(name: str, error: Exception) -> ProblemError:
    """Give an exception that has ended a check its remedy."""
    message = error.with_detail if isinstance(error, KubeError) else str(error)
    match error:
        case ProblemError():
            return error
        case KubeError() if lacks_permission(error):
            message = error.detail
            remedy = "run doctor as a cluster administrator"
        case KubeError(code=401):
            remedy = "log in again, or correct the kubeconfig"
        case KubeError() if 400 <= error.code < 500:
            remedy = "correct the error that the API server reports"
        case KubeError():
            remedy = "check that the API server is running and reachable from here"
        case ConfigurationError():
            remedy = "correct the Settings, or this process's environment"
        case DeliveryError():
            remedy = "run this as root on the node, or in the plugin's container"
        case _:
            _log.error("the check %s failed: %s", name, describe_defect(error))
            message = f"internal error in this check: {type(error).__name__}"
            remedy = "report it with the stack trace on standard error"
    return ProblemError(message, remedy)


def _finding(name: str, result: ProblemError | str) -> Finding:
    message = redact(str(result).strip())
    if isinstance(result, str):
        return Finding(name, ok=True, message=message)
    warning = isinstance(result, NoticeError)
    return Finding(name, warning, message, result.remedy, warning, result.commands)
