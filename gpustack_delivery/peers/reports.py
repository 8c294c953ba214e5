"""Requests the progress of other nodes, without waiting long for one that has gone silent.

A node that has died responds to nothing, and the request for its progress takes five seconds to
time out. A node that merely lacks CPU can be late by seconds too, so nobody can be blamed sooner.
But the whole chain stands still while its downstream peer waits.

A node that has reported before therefore gets only about one second more than it was asked to wait.
After that it is *silent*: the rules see its previous report, marked as such, and can read from
another node. Meanwhile a second request runs in the background, and ends the silence or fails.

A node that has never reported gets the whole timeout, unless the caller can do without it. It is
then silent after a second too, and the rules do not see it.
"""

import threading
from collections.abc import Callable, Container, Sequence
from contextlib import suppress
from queue import SimpleQueue

from gpustack_delivery.download.cancellation import Cancellation
from gpustack_delivery.errors import AttemptError, HostError
from gpustack_delivery.host.threads import start
from gpustack_delivery.peers.client import PeerClient, ask_all, timed_out
from gpustack_delivery.peers.messages import PeerProgress, ProgressRequest

Outcome = PeerProgress | AttemptError


class Reports:
    """Asks peers for their download progress. Only the attempt's thread may call it.

    Args:
        url_of: returns a node's base URL, or raises `AttemptError`. Any thread may call it.

    Attributes:
        silent: the previous report, if any, of each node whose response is overdue.
    """

    def __init__(
        self,
        client: PeerClient,
        digest: str,
        url_of: Callable[[str], str],
        cancellation: Cancellation,
    ) -> None:
        self.silent: dict[str, PeerProgress | None] = {}
        self._client = client
        self._digest = digest
        self._url_of = url_of
        self._cancellation = cancellation
        self._previous: dict[str, PeerProgress] = {}
        self._late_outcomes = SimpleQueue[tuple[str, Outcome]]()

    def ask(
        self, nodes: Sequence[str], wanted: ProgressRequest, dispensable: Container[str] = ()
    ) -> dict[str, Outcome]:
        """Ask nodes for their progress in parallel, and return each report or failure.

        A node whose response is overdue is left out, and is added to `silent`.

        Raises:
            AttemptError: `Canceled`.
        """
        hurried = {node for node in nodes if node in self._previous or node in dispensable}

        def ask(node: str) -> PeerProgress:
            seconds = self._client.progress_seconds
            if node in hurried:
                seconds = self._seconds_until_overdue(wanted)
            return self._client.progress(self._url_of(node), self._digest, wanted, seconds)

        outcomes: dict[str, Outcome] = {}
        asked = [node for node in nodes if node not in self.silent]
        for node, outcome in ask_all(ask, asked, self._cancellation).items():
            if node in hurried and isinstance(outcome, AttemptError) and timed_out(outcome):
                self._ask_again(node, wanted)
            else:
                outcomes[node] = self._remember(node, outcome)
        return outcomes

    def ended_silences(self) -> dict[str, Outcome]:
        """Return the report or failure of each overdue node whose request has ended meanwhile."""
        outcomes = {}
        while not self._late_outcomes.empty():
            node, outcome = self._late_outcomes.get()
            del self.silent[node]
            outcomes[node] = self._remember(node, outcome)
        return outcomes

    def _seconds_until_overdue(self, wanted: ProgressRequest) -> float:
        """Return how long a response may take.

        A poll is cut short when the node is due to choose its sources again. It may still take two
        seconds, or chance would decide whether a peer that pauses loses its place in the chain.
        A root cannot wait that long for one helper, because its polls renew the others' leases.
        """
        overdue_seconds = self._client.overdue_seconds
        if wanted.wait_seconds and wanted.lease is None:
            return max(wanted.wait_seconds, overdue_seconds) + overdue_seconds
        return wanted.wait_seconds + overdue_seconds

    def _remember(self, node: str, outcome: Outcome) -> Outcome:
        if isinstance(outcome, PeerProgress):
            self._previous[node] = outcome
        else:
            self._previous.pop(node, None)
        return outcome

    def _ask_again(self, node: str, wanted: ProgressRequest) -> None:
        """Mark a node as overdue, and repeat the request for its progress in the background."""
        client = self._client
        spent_seconds = self._seconds_until_overdue(wanted)
        seconds = max(client.progress_seconds - spent_seconds, client.overdue_seconds)

        def ask(node: str) -> PeerProgress:
            again = ProgressRequest(lease=wanted.lease)
            return client.progress(self._url_of(node), self._digest, again, seconds)

        def run() -> None:
            with suppress(AttemptError):  # the attempt has ended, and needs no outcome
                self._late_outcomes.put((node, ask_all(ask, [node], self._cancellation)[node]))

        self.silent[node] = self._previous.get(node)
        name = f"{threading.current_thread().name}/silent"
        try:
            start(threading.Thread(target=run, name=name, daemon=True))
        except HostError:
            run()
