"""artifact#the-resource: validation, defaults and immutability."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

import pytest

from emulator.contracts import Json
from emulator.errors import ApiError
from spec_tests import contract
from spec_tests.scenario import World

HUB: Final[Json] = {"huggingFace": {"repository": "acme/tiny", "revision": "main"}}
CLAIM: Final[Json] = {"persistentVolumeClaim": {"claimName": "weights"}}
DIGEST: Final = "sha256:" + "0123456789abcdef" * 4


@pytest.fixture
def world(world: World) -> World:
    """Give a world with a worker and the namespace team-a."""
    world.namespace("team-a")
    return world


def create(world: World, spec: Json, name: str = "a") -> Json:
    """Create an artifact."""
    metadata = {"name": name, "namespace": "team-a"}
    body = {"apiVersion": contract.API, "kind": "ModelArtifact", "metadata": metadata, "spec": spec}
    created: Json = world.api.create(body)
    return created


def refusal(act: Callable[[], object]) -> str:
    """Call a function, expect a refusal, and return its message."""
    with pytest.raises(ApiError) as refused:
        act()
    assert refused.value.code in {400, 403, 422}, refused.value.message
    return str(refused.value.message)


def refused(world: World, spec: Json) -> str:
    """Create an artifact that must be refused, and return the message."""
    return refusal(lambda: create(world, spec))


def get(world: World, name: str = "a") -> Json:
    """Return an artifact."""
    found: Json = world.api.get(contract.API, "ModelArtifact", name, namespace="team-a")
    return found


def hub_spec(**fields: Any) -> Json:
    """Return a spec of a Hugging Face source with other fields."""
    return {"source": {"huggingFace": {**HUB["huggingFace"], **fields}}}


@pytest.mark.rule("AR-RES-01")
def test_discovery_lists_scope_short_name_and_category(world: World) -> None:
    """Namespaced, `mart` for short, and one of `kubectl get gpustack`."""
    listed = world.admin.read(f"/apis/{contract.API}")["resources"]
    found = [entry for entry in listed if entry["name"] == "modelartifacts"]
    assert [entry["kind"] for entry in found] == ["ModelArtifact"]
    assert found[0]["namespaced"] is True
    assert "mart" in found[0]["shortNames"]
    assert "gpustack" in found[0]["categories"]


SOURCES: Final[dict[str, Json]] = {
    "none": {},
    "two hubs": {**HUB, "modelScope": {"repository": "acme/tiny"}},
    "a hub and a claim": {**HUB, **CLAIM},
    "a claim and an image": {**CLAIM, "image": {"reference": f"acme/tiny@{DIGEST}"}},
}


@pytest.mark.rule("AR-RES-01")
def test_a_source_has_exactly_one_member(world: World) -> None:
    """A source with no member or two is refused; each single member is accepted."""
    for name, source in SOURCES.items():
        assert "spec.source" in refused(world, {"source": source}), name
    create(world, {"source": HUB})
    create(world, {"source": {"modelScope": {"repository": "acme/tiny"}}}, "b")
    create(world, {"source": CLAIM}, "c")


CHANGES: Final[dict[str, Json]] = {
    "another repository": hub_spec(repository="acme/other"),
    "another revision": hub_spec(revision="dev"),
    "a Secret": hub_spec(secretRef={"name": "hub"}),
    "patterns": {"source": HUB, "allowPatterns": ["*.json"]},
    "an expected digest": {"source": HUB, "expectedDigest": DIGEST},
    "another source": {"source": CLAIM},
}


@pytest.mark.rule("AR-RES-02")
def test_the_spec_is_immutable(world: World) -> None:
    """Whatever is changed, the refusal says that an artifact is an identity."""
    create(world, {"source": HUB})
    world.advance(1)
    for name, spec in CHANGES.items():
        before = get(world)
        message = refusal(partial(world.api.update, before | {"spec": spec}))
        assert "a ModelArtifact is an identity" in message, name
        assert get(world)["spec"] == before["spec"], name


@pytest.mark.rule("AR-RES-02")
def test_an_unchanged_spec_skips_validation(world: World) -> None:
    """An artifact that predates a validation rule can still be labelled and deleted."""
    version, kind = "admissionregistration.k8s.io/v1", "ValidatingWebhookConfiguration"
    guards = world.api.list(version, kind)
    for guard in guards:
        world.api.delete(version, kind, guard["metadata"]["name"])
    create(world, hub_spec(repository="no such--repository"))
    for guard in guards:
        world.api.create(guard | {"metadata": {"name": guard["metadata"]["name"]}})
    refused(world, hub_spec(repository="no such--repository"))
    world.advance(1)
    labels = {"metadata": {"labels": {"team": "a"}, "finalizers": ["example.com/mine"]}}
    world.api.patch(contract.API, "ModelArtifact", "a", labels, namespace="team-a")
    assert get(world)["metadata"]["labels"] == {"team": "a"}
    world.api.delete(contract.API, "ModelArtifact", "a", namespace="team-a")
    world.advance(15)
    none = {"metadata": {"finalizers": None}}
    world.api.patch(contract.API, "ModelArtifact", "a", none, namespace="team-a")
    assert not world.api.list(contract.API, "ModelArtifact", namespace="team-a")


@pytest.mark.rule("AR-RES-03")
@pytest.mark.parametrize(("hub", "branch"), [("huggingFace", "main"), ("modelScope", "master")])
def test_the_revision_has_a_default(world: World, hub: str, branch: str) -> None:
    """The hub's default branch, on creation; and on an update, which thereby changes nothing."""
    create(world, {"source": {hub: {"repository": "acme/tiny"}}})
    world.advance(1)
    stored = get(world)
    assert stored["spec"]["source"][hub].get("revision") == branch

    def applied_again() -> bool:
        applied = get(world)
        applied["spec"]["source"][hub].pop("revision")
        applied["metadata"]["labels"] = {"applied": "again"}
        try:
            world.api.update(applied)
        except ApiError as error:  # the worker's status came first: read again
            if error.code != 409:
                raise
            return False
        return True

    world.until(applied_again, "the manifest is applied again")
    assert get(world)["spec"]["source"][hub].get("revision") == branch
    assert get(world)["metadata"]["labels"] == {"applied": "again"}


