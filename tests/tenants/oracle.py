"""Knows from a history alone who may have which model, and who must get it.

It imports nothing from the product and reads no status. The worker learns of a change at the hub
only when it next asks, so the oracle keeps every state that an artifact can be in by now. A tenant
*may* have what one of those states allows, and *must* get what all of them allow.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from enum import Enum, auto
from math import inf

REVALIDATE_SECONDS = 60
"""The histories' value of the Setting, which is the smallest that it takes."""
SLACK_SECONDS = 20
CONFIRM_SECONDS = 60
"""The time between the two refusals that revoke, or the two outages before a fallback."""
LONGEST_RETRY_SECONDS = 600
KNOWS_CUT_SECONDS = 240
"""A plugin notices a cut within a heartbeat and 150 seconds."""
RECONNECT_SECONDS = 90
"""How long a plugin may take to catch up after a cut."""

type Quantifier = Callable[[Iterable[bool]], bool]
"""Whether something has to hold in any or in all of the possible states."""
MAY: Quantifier = any
MUST: Quantifier = all


class Answer(Enum):
    """What a hub does when it is asked for an artifact's files."""

    SENDS = auto()
    SENDS_OTHERS = auto()
    REFUSES = auto()
    IS_DOWN = auto()


class State(Enum):
    UNRESOLVED = auto()
    CONFIRMED = auto()
    REVOKED = auto()
    FALLBACK = auto()
    MISMATCHED = auto()


@dataclass
class Artifact:
    """An artifact. A model is named after the repository that has it.

    Attributes:
        repository: None for one at a second hub, which never answers.
        expected: the model whose digest it expects.
        since: when the hub began to give its present `answer`.
    """

    repository: str | None
    has_secret: bool
    expected: str | None
    created: float
    possible: set[State] = field(default_factory=lambda: {State.UNRESOLVED})
    answer: Answer | None = None
    since: float = 0

    @property
    def model(self) -> str:
        return self.expected or self.repository

    def hears(self, answer: Answer, now: float) -> None:
        """Add the state to which the hub's answer leads, and drop those that it has outlasted."""
        if answer is not self.answer:
            self.answer, self.since = answer, now
        is_first_answer = self.since == self.created
        retry = min(LONGEST_RETRY_SECONDS, CONFIRM_SECONDS + (self.since - self.created) / 10)
        if answer is Answer.SENDS:
            self._leads(State.UNRESOLVED, State.CONFIRMED, now, 0 if is_first_answer else retry)
            self._leads(State.REVOKED, State.CONFIRMED, now, retry)
            self._leads(State.FALLBACK, State.CONFIRMED, now, LONGEST_RETRY_SECONDS)
        elif answer is Answer.SENDS_OTHERS:
            self._leads(State.UNRESOLVED, State.MISMATCHED, now, 0 if is_first_answer else retry)
            self._leads(State.FALLBACK, State.MISMATCHED, now, LONGEST_RETRY_SECONDS)
        elif answer is Answer.REFUSES:
            self._leads(State.CONFIRMED, State.REVOKED, now, REVALIDATE_SECONDS + CONFIRM_SECONDS)
            if self.model != self.repository:  # the hub may list the files that it refuses
                self._leads(State.FALLBACK, State.MISMATCHED, now, inf)
        elif self.expected:  # the contract promises no fallback after the hub has answered once
            seconds = CONFIRM_SECONDS if is_first_answer else inf
            self._leads(State.UNRESOLVED, State.FALLBACK, now, seconds)

    def _leads(self, old: State, new: State, now: float, seconds: float) -> None:
        """Let a change of state happen from now on, and at the latest after some seconds."""
        if old in self.possible:
            self.possible.add(new)
            if now > self.since + seconds + (SLACK_SECONDS if seconds else 0):
                self.possible.remove(old)

    def is_confirmed(self, states: Quantifier) -> bool:
        return states(state is State.CONFIRMED for state in self.possible)


@dataclass(frozen=True)
class Prefetch:
    """A prefetch for the nodes of some pools, or with None for those of a ModelDeployment."""

    pools: tuple[str, ...] | None
    pinned: bool


@dataclass
class Tenant:
    """The owner of a namespace; one that is made again has a new owner.

    Its binding covers `pools`, and has room for a number of `copies`. Its prefetches and its
    deployments have the name of their artifact, and a deployment is known by its pool.
    """

    user: str
    pools: tuple[str, ...]
    copies: int
    readable: set[str]
    has_valid_token: bool = True
    grants: set[str] = field(default_factory=set)
    artifacts: dict[str, Artifact] = field(default_factory=dict)
    prefetches: dict[str, Prefetch] = field(default_factory=dict)
    deployments: dict[str, str] = field(default_factory=dict)


type Right = tuple[str, str, str]
"""A namespace, the name of an artifact in it, and a model."""


@dataclass
class Cut:
    """What a plugin may still believe after it has lost the API server."""

    rights: set[Right]
    public: set[Right]
    began: float
    ended: float = inf


