"""peer-sync#who-may-ask: plugins' own tokens for this audience, and nobody else's."""

from contextlib import closing

import pytest

from emulator.faults import Delay
from spec_tests import contract
from spec_tests.judging import WITH_ADDITION
from spec_tests.peers import PeerClient, file_path, tree_path
from spec_tests.scenario import World, Worlds
from spec_tests.targets import Inapplicable
from spec_tests.targets.loopback import free_port
from spec_tests.worlds import TINY

pytestmark = pytest.mark.feature("peer-sync")
LISTING = tree_path(TINY.digest)


@pytest.fixture
def world(worlds: Worlds) -> World:
    """Give a world whose one node has published a tree and serves it."""
    world = worlds(peer_port=free_port())
    world.node.mount(world.artifact())
    return world


@pytest.mark.rule("PS-SRV-02")
@WITH_ADDITION
def test_a_plugins_token_for_this_audience_is_needed(world: World, *, addition: bool) -> None:
    """After a plugin's request has been served, others come without a token, with a made-up one,
    for another audience or from another account. Each gets 401, also the second time, and the
    plugin is still served.
    """
    client = PeerClient(world, "node-a")
    account = {"apiVersion": "v1", "kind": "ServiceAccount"}
    namesake = world.backend.plugin_user.rpartition(":")[2]
    strangers = [world.own(name) for name in (f"{namesake}-2", f"not-{namesake}")]
    for name in strangers:
        metadata = {"name": name, "namespace": contract.OPERATOR_NAMESPACE}
        world.api.create({**account, "metadata": metadata})
    tenant = world.namespace("team-a")
    world.api.create({**account, "metadata": {"name": namesake, "namespace": tenant}})
    assert client.status(LISTING) == 200, "the HTTP status of a listing for a plugin"
    refused = {
        "a tenant's account of the same name": client.token(namesake, namespace=tenant),
        "the plugin's with a wrong signature": client.own_token[:-12] + "A" * 12,
        "none": "",
        "made up": "not.a.token",
        "for the API server": client.token(audience="https://kubernetes.default.svc"),
        "for something else": client.token(audience="vault"),
        "for a similar audience": client.token(audience=f"{contract.PEER_AUDIENCE}-2"),
        **{f"of {name} in the operator's namespace": client.token(name) for name in strangers},
    }
    paths = [LISTING, file_path(TINY.digest, "config.json")]
    if addition:
        paths.append("/")
    for name, token in refused.items():
        for path in paths:
            assert client.status(path, token) == 401, f"the HTTP status of {path} (token: {name})"
    assert client.status(LISTING) == 200, "the HTTP status of a listing for a plugin"
    assert client.status(file_path(TINY.digest, "config.json")) == 200, (
        "the HTTP status of a file for a plugin"
    )


@pytest.mark.rule("PS-SRV-02")
def test_only_the_bearer_scheme_is_accepted(world: World) -> None:
    """A valid token is sent in malformed Authorization headers. Each request gets 401. A request
    without a token is not served on a connection that has had one either, nor with HEAD.
    """
    client = PeerClient(world, "node-a")
    path = file_path(TINY.digest, "config.json")
    with closing(client.connection()) as connection:

        def status(method: str, headers: dict[str, str]) -> int:
            connection.request(method, path, headers=headers)
            with connection.getresponse() as answer:
                answer.read()
                return answer.status

        assert status("GET", client.headers()) == 200, "the HTTP status of a file for a plugin"
        assert status("GET", {"Range": "bytes=0-0"}) == 401, (
            "the HTTP status of a range without a token, after a plugin's on the same connection"
        )
    with closing(client.connection()) as connection:
        assert status("HEAD", {}) >= 400, "the HTTP status of HEAD without a token"
    for form in ("", "Bearer", "Bearer ", "Basic {}", "{}", "Bearer {} x"):
        shown = {"Authorization": form.format(client.own_token)}
        assert client.get(LISTING, token="", headers=shown)[0] == 401, (
            f"the HTTP status for the header {form.format('TOKEN')!r}"
        )


@pytest.mark.rule("PS-SRV-02")
def test_a_token_review_is_cached_briefly(world: World) -> None:
    """A token's Pod is deleted, and the token stays in constant use. It is served from the cache at
    first, and refused after two minutes.
    """
    client = PeerClient(world, "node-a")
    # Bound to a Pod of its own, so that the plugin's own identity stays good when that Pod goes.
    world.api.create(
        {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": world.own("bound"), "namespace": contract.OPERATOR_NAMESPACE},
            "spec": {
                "nodeName": world.node.name,
                "serviceAccountName": world.backend.plugin_user.rpartition(":")[2],
                "containers": [{"name": "main", "image": "plugin"}],
            },
        }
    )
    token = client.token(pod=world.own("bound"))
    assert client.status(LISTING, token) == 200, "the HTTP status for a valid token"
    world.remove_pod(contract.OPERATOR_NAMESPACE, world.own("bound"))
    assert client.status(LISTING, token) == 200, "the HTTP status just after the token's Pod went"
    for _ in range(5):
        client.status(LISTING, token)
        world.advance(25)
    assert client.status(LISTING, token) == 401, "the HTTP status 125 s after the token's Pod went"


@pytest.mark.rule("PS-SRV-02")
def test_a_token_review_is_not_cached_past_expiry(world: World) -> None:
    """A token is first used five seconds before it expires. It is refused as soon as the API server
    refuses it, although the cache's lifetime has not ended.
    """
    client = PeerClient(world, "node-a")
    token = client.token(seconds=600)
    world.advance(595)
    assert client.status(LISTING, token) == 200, "the HTTP status 5 s before the token expires"
    # An API server accepts a token for a minute past its expiry, and remembers that for 10 s.
    world.advance(5 + 60 + 10 + 1)
    assert client.status(LISTING, token) == 401, "the HTTP status 71 s after the token expired"


@pytest.mark.rule("PS-SRV-02")
@pytest.mark.emulator_only
def test_a_refused_token_is_reviewed_again(world: World) -> None:
    """A token that the API server refuses is sent twice. The second request causes a TokenReview of
    its own, because a refusal is never cached.
    """
    client = PeerClient(world, "node-a")
    token = client.own_token[:-12] + "A" * 12
    reviews = world.backend.cluster.faults.add(Delay(0), verb="create", resource="tokenreviews")
    assert client.status(LISTING, token) == 401, "the HTTP status for a wrong signature"
    before = reviews.hits
    if not before:
        raise Inapplicable("the plugin refuses a wrong signature without a TokenReview")
    assert client.status(LISTING, token) == 401, "the HTTP status for the same token again"
    assert reviews.hits > before, "TokenReviews after a refused token came a second time"


@pytest.mark.rule("PS-SRV-02")
def test_a_failed_token_review_serves_nothing(world: World) -> None:
    """The plugin loses the right to review tokens, and gets it back. It serves nothing in between,
    and serves the same token at once afterwards.
    """
    client = PeerClient(world, "node-a")
    with world.rights_withdrawn():
        world.advance(2)  # An API server learns of a deleted binding by a watch.
        assert client.status(LISTING) >= 400, "the HTTP status while tokens cannot be reviewed"
    what = "the HTTP status once tokens can be reviewed again"
    world.expect(what, lambda: client.status(LISTING), 200, within_seconds=5)