BAD: Final[dict[str, tuple[Json, str]]] = {
    "an empty repository": (hub_spec(repository=""), "repository"),
    "a space": (hub_spec(repository="acme/ti ny"), "repository"),
    "three parts": (hub_spec(repository="a/b/c"), "repository"),
    "a newline at the end": (hub_spec(repository="acme/tiny\n"), "repository"),
    "two dots": (hub_spec(repository="acme/../tiny"), "repository"),
    "two dashes": (hub_spec(repository="acme/ti--ny"), "repository"),
    "a dash in front": (hub_spec(repository="acme/-tiny"), "repository"),
    "97 characters": (hub_spec(repository="acme/" + "a" * 97), "repository"),
    "a URL": (hub_spec(repository="https://hub/acme/tiny"), "repository"),
    "a revision with a space": (hub_spec(revision="my branch"), "revision"),
    "a revision with a newline": (hub_spec(revision="main\n"), "revision"),
    "256 characters of revision": (hub_spec(revision="a" * 256), "revision"),
    "33 patterns": ({"source": HUB, "allowPatterns": ["*"] * 33}, "allowPatterns"),
    "an empty pattern": ({"source": HUB, "ignorePatterns": [""]}, "ignorePatterns"),
    "257 characters of pattern": ({"source": HUB, "allowPatterns": ["a" * 257]}, "allowPatterns"),
    "a control character": ({"source": HUB, "allowPatterns": ["a\x01"]}, "allowPatterns"),
}


@pytest.mark.rule("AR-RES-04", "AR-RES-05")
def test_bad_syntax_is_refused_at_admission(world: World) -> None:
    """Each is refused with its field named, and nothing is stored."""
    for name, (spec, field) in BAD.items():
        assert field in refused(world, spec), name
    assert world.api.list(contract.API, "ModelArtifact", namespace="team-a") == []


GOOD: Final[dict[str, Json]] = {
    "one part": hub_spec(repository="gpt2"),
    "dots, dashes and underscores": hub_spec(repository="a-c.me_/T.i-n_y"),
    "96 characters": hub_spec(repository="acme/" + "a" * 96),
    "a pull request": hub_spec(revision="refs/pr/1"),
    "a long revision": hub_spec(revision="r" * 255),
    "32 patterns of 256": {"source": HUB, "allowPatterns": ["a" * 256] * 32},
    "an anchor": {"source": HUB, "expectedDigest": DIGEST},
}


@pytest.mark.rule("AR-RES-04", "AR-RES-05", "AR-RES-06")
def test_valid_syntax_is_accepted(world: World) -> None:
    """Values at the limits are accepted."""
    for number, spec in enumerate(GOOD.values()):
        create(world, spec, f"good-{number}")


@pytest.mark.rule("AR-RES-04")
def test_an_artifact_is_admitted_before_its_secret_or_claim(world: World) -> None:
    """An artifact is admitted before its Secret or claim exists."""
    create(world, hub_spec(secretRef={"name": "not-there"}), "of-hub")
    create(world, {"source": CLAIM}, "of-claim")
    assert len(world.api.list(contract.API, "ModelArtifact", namespace="team-a")) == 2


@pytest.mark.rule("AR-RES-06")
@pytest.mark.feature("expected-digest")
def test_an_expected_digest_is_a_sha256(world: World) -> None:
    """Anything but sha256: and 64 lowercase hex digits is refused."""
    for bad in ("abc", DIGEST[:-1], DIGEST + "0", DIGEST.upper(), DIGEST[7:], "sha512:" + "0" * 64):
        assert "expectedDigest" in refused(world, {"source": HUB, "expectedDigest": bad}), bad


@pytest.mark.rule("AR-RES-05", "AR-RES-06")
@pytest.mark.parametrize(
    "extra", [{"expectedDigest": DIGEST}, {"allowPatterns": ["*"]}, {"ignorePatterns": ["*"]}]
)
def test_patterns_and_digest_are_for_hub_sources(world: World, extra: Json) -> None:
    """Patterns and an expected digest are refused on a claim source."""
    (field,) = extra
    assert field in refused(world, {"source": CLAIM, **extra})
