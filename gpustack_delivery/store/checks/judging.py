"""Classifies the outcome of checking a published tree as intact, damaged or unknown.

A tree is damaged only if the filesystem returned a result and that result was wrong, such as a
missing file or a different hash. An I/O error gives the outcome "unknown", because a network volume
that stalls briefly returns errors for intact files. Every check goes through `judge`, so that all
checks make this distinction in the same way.
"""

import errno
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path
from typing import Final, NoReturn

from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.errors import HostError
from gpustack_delivery.store.files import is_absent
from gpustack_delivery.store.layout import errno_of


class State(Enum):
    """Whether a check found a tree intact or damaged, or could not be completed."""

    INTACT = auto()
    DAMAGED = auto()
    UNKNOWN = auto()

    def __bool__(self) -> NoReturn:
        # `if report.state` would hold for a damaged tree too.
        raise TypeError("a State has no truth value: compare it with `State.INTACT`")


@dataclass(frozen=True, slots=True)
class Judgement:
    """The result of a check. It has no truth value, so a caller must read `intact` or `state`.

    Args:
        reason: describes the damage or the error. An error's text names no file, so it may be shown
            in a Pod's events.
        error_number: the errno of an unknown result.
        file: the file that was hashed, if the check was of one file's content.
    """

    state: State
    reason: str = ""
    error_number: int = 0
    file: tuple[Path, ManifestEntry] | None = None

    @classmethod
    def of_damage(cls, reason: str) -> Judgement:
        """Return the result of a check that has found damage."""
        return cls(State.DAMAGED, reason)

    @property
    def intact(self) -> bool:
        """Return whether the check was completed and found no damage."""
        return self.state is State.INTACT

    def __bool__(self) -> NoReturn:
        # `if compare(...)` could mean "matches" as well as "differs".
        raise TypeError("a Judgement has no truth value: read `intact` or `state`")


INTACT: Final = Judgement(State.INTACT)
CANCELLED: Final = Judgement(State.UNKNOWN, "the check was cancelled", errno.ECANCELED)


def judge(check: Callable[[], Judgement]) -> Judgement:
    """Run a check. A missing file counts as damage, and any other I/O error as unknown."""
    try:
        return check()
    except HostError as error:
        return Judgement(State.UNKNOWN, str(error), errno_of(error))
    except OSError as error:
        if is_absent(error):
            return Judgement.of_damage("a file or directory is missing")
        return Judgement(State.UNKNOWN, str(error.strerror), errno_of(error))
