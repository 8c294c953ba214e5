"""What is wrong with a Pod, and what to do about it."""

from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

CANNOT_START: Final = "cannot start"


class Step(Enum):
    """Which kind of command doctor suggests with a Pod's diagnosis."""

    NONE = auto()
    DESCRIBE = auto()
    ASK_NODE = auto()
    DELETE = auto()
    RESTART = auto()


@dataclass(frozen=True, slots=True)
class Diagnosis:
    """What is wrong with a group of Pods, printed as "N Pods `verb`: `why`".

    `ours` is set if the installation is at fault. A diagnosis with no `remedy` is shown as `ok`.
    """

    verb: str
    why: str
    remedy: str = ""
    ours: bool = False
    step: Step = Step.NONE
