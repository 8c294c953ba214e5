"""node-store#download-and-verification: where a mount's credential goes, and where never."""

import re
from collections.abc import Sequence
from typing import Final

import pytest

from emulator.hubs.broken_bodies import Close, Flip, Stall
from emulator.hubs.faults import Fault
from emulator.hubs.wrong_answers import HubDelay, NextLink, Redirect, Status
from spec_tests.authorities import trust
from spec_tests.bare_hub import BareHub, bare_hub
from spec_tests.conditions import failed, ready, stalled
from spec_tests.contract import ExpectedFile, ExpectedTree, one_file
from spec_tests.hops import expect_tokens_only_at_the_hub, private_model
from spec_tests.hub_names import near_misses
from spec_tests.hub_routes import MODEL_SCOPE
from spec_tests.judging import ADDITION, judging, shortened
from spec_tests.node_steps import ask, ended, unmount
from spec_tests.pods import Artifact
from spec_tests.scenario import World
from spec_tests.targets import Unsupported
from spec_tests.worlds import OTHER_HOST, TINY, HubRepository, system_authority

HEADER: Final = re.compile(r"authorization\W{1,4}(bearer|basic) +\w", re.IGNORECASE)
MODEL: Final = "model.safetensors"
OTHER: Final = one_file("other.bin", b"other weights")


@pytest.mark.rule("NS-DL-22", "NS-FR-08")
def test_a_credential_never_appears_in_a_response(world: World) -> None:
    """One private model is downloading, and another fails at a hub whose error page quotes the
    token. No answer to a mount, log line, object or file holds a token, an Authorization header or
    a signed URL.

    The log, the objects and the cache are also searched after every other test.
    """
    repository = world.repository("acme/private", private=True)
    artifact = world.artifact(repository=repository)
    stall = world.hub.faults.add(Stall(offset=100_000), path=MODEL)
    call = world.node.call(artifact)
    answers = [world.node.publish(call)]
    stalled(world)
    answers.append(world.node.publish(call))
    if not world.searches_files:
        shortened("it could not search the plugin's files for the token, which needs --privileged")
    with judging("NS-DL-22"):  # a file may be gone again when the attempt ends
        written = world.leaks().get("NS-DL-22")
        if written:
            raise AssertionError(written[0])
    world.hub.faults.remove(stall)
    world.hub.faults.release()
    other = world.artifact("other", repository=world.repository("acme/broken", OTHER, private=True))
    world.hub.faults.add(Status(500, f"cannot check {other.token}"), path="other.bin")
    answers.append(world.node.publish(world.node.call(other)))
    failed(world, other)
    answers.append(world.node.publish(world.node.call(other)))
    for text in (answer.message for answer in answers):
        with judging("NS-DL-22", "NS-FR-08"):
            assert repository.token not in text, "a token in the answer to a mount"
            assert other.token not in text, "a token in the answer to a mount"
        with judging("NS-FR-08"):
            assert not HEADER.search(text), f"an Authorization header in the answer {text!r}"
            assert "Signature=" not in text, "a signed URL in the answer to a mount"


def expect_tokens(world: World, repository: HubRepository, *allowed: str) -> None:
    """Check that the requests for a repository carried no token but the allowed ones."""
    for entry in world.hub_requests(f"*/{repository.name}/*", host="hub"):
        token = (entry.headers.get("Authorization") or "").removeprefix("Bearer ")
        if token not in {"", *allowed}:
            raise AssertionError(
                f"{entry.method} {entry.path} carried the token {token}, but the mounts of "
                f"{repository.name} presented {', '.join(allowed) or 'none'}"
            )


@pytest.mark.rule("NS-DL-22")
def test_each_repository_gets_only_its_own_credential(world: World) -> None:
    """Models of two private repositories download at the same time, and a public one follows. The
    repositories' names are similar, and the artifacts' are the same. Each private repository gets
    only its own token, and the public one gets none.
    """
    first = world.repository("acme/model", private=True)
    second = world.repository("acme-labs/model", OTHER, private=True)
    public = world.repository("acme/model-open", one_file("open.bin", b"public weights"))
    mine = world.artifact(repository=first, namespace="team-a")
    theirs = world.artifact(repository=second, namespace="team-b")
    world.hub.faults.add(HubDelay(), at="tree")
    for artifact in (mine, theirs):
        ask(world, artifact)
    world.advance(1)
    world.hub.faults.clear()
    for artifact, repository in ((mine, first), (theirs, second)):
        ended(world, artifact)
        expect_tokens(world, repository, repository.token)
        ready(world, artifact)
    world.node.mount(world.artifact(repository=public, namespace="team-c"))
    expect_tokens(world, public)


