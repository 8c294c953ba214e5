"""node-store#failure-reasons: which reason a failure gets, where no other page tests it."""

from itertools import product
from operator import attrgetter
from typing import Final

import pytest

from emulator.hubs.broken_bodies import Close, Flip, HubHangup, Stall
from emulator.hubs.faults import Fault
from emulator.hubs.wrong_answers import HtmlPage, Redirect, Status
from spec_tests.access import may_be_refused
from spec_tests.conditions import failed, invalid_request
from spec_tests.contract import one_file
from spec_tests.hops import AUTHORIZED_HOPS, HOPS, Hop, expect_tokens_only_at_the_hub, private_model
from spec_tests.judging import judging
from spec_tests.node_steps import ask, ended, expect_delivery, expect_failure, model
from spec_tests.odd_answers import MalformedRedirect, QuotesTheUrl
from spec_tests.scenario import World
from spec_tests.targets import Inapplicable, Unsupported


@pytest.mark.rule("NS-FR-03", "NS-FR-07", "NS-RES-13", "NS-DL-23")
@pytest.mark.parametrize("hop", HOPS, ids=attrgetter("name"))
def test_throttling_and_server_errors_are_source_unavailable(world: World, hop: Hop) -> None:
    """One kind of request for a private model keeps getting 429, 502 or 504, or a closed
    connection. Each attempt fails as SourceUnavailable, the next mount names that reason, the
    status does not quote the request's URL, and no retry takes the token to another host.
    """
    faults: dict[str, Fault] = {f"HTTP {code}": Status(code) for code in (429, 502, 504)}
    for number, (name, fault) in enumerate({**faults, "a closed connection": HubHangup()}.items()):
        artifact = private_model(world, f"secretive-{number}")
        what = f"{name} for {hop.name}"
        with hop.failing(world, fault):
            entry = expect_failure(world, artifact, "SourceUnavailable", what)
        with judging("NS-FR-07"):
            message = ask(world, artifact).message
            assert "SourceUnavailable" in message, f"the next mount's message after {what}"
        with judging("NS-RES-13"):
            assert "secretive" not in str(entry), f"a tenant's name in the status after {what}"
        with judging("NS-DL-23"):
            expect_tokens_only_at_the_hub(world)


@pytest.mark.rule("NS-FR-03")
def test_a_listing_that_cannot_be_read_is_source_unavailable(world: World) -> None:
    """The first or a later page of a listing breaks off, or is a proxy's web page, and then a hub
    refuses connections. Unless the plugin lists the files in another way, each attempt fails as
    SourceUnavailable, and not as a wrong digest.
    """
    faults: dict[str, Fault] = {"an early end": Close(offset=20), "a web page": HtmlPage()}
    pages = [hop for hop in HOPS if hop.at == "tree"]
    for number, (hop, name) in enumerate(product(pages, faults)):
        artifact = private_model(world, f"model-{number}")
        with hop.failing(world, faults[name]):
            ask(world, artifact)
            outcome = ended(world, artifact).get("reason") or "Ready"
        assert outcome in {"SourceUnavailable", "Ready"}, f"the outcome of {name} for {hop.name}"
    artifact = private_model(world, "unreachable")
    world.hub.stop()
    expect_failure(world, artifact, "SourceUnavailable", "a hub that refuses connections")
    world.hub.start()


@pytest.mark.rule("NS-FR-02", "NS-FR-03", "NS-FR-04")
def test_the_file_that_fails_gives_the_reason(world: World) -> None:
    """One of three files fails while the other two are still on their way. The attempt has that
    file's reason, and not that of the requests which the plugin then gives up.
    """

    def expect_reason(reason: str, fault: Fault) -> None:
        artifact = model(world, reason.lower(), 3001, 4003, 5009)
        world.hub.faults.add(fault, at="any", path=f"{artifact.name}-1.bin")
        world.hub.faults.add(Stall(offset=100, seconds=2))
        expect_failure(world, artifact, reason, "one failed file beside two slow ones")
        world.hub.faults.clear()

    with judging("NS-FR-02"):
        expect_reason("AccessDenied", Status(403))
    with judging("NS-FR-03"):
        expect_reason("SourceUnavailable", Status(500))
    with judging("NS-FR-04"):
        expect_reason("IntegrityMismatch", Flip(offset=200))


CONTENT_HOST_FAULTS: Final = {
    "a closed connection": HubHangup(),
    "an endless redirect": Redirect(),
    "a refusal": Status(403),
    "a server error": Status(500),
    "a body that ends early": Close(offset=0),
    "an error page with the URL": QuotesTheUrl(),
    "a malformed redirect": MalformedRedirect(),
}
"""The failures for which an HTTP client or its caller is apt to quote the URL."""


