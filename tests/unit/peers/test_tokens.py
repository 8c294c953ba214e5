"""Token reviews: which tokens are accepted, and how long the result is cached."""

import base64
import json
from typing import Any

import pytest

from gpustack_delivery.api_types.resources import Json, Resource
from gpustack_delivery.errors import UnreachableError
from gpustack_delivery.peers import tokens
from gpustack_delivery.peers.tokens import AUDIENCE, CACHE_TTL_SECONDS, TokenAuthenticator
from gpustack_delivery.redaction import Token
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.fakes import ManualClock

USER = "system:serviceaccount:gpustack-system:plugin"


class Reviewer(EmulatedKube):
    """A fake API server with configurable TokenReview responses."""

    def __init__(self) -> None:
        super().__init__()
        self.status: Json = {
            "authenticated": True,
            "audiences": [AUDIENCE],
            "user": {"username": USER},
        }
        self.asked: list[Json] = []
        self.away = False

    def create(self, resource: Resource, body: Json, namespace: str = "") -> Json:
        """Respond to a review."""
        assert resource.plural == "tokenreviews"
        self.asked.append(body["spec"])
        if self.away:
            raise UnreachableError("no answer")
        return {**body, "status": self.status}


def jwt(claims: Any) -> Token:
    """Return a token with some claims; nobody here checks its signature."""
    payload = base64.urlsafe_b64encode(json.dumps(claims).encode()).decode().rstrip("=")
    return Token(f"header.{payload}.signature")


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
def kube() -> Reviewer:
    """Return a fake API server that accepts tokens."""
    return Reviewer()


@pytest.fixture
def authenticator(kube: Reviewer, clock: ManualClock) -> TokenAuthenticator:
    """Return an authenticator for one service account."""
    return TokenAuthenticator(kube, clock, USER)


def test_a_success_is_cached_for_two_minutes(
    authenticator: TokenAuthenticator, kube: Reviewer, clock: ManualClock
) -> None:
    token = jwt({"exp": clock.now() + 3600})
    for _ in range(5):
        assert authenticator.admits(token)
    assert kube.asked == [{"token": token.reveal(), "audiences": [AUDIENCE]}]
    clock.advance(CACHE_TTL_SECONDS)
    assert authenticator.admits(token)
    assert len(kube.asked) == 2


def test_a_cached_success_expires_with_the_token(
    authenticator: TokenAuthenticator, kube: Reviewer, clock: ManualClock
) -> None:
    token = jwt({"exp": clock.now() + 10})
    assert authenticator.admits(token)
    clock.advance(9)
    assert authenticator.admits(token)
    clock.advance(1)
    kube.status = {"authenticated": False}
    assert not authenticator.admits(token)


def test_setting_the_clock_back_does_not_extend_the_ttl(kube: Reviewer) -> None:
    """The TTL uses the monotonic clock."""

    class Slipping(ManualClock):
        ahead = 0.0

        def now(self) -> float:
            return super().now() + self.ahead

    clock = Slipping()
    authenticator = TokenAuthenticator(kube, clock, USER)
    clock.ahead = 3600.0
    token = jwt({"exp": clock.now() + 7200})
    assert authenticator.admits(token)
    clock.ahead = 0.0
    clock.advance(CACHE_TTL_SECONDS)
    assert authenticator.admits(token)
    assert len(kube.asked) == 2


@pytest.mark.parametrize("claims", [{}, [], {"exp": "soon"}, {"exp": None}, "text"])
def test_a_token_without_a_readable_expiry_is_not_cached(
    authenticator: TokenAuthenticator, kube: Reviewer, claims: object
) -> None:
    for _ in range(3):
        assert authenticator.admits(jwt(claims))
    assert len(kube.asked) == 3


@pytest.mark.parametrize(
    "change",
    [
        {"authenticated": False},
        {"authenticated": "true"},
        {"audiences": []},
        {"audiences": ["other"]},
        {"audiences": None},
        {"user": {"username": USER + "x"}},
        {"user": None},
    ],
)
def test_a_rejection_is_never_cached(
    authenticator: TokenAuthenticator, kube: Reviewer, clock: ManualClock, change: Json
) -> None:
    """A token is accepted as soon as every field of its review is correct."""
    good = dict(kube.status)
    token = jwt({"exp": clock.now() + 3600})
    kube.status = good | change
    assert not authenticator.admits(token)
    assert not authenticator.admits(token)
    kube.status = good
    assert authenticator.admits(token)
    assert len(kube.asked) == 3


def test_an_api_error_is_raised(
    authenticator: TokenAuthenticator, kube: Reviewer, clock: ManualClock
) -> None:
    """The KubeError propagates, and cached tokens are still accepted."""
    known = jwt({"exp": clock.now() + 3600})
    new = jwt({"exp": clock.now() + 3601})
    assert authenticator.admits(known)
    kube.away = True
    assert authenticator.admits(known)
    with pytest.raises(UnreachableError):
        authenticator.admits(new)


def test_a_malformed_token_is_not_reviewed(
    authenticator: TokenAuthenticator, kube: Reviewer
) -> None:
    """Empty and oversized tokens are rejected without a request."""
    assert not authenticator.admits(Token(""))
    assert not authenticator.admits(Token("x" * (17 << 10)))
    assert kube.asked == []


def test_a_full_cache_evicts_only_expired_tokens(
    authenticator: TokenAuthenticator,
    kube: Reviewer,
    clock: ManualClock,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A token that does not fit in the cache is still accepted, but is reviewed every time."""
    monkeypatch.setattr(tokens, "_MAX_CACHED_TOKENS", 2)
    short, long, new = (jwt({"exp": clock.now() + seconds}) for seconds in (10, 3600, 3601))
    assert all(map(authenticator.admits, (short, long, new, new, short, long)))
    assert len(kube.asked) == 4
    clock.advance(10)
    assert all(map(authenticator.admits, (new, new, long)))
    assert len(kube.asked) == 5