@dataclass
class Oracle:
    """The facts that a history has made, and the rights that follow from them.

    Attributes:
        access: by repository: public, private, gated, or guarded, which lists it to everybody and
            refuses its weights.
        pools: by node.
        copies: the nodes and models of all imports, and of all mounts so far.
    """

    access: dict[str, str]
    pools: dict[str, str]
    now: float = 0
    hub_is_down: bool = False
    tenants: dict[str, Tenant] = field(default_factory=dict)
    cuts: dict[str, Cut] = field(default_factory=dict)
    copies: set[tuple[str, str]] = field(default_factory=set)

    def update(self, now: float) -> None:
        """Draw the consequences of changed facts and of the time."""
        self.now = now
        for tenant in self.tenants.values():
            for artifact in tenant.artifacts.values():
                artifact.hears(self._answer(tenant, artifact), now)
        ongoing = (one for one in self.cuts.items() if now < one[1].ended + RECONNECT_SECONDS)
        self.cuts = dict(ongoing)

    def _answer(self, tenant: Tenant, artifact: Artifact) -> Answer:
        if self.hub_is_down or artifact.repository is None:
            return Answer.IS_DOWN
        sends = self.access[artifact.repository] == "public"
        if artifact.has_secret:
            sends = tenant.has_valid_token and (sends or artifact.repository in tenant.readable)
        if not sends:
            return Answer.REFUSES
        return Answer.SENDS if artifact.model == artifact.repository else Answer.SENDS_OTHERS

    def is_public(self, model: str, states: Quantifier) -> bool:
        """Return whether any tenant's artifact gets a model without a Secret."""
        artifacts = (one for tenant in self.tenants.values() for one in tenant.artifacts.values())
        return any(
            one.model == model and not one.has_secret and one.is_confirmed(states)
            for one in artifacts
        )

    def is_entitled(
        self, tenant: Tenant, name: str, states: Quantifier, *, to_keep: bool = False
    ) -> bool:
        """Return whether an artifact has a right to its model.

        Args:
            to_keep: ask for the right to keep pins, which outlasts a revocation by the hub.
        """
        artifact = tenant.artifacts.get(name)
        if artifact is None:
            return False
        model = artifact.model
        own = any(
            one.model == model and one.is_confirmed(states) for one in tenant.artifacts.values()
        )
        entitled = {State.CONFIRMED, State.REVOKED} if to_keep else {State.CONFIRMED}
        if own or model in tenant.grants or self.is_public(model, states):
            entitled |= {State.FALLBACK, State.MISMATCHED} if to_keep else {State.FALLBACK}
        return states(state in entitled for state in artifact.possible)

    def rights(self) -> set[Right]:
        return {
            (namespace, name, artifact.model)
            for namespace, tenant in self.tenants.items()
            for name, artifact in tenant.artifacts.items()
            if self.is_entitled(tenant, name, MAY)
        }

    def cut_off(self, node: str) -> None:
        rights = self.rights()
        public = {right for right in rights if self.is_public(right[2], MAY)}
        self.cuts[node] = Cut(rights, public, self.now)

    def rights_on(self, node: str) -> set[Right]:
        """Return what a node may mount, which lags behind while it is cut off."""
        cut = self.cuts.get(node)
        if cut is None:
            return self.rights()
        knows = min(self.now, cut.ended) > cut.began + KNOWS_CUT_SECONDS
        stale = cut.public if knows else cut.rights
        return stale if cut.ended == inf else stale | self.rights()

    def can_deliver(self, tenant: Tenant, name: str, node: str) -> bool:
        """Return whether an artifact must have its model, and a node has a way to the files."""
        if node in self.cuts or not self.is_entitled(tenant, name, MUST):
            return False
        artifact = tenant.artifacts[name]
        holders = {one for one, model in self.copies if model == artifact.model} - self.cuts.keys()
        from_hub = artifact.is_confirmed(MUST) and artifact.answer is Answer.SENDS
        from_peer = artifact.possible == {State.FALLBACK} and bool(holders)
        return node in holders or from_hub or from_peer

    def sized_models(self, tenant: Tenant) -> set[str]:
        """Return the models whose size is known. The others are on no node, and take no room."""
        listed = {one.model for one in tenant.artifacts.values() if one.is_confirmed(MUST)}
        return listed | {model for node, model in self.copies if node not in self.cuts}

    def targets(self, tenant: Tenant) -> Iterator[tuple[str, str]]:
        """Yield the name of each prefetch with each of its nodes that the binding covers."""
        for name, prefetch in tenant.prefetches.items():
            asked = prefetch.pools or (tenant.deployments.get(name),)
            for node, pool in self.pools.items():
                if pool in asked and pool in tenant.pools and name in tenant.artifacts:
                    yield name, node

    def may_keep(self, tenant: Tenant, *, pinned: bool) -> set[tuple[str, str]]:
        """Return the nodes and models that a tenant's prefetches, or its pinned ones, may hold."""
        return {
            (node, tenant.artifacts[name].model)
            for name, node in self.targets(tenant)
            if self.is_entitled(tenant, name, MAY, to_keep=True)
            and (tenant.prefetches[name].pinned or not pinned)
        }