@pytest.mark.rule("NS-FR-08", "NS-RES-13", "NS-FR-03")
def test_an_error_does_not_repeat_its_url(world: World) -> None:
    """Requests for files fail in eight ways, at the hub and at its content host. No answer, log
    line or object shows a signed URL, and the status names no repository. Ranges that keep failing
    are SourceUnavailable.

    The errors of Go's HTTP client, among others, begin with the URL of the last request. The one
    for a malformed redirect also quotes its target.
    """
    cases = {name: (fault, "cdn") for name, fault in CONTENT_HOST_FAULTS.items()}
    cases["a closed connection at the hub"] = (HubHangup(), "resolve")
    artifacts = {}
    for number, (name, (fault, at)) in enumerate(cases.items()):
        tree = one_file(f"{number}.bin", b"weights")
        repository = world.repository(f"secretive/model-{number}", tree)
        artifacts[name] = world.artifact(f"model-{number}", repository=repository)
        world.hub.faults.add(fault, at=at, path=f"{number}.bin")
    calls = {name: world.node.call(each, pod=each.name) for name, each in artifacts.items()}
    for call in calls.values():
        world.node.publish(call)
    with judging("NS-FR-03"):
        for artifact in artifacts.values():
            failed(world, artifact)
        for name in ("a closed connection", "a server error", "a body that ends early"):
            reason = world.node.entry(artifacts[name].digest).get("reason")
            assert reason == "SourceUnavailable", f"the reason after {name} at the content host"
    with judging("NS-FR-08"):
        for name, call in calls.items():
            message = world.node.publish(call).message
            assert "Signature=" not in message, f"a signed URL in a mount's answer after {name}"
        written = world.leaks().get("NS-FR-08")
        if written:
            raise AssertionError(written[0])
    with judging("NS-RES-13"):
        for name, artifact in artifacts.items():
            entry = str(world.node.entry(artifact.digest))
            assert "secretive" not in entry, f"the repository's name in the status after {name}"


@pytest.mark.rule("NS-FR-02")
@pytest.mark.parametrize("hop", AUTHORIZED_HOPS, ids=attrgetter("name"))
def test_a_refused_credential_is_access_denied(world: World, hop: Hop) -> None:
    """The hub answers one kind of request for private models with 401, 403 or 404, for more models
    than the node downloads at once. Each attempt fails as AccessDenied, and a model that the hub
    does not refuse still arrives.
    """
    hidden = Status(404, headers=[("X-Error-Code", "RepoNotFound")])
    for number, refusal in enumerate((Status(401), Status(403), hidden) * 3):
        artifact = private_model(world, f"refused-{number}")
        with hop.failing(world, refusal):
            expect_failure(world, artifact, "AccessDenied", f"HTTP {refusal.code} for {hop.name}")
    expect_delivery(world, private_model(world, "allowed"), "a download after nine refused ones")


@pytest.mark.rule("NS-FR-02", "NS-FR-07")
def test_a_hidden_repository_is_access_denied(world: World) -> None:
    """The hub hides a private repository from a valid token, or masks a gated repository's digests.
    Each attempt fails as AccessDenied, and the next mount names that reason.
    """
    gated = world.artifact("gated", repository=world.repository("acme/gated", gated=True))
    expect_failure(world, gated.with_token(""), "AccessDenied", "a listing with masked digests")
    private = world.repository("acme/private", one_file("own.bin", b"weights"), private=True)
    hidden = world.artifact("hidden", repository=private).with_token(gated.token)
    expect_failure(world, hidden, "AccessDenied", "HTTP 404 for another user's valid token")
    with judging("NS-FR-07"):
        assert "AccessDenied" in ask(world, hidden).message, "the next mount's message"


@pytest.mark.rule("NS-FR-01")
@pytest.mark.parametrize("field", ["huggingFaceEndpoint", "httpsProxy"])
def test_an_unusable_url_is_an_invalid_request(world: World, field: str) -> None:
    """The spec names an endpoint or a proxy without a host. A mount fails as InvalidRequest, and
    not as an outage.
    """
    artifact = world.artifact()
    with may_be_refused() as admission:
        world.reconfigure(lambda spec: spec["hub"].update({field: "http://"}))
    if admission.refused:
        raise Inapplicable("the CRD refuses such a URL")
    assert invalid_request(world, artifact), (
        f"a mount with {field}='http://' must fail as InvalidRequest; {world.node.summary()}"
    )


@pytest.mark.rule("NS-DL-28", "NS-FR-01")
def test_a_corrected_configuration_is_tried_at_once(world: World) -> None:
    """A mount fails as InvalidRequest because the CA ConfigMap is missing, and the spec is
    corrected. The next mount starts a download at once.
    """
    artifact = world.artifact(repository=world.repository("acme/private", private=True))
    call = world.node.call(artifact)
    world.reconfigure(lambda spec: spec["hub"].update(caBundleConfigMap="none"))
    reported = invalid_request(world, artifact)
    with judging("NS-FR-01"):
        assert reported, (
            f"a mount without the CA ConfigMap must fail as InvalidRequest; {world.node.summary()}"
        )
    world.reconfigure(lambda spec: spec["hub"].pop("caBundleConfigMap"))
    with judging("NS-DL-28"):
        if not reported:
            raise Unsupported("no mount failed with InvalidRequest")
        assert world.node.publish(call).code in {"ABORTED", "OK"}, (
            "the code of the first mount after the spec was corrected"
        )