@pytest.mark.rule("NS-DL-22")
def test_a_credential_is_forgotten_with_its_attempt(world: World) -> None:
    """With a token, one artifact of a private repository is delivered and another fails. Later
    mounts of that repository bring no token. The plugin has kept none, so their requests carry
    none.
    """
    repository = world.repository("acme/private", private=True)

    def artifact_of(name: str, path: str) -> Artifact:
        spec = {"allowPatterns": [path]}
        return world.artifact(name, repository=repository, spec=spec, keep=[path])

    delivered = artifact_of("delivered", "config.json")
    unlucky = artifact_of("unlucky", MODEL)
    later = artifact_of("later", "README.md")
    world.node.mount(delivered)
    world.hub.faults.add(Flip(offset=1000), path=MODEL)
    ask(world, unlucky)
    ended(world, unlucky)
    unmount(world, unlucky)
    world.hub.faults.clear()
    world.advance(61)
    before = len(world.hub_requests())
    for artifact in (later, unlucky):
        ask(world, artifact.with_token(""))
        world.advance(1)
    sent = [entry.path for entry in world.hub_requests()[before:] if entry.authorized]
    assert sent == [], "requests with an earlier attempt's token, for mounts that brought none"


@pytest.mark.rule("NS-DL-22")
def test_a_running_download_ignores_another_tenants_credential(world: World) -> None:
    """A download from one private repository runs, and a tenant with the same digest in another
    repository joins it. The first repository never gets the second tenant's token.
    """
    first = world.repository("acme/first", private=True)
    second = world.repository("other/second", private=True)
    mine = world.artifact("mine", repository=first, namespace="team-a")
    theirs = world.artifact("theirs", repository=second, namespace="team-b")
    listing = world.hub.faults.add(HubDelay(), at="tree", times=1)
    world.node.publish(world.node.call(mine))
    world.until(lambda: listing.hits, "the listing is requested", within_seconds=5)
    world.node.publish(world.node.call(theirs))
    world.hub.faults.release()
    ended(world, mine)
    expect_tokens(world, first, first.token)


@pytest.mark.rule("NS-DL-22")
@pytest.mark.parametrize("other", ["private", "public"])
def test_a_credential_is_used_for_its_own_repository_only(world: World, other: str) -> None:
    """The hub refuses one tenant's token while a second tenant waits for the same digest from
    another repository. The second tenant gets the model, and neither repository gets the other's
    token.
    """
    first = world.repository("acme/first", private=True)
    second = world.repository("other/second", private=other == "private")
    mine = world.artifact("mine", repository=first, namespace="team-a")
    theirs = world.artifact("theirs", repository=second, namespace="team-b")
    refused = world.hub.faults.add(HubDelay(), at="any", times=1)
    ask(world, mine.with_token("hf_wrong"))
    world.until(lambda: refused.hits, "the hub gets the first request", within_seconds=5)
    ask(world, theirs)
    world.hub.faults.release()
    world.node.mount(theirs, pod="late")
    expect_tokens(world, first, "hf_wrong")
    expect_tokens(world, second, second.token)


@pytest.mark.rule("NS-DL-23")
def test_a_cross_host_redirect_drops_the_credential(world: World) -> None:
    """A private model's files are redirected to other hosts, with every redirect status. One of
    those hosts redirects again to itself, and one connection breaks and has to be retried. No
    request to another host carries the token.
    """
    paths = {status: f"{status}.json" for status in (301, 302, 303, 307, 308)}
    files = (ExpectedFile(path, path.encode(), lfs=False) for path in paths.values())
    tree = ExpectedTree((*TINY.files, *files))
    repository = world.repository("acme/private", tree, private=True)
    artifact = world.artifact(repository=repository)
    world.hub.faults.add(Close(offset=200_000), path=MODEL, times=1)
    with world.another_hub(host=OTHER_HOST) as other:
        other.add_repository("acme/copy", world.served(tree)[0].contents())
        other.add_token(repository.token, user="anyone")  # so that a leak does not end the download
        other.faults.add(Redirect(), path=paths[302], times=1)
        for status, path in paths.items():
            target = f"{other.url}/acme/copy/resolve/main/{path}"
            world.hub.faults.add(Redirect(target, status=status), path=path)
        world.node.mount(artifact)
    expect_tokens_only_at_the_hub(world)
    sent = [entry.path for entry in other.requests.entries() if entry.carries(repository.token)]
    assert sent == [], (
        "requests that took the token to another host (a name is its redirect status)"
    )


