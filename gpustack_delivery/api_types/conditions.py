"""Status conditions, one per type.

The transition time changes with the status, not with the reason or message.

    >>> first = Condition("Ready", "False", "Starting")
    >>> settled = assign((), first, now=0.0)
    >>> assign(settled, Condition("Ready", "False", "StillStarting"), now=60.0)[0].transition_time
    0.0
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Annotated, Any, Final

from gpustack_delivery.api_types.wire import Always, Key, Time, Wire

TRUE: Final = "True"
FALSE: Final = "False"
UNKNOWN: Final = "Unknown"


@dataclass(frozen=True, slots=True)
class Condition(Wire):
    """One condition: `status` is True, False or Unknown as text; times count from the epoch."""

    type: str = ""
    status: Always[str] = UNKNOWN
    reason: str = ""
    message: Always[str] = ""
    transition_time: Annotated[Time | None, Key("lastTransitionTime")] = None
    observed_generation: int = 0

    @property
    def words(self) -> str:
        """Return the reason and the message as one text."""
        return ": ".join(filter(None, (self.reason, self.message)))


Conditions = tuple[Condition, ...]


def read_conditions(status: Mapping[str, Any]) -> Conditions:
    """Read the conditions of an object's status."""
    return tuple(Condition.from_wire(wire) for wire in status.get("conditions") or ())


def find(conditions: Iterable[Condition], kind: str) -> Condition | None:
    """Return the condition of a type, or None."""
    for condition in conditions:
        if condition.type == kind:
            return condition
    return None


def holds(conditions: Iterable[Condition], kind: str) -> bool:
    """Return whether the condition of a type is True."""
    found = find(conditions, kind)
    return found is not None and found.status == TRUE


def assign(
    conditions: Sequence[Condition], wanted: Condition, *, now: float, restamp: bool = False
) -> Conditions:
    """Replace the condition of `wanted`'s type, or append it.

    Its transition time becomes `now`, in whole seconds, if the status changed or `restamp` is set.
    """
    stored = find(conditions, wanted.type)
    if stored is None or stored.status != wanted.status or restamp:
        stamped = replace(wanted, transition_time=float(int(now)))
    else:
        stamped = replace(wanted, transition_time=stored.transition_time)
    if stored is None:
        return (*conditions, stamped)
    return tuple(stamped if one.type == wanted.type else one for one in conditions)
