"""artifact#resolution-and-revalidation: the worker's ways of reaching a hub, used together."""

from contextlib import ExitStack

import pytest

from spec_tests import judging
from spec_tests.conditions import healthy, resolves_to
from spec_tests.hub_routes import BY_EITHER_ROUTE, routed_hub
from spec_tests.model_scope import ModelScopeWorld
from spec_tests.scenario import World
from spec_tests.targets import Unsupported

pytestmark = pytest.mark.worker


@pytest.mark.rule("AR-HF-01")
@BY_EITHER_ROUTE
def test_hugging_face_is_reached_as_the_settings_say(world: World, route: str) -> None:
    """A private repository is on a hub with a private CA, which is reached through the proxy or
    listed in no-proxy. Its artifact must resolve, and pass the check of a new token.
    """
    expect_resolution_and_check(world, "huggingFace", route)


@pytest.mark.rule("AR-MS-01")
@pytest.mark.feature("modelscope")
@BY_EITHER_ROUTE
def test_model_scope_is_reached_as_the_settings_say(world: World, route: str) -> None:
    """A private repository is on a ModelScope with a private CA, which is reached through the proxy
    or listed in no-proxy. Its artifact must resolve, and pass the check of a new token.
    """
    expect_resolution_and_check(world, "modelScope", route)


def expect_resolution_and_check(world: World, kind: str, route: str) -> None:
    """Resolve and revalidate an artifact through the configured endpoint, proxy and CA bundle."""
    with ExitStack() as stack:
        try:
            routed = stack.enter_context(routed_hub(world, kind, route))
        except Unsupported:
            judging.go_on_without("the proxy and the private CA")
            expect_plain_resolution(world, kind)
            return
        settings = {
            "model-artifact-ca-bundle": routed.bundle,
            "model-artifact-https-proxy": routed.proxy.url,
            "model-artifact-no-proxy": routed.no_proxy,
            f"model-artifact-{kind.lower()}-endpoint": routed.endpoint,
        }
        for name, value in settings.items():
            world.set_setting(name, value)
        artifact = world.unresolved("model", routed.repository, spec=routed.spec)
        when = f"under the Settings {settings}"
        before = resolves_to(world, artifact, artifact.tree, when)
        world.advance(2)  # lastValidatedTime has whole seconds.
        routed.hub.add_token("another_token", user="me")
        world.secret("model-token", "another_token", namespace=artifact.namespace)
        world.until(
            lambda: world.resolved(artifact) != before,
            f"a new token passes its check {when}",
            within_seconds=60,
        )
        healthy(world, artifact, when)
        routed.assert_bypassed()


def expect_plain_resolution(world: World, kind: str) -> None:
    """Resolve an artifact of a hub that needs neither a proxy nor a CA bundle."""
    if kind == "modelScope":
        scope = ModelScopeWorld(world)
        artifact = scope.unresolved("model", scope.repository())
    else:
        artifact = world.unresolved("model", world.default_repository())
    resolves_to(world, artifact, artifact.tree)