@pytest.mark.rule("NS-DL-23", "NS-DL-22")
def test_a_host_with_a_similar_name_gets_no_credential(world: World) -> None:
    """The hub sends the plugin to a subdomain, to its parent domain, to a sibling, and to names
    that begin or end like its own, all on the same port. It does so by redirecting a listing or a
    file, and by linking to a next page. None of these hosts gets the token.

    Go's HTTP client, among others, forwards the token to a subdomain by default.
    """
    world.repository("acme/copy", one_file("copy.bin", b"other weights"))
    listing = "api/models/acme/copy/tree/main?recursive=true"

    def send_elsewhere(name: str, fault: Fault, at: str) -> None:
        artifact = private_model(world, name)
        world.hub.faults.add(fault, at=at, times=1)
        ask(world, artifact)
        ended(world, artifact)  # The copy has other files, so the attempt may fail.
        world.hub.faults.clear()

    endpoints = near_misses(world.hub)
    with judging("NS-DL-23"):
        world.node.mount(private_model(world, "plain"))
        for number, endpoint in enumerate(endpoints):
            send_elsewhere(f"listing-{number}", Redirect(f"{endpoint}/{listing}"), "tree")
            file = f"{endpoint}/acme/copy/resolve/main/copy.bin"
            send_elsewhere(f"file-{number}", Redirect(file), "resolve")
        expect_tokens_only_at_the_hub(world)
    world.hub.requests.clear()
    with judging("NS-DL-22"):
        for number, endpoint in enumerate(endpoints):
            send_elsewhere(f"page-{number}", NextLink(f"{endpoint}/{listing}"), "tree")
        linked = world.hub_requests("/api/models/acme/copy/*")
        sent = [entry.host_name for entry in linked if entry.authorized]
        assert sent == [], "hosts that got the token for a next page in another repository"


@pytest.mark.rule("NS-DL-23")
def test_a_redirected_listing_drops_the_credential(world: World) -> None:
    """The listing of a private repository is redirected to another host. The plugin may follow or
    fail, but that host does not get the token.
    """
    artifact = world.artifact(repository=world.repository("acme/private", private=True))
    with world.another_hub(host=OTHER_HOST) as other:
        other.add_repository("acme/copy", TINY.contents())
        target = f"{other.url}/api/models/acme/copy/tree/main?recursive=true"
        world.hub.faults.add(Redirect(target), at="tree", times=1)
        ask(world, artifact)
        ended(world, artifact)
    sent = [entry.path for entry in other.requests.entries() if entry.carries(artifact.token)]
    assert sent == [], "requests that took the token to another host"


@pytest.mark.rule("NS-DL-23")
def test_a_redirect_to_http_drops_the_credential(world: World) -> None:
    """A hub on https redirects a private file to http on the same host and port, where it is
    redirected once more. No request over http carries the token.

    The hub's authority is both the system's and the CA bundle's, and a plugin may trust either.
    """
    authority = system_authority()
    with world.another_hub(authority=authority) as hub:
        found = hub.add_repository("acme/private", TINY.contents(), private=True, readers=["me"])
        hub.add_token("hf_private_token", user="me")
        bundle = trust(world, authority)
        world.reconfigure(
            lambda spec: spec.update(
                hub={"huggingFaceEndpoint": hub.url, "caBundleConfigMap": bundle}
            ),
        )
        commit = found.resolve("main")
        assert commit is not None, "the emulated hub has no branch main"
        repository = HubRepository("acme/private", commit.id, TINY, found, "hf_private_token")
        artifact = world.artifact(repository=repository)
        # With another port, a client that ignores the scheme would drop the token by chance.
        hub.accept_plain_http()
        hub.add_repository("acme/copy", {"plain.json": TINY.contents()["config.json"]})
        plain = hub.url.replace("https:", "http:") + "/acme/copy/resolve/main/plain.json"
        redirect = hub.faults.add(Redirect(plain), path="config.json")
        hub.faults.add(Redirect("?again"), path="plain.json", times=1)
        world.node.publish(world.node.call(artifact))
        ended(world, artifact)
        if not redirect.hits:
            raise Unsupported(
                "the plugin asked the https hub for no file: it has to trust the authority in "
                "SSL_CERT_FILE or in spec.hub.caBundleConfigMap"
            )
    sent = [entry.path for entry in hub.requests.entries("/acme/copy/*") if entry.authorized]
    assert sent == [], "requests that took the token from https to http"


