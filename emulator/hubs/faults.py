"""Rules that inject faults into hub responses.

    hub.faults.add(Status(503), at="resolve", path="*.safetensors", times=2)
    hub.faults.add(Flip(offset=70_000_000), path="model-00001*")
    hub.faults.add(Status(500), at="tree", skip=2, times=1)          # the third page fails

A rule selects requests by endpoint (`at`), path and method, and the first matching rule
wins. A fault with an offset applies only to responses with that byte of the file, so it does
not matter how a client cuts a file into ranges. The faults are in `wrong_answers`
and `broken_bodies`.
"""

import fnmatch
from dataclasses import dataclass
from typing import Protocol

from emulator.http_server import Request, Response
from emulator.hubs.gate import CountedRule, FaultRules, Gate
from emulator.hubs.replies import HubReply, Subject


class Fault(Protocol):
    """An injected fault that changes one response of a hub."""

    def applies_to(self, request: Request, reply: HubReply) -> bool:
        """Return whether the fault can apply to this response."""

    def apply(self, request: Request, reply: HubReply, gate: Gate) -> Response:
        """Return the faulty response."""


@dataclass(eq=False)
class FaultRule(CountedRule):
    """A fault and the requests that it applies to."""

    fault: Fault
    at: str
    path: str
    method: str

    def matches(self, request: Request, subject: Subject, reply: HubReply) -> bool:
        return (
            (self.at == "any" or self.at in subject.endpoints)
            and fnmatch.fnmatchcase(subject.path, self.path)
            and fnmatch.fnmatchcase(request.method, self.method)
            and self.fault.applies_to(request, reply)
        )


class Faults(FaultRules[FaultRule]):
    """The fault injection rules of one hub. Thread-safe."""

    def add(
        self,
        fault: Fault,
        *,
        at: str = "bytes",
        path: str = "*",
        method: str = "*",
        times: int | None = None,
        skip: int = 0,
    ) -> FaultRule:
        """Inject a fault into matching responses, and return the rule that counts its hits.

        Args:
            at: an endpoint that `replies.Subject` lists, or `any`.
            path: a pattern for the file's path within its repository.
            times: how many requests it applies to; None for all.
            skip: how many matching requests it lets pass first.
        """
        return self.append(FaultRule(fault, at, path, method, times=times, skip=skip))

    def respond(self, request: Request, subject: Subject, reply: HubReply) -> Response:
        """Turn a reply into the HTTP response, with the fault of the first matching rule."""
        rule, gate = self.pick(lambda rule: rule.matches(request, subject, reply))
        if rule is None:
            return reply.response()
        return rule.fault.apply(request, reply, gate)
