"""Parses the messages of kubelet's FailedMount Events.

These Events have no structured cause, so their text has to be searched. Only this module reads
kubelet's wording. Our own refusals are recognized by the modules that write them.
"""

from dataclasses import dataclass
from typing import Self

from gpustack_delivery.decisions.authorization import is_about_artifact
from gpustack_delivery.decisions.entitlement import is_access_refusal


@dataclass(frozen=True, slots=True)
class MountEvent:
    """A parsed FailedMount message; `why` is its cause without kubelet's and gRPC's prefixes."""

    volume: str
    why: str
    is_progress: bool
    lacks_secret: bool
    lacks_access: bool
    refuses_artifact: bool

    @classmethod
    def of(cls, message: str) -> Self:
        """Parse a FailedMount Event's message; `volume` is "" if the message names no volume."""
        why = message.rpartition("desc = ")[2].rpartition('" : ')[2]
        about_artifact = is_about_artifact(why)
        return cls(
            volume=message.partition('volume "')[2].partition('"')[0],
            why=why,
            is_progress="code = Aborted" in message,
            lacks_secret="rpc error" not in message and "secret" in message.lower(),
            lacks_access=is_access_refusal(message),
            refuses_artifact="code = PermissionDenied" in message and about_artifact,
        )
