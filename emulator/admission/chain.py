"""Runs several admission plugins in order."""

from collections.abc import Callable
from dataclasses import replace

from emulator.contracts import Admission, Attributes, Json


class AdmissionChain:
    """Runs admission plugins in order. Each sees earlier mutations; the first rejection wins."""

    def __init__(self, *steps: Admission) -> None:
        self._steps = steps

    def mutate(self, attributes: Attributes, warn: Callable[[str], None]) -> Json | None:
        """Return the mutated object, None if it is unchanged."""
        result: Json | None = None
        for step in self._steps:
            changed = step.mutate(attributes, warn)
            if changed is not None:
                result = changed
                attributes = replace(attributes, object=changed)
        return result

    def validate(self, attributes: Attributes, warn: Callable[[str], None]) -> None:
        for step in self._steps:
            step.validate(attributes, warn)