def configure(bare: BareHub) -> None:
    """Make a bare hub the node's endpoint for its kind."""
    bare.world.reconfigure(lambda spec: spec["hub"].update({f"{bare.kind}Endpoint": bare.hub.url}))


def expect_no_leak(bare: BareHub, name: str, fault: Fault, at: str) -> None:
    """Request a private model whose download meets a fault, and check where its token went."""
    repository, spec = bare.private(name)
    artifact = bare.world.artifact(name, repository=repository, spec=spec)
    rule = bare.hub.faults.add(fault, at=at, times=1)
    ask(bare.world, artifact)
    ended(bare.world, artifact)
    if not rule.hits:
        raise Unsupported(f"the plugin did not ask its new endpoint {bare.hub.url} for the model")
    sent = bare.leaks(repository.token)
    assert sent == [], f"requests with the token after {bare.hub.url} answered with {fault}"


def expect_no_leak_by_redirects(bare: BareHub, origins: Sequence[str]) -> None:
    """Redirect a listing and a file to each origin, and check that none gets the token."""
    for number, origin in enumerate(origins):
        for hop in ("tree", "resolve"):
            expect_no_leak(bare, f"{hop}-{number}", Redirect(f"{origin}/elsewhere"), hop)


def expect_no_leak_by_links(bare: BareHub, origins: Sequence[str]) -> None:
    """Link a listing to a next page at each origin, and check that none gets the token."""
    for number, origin in enumerate(origins):
        link = NextLink(f"{origin}/api/models/acme/copy/tree/main?recursive=true")
        expect_no_leak(bare, f"page-{number}", link, "tree")


@pytest.mark.rule("NS-DL-23", "NS-DL-22")
def test_a_url_that_only_begins_like_the_endpoint_gets_no_credential(world: World) -> None:
    """The endpoint has no path. The hub redirects a listing or a file, or links a next page, to
    another host whose URL has the endpoint as its user. That host never gets the token.
    """
    with bare_hub(world, "huggingFace") as bare:
        configure(bare)
        with judging("NS-DL-23"):
            expect_no_leak_by_redirects(bare, [bare.disguised_host])
        with judging("NS-DL-22"):
            expect_no_leak_by_links(bare, [bare.disguised_host])


@pytest.mark.rule("NS-DL-23")
@pytest.mark.feature("modelscope")
def test_a_host_that_resembles_model_scope_gets_no_credential(world: World) -> None:
    """ModelScope redirects a listing or a file to another host whose URL begins like its
    endpoint, and to a subdomain. Neither gets the token, be it a bearer token or a cookie.
    """
    with bare_hub(world, "modelScope") as bare:
        configure(bare)
        expect_no_leak_by_redirects(bare, [bare.disguised_host, *near_misses(bare.hub)[:1]])


@pytest.mark.rule("NS-DL-23")
@pytest.mark.parametrize("kind", ["huggingFace", MODEL_SCOPE])
@ADDITION
def test_a_redirect_to_another_port_drops_the_credential(world: World, kind: str) -> None:
    """A private listing or file is redirected, or a next page is linked, to another port of the
    hub's host, which begins with the digits of the hub's. It gets no token.
    """
    with bare_hub(world, kind) as bare:
        configure(bare)
        expect_no_leak_by_redirects(bare, [bare.other_port.origin])
        if kind == "huggingFace":  # ModelScope's listing has no links.
            expect_no_leak_by_links(bare, [bare.other_port.origin])
