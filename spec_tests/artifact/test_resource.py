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
from spec_tests.targets import Inapplicable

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


def refusal(act: Callable[[], object], case: str) -> str:
    """Call a function, expect a refusal, and return its message."""
    try:
        act()
    except ApiError as error:
        message = str(error.message)
    else:
        pytest.fail(f"admitted, though it had to be refused: {case}")
    assert "failed calling webhook" not in message, f"no decision on {case}: {message}"
    return message


def refused(world: World, spec: Json, case: str) -> None:
    """Create an artifact that must be refused."""
    refusal(lambda: create(world, spec), case)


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
    "no member": {},
    "two hubs": {**HUB, "modelScope": {"repository": "acme/tiny"}},
    "a hub and a claim": {**HUB, **CLAIM},
    "a hub and an image": {**HUB, "image": {"reference": f"acme/tiny@{DIGEST}"}},
    "a claim and an image": {**CLAIM, "image": {"reference": f"acme/tiny@{DIGEST}"}},
}


@pytest.mark.rule("AR-RES-01")
def test_a_source_has_exactly_one_member(world: World) -> None:
    """A source with no member or two is refused; each single member is accepted."""
    for name, source in SOURCES.items():
        refused(world, {"source": source}, f"a source of {name}")
    create(world, {"source": HUB})
    create(world, {"source": {"modelScope": {"repository": "acme/tiny"}}}, "b")
    create(world, {"source": CLAIM}, "c")


CHANGES: Final[dict[str, Json]] = {
    "another repository": hub_spec(repository="acme/other"),
    "another revision": hub_spec(revision="dev"),
    "a Secret": hub_spec(secretRef={"name": "hub"}),
    "patterns": {"source": HUB, "allowPatterns": ["*.json"]},
    "ignored patterns": {"source": HUB, "ignorePatterns": ["*.json"]},
    "an expected digest": {"source": HUB, "expectedDigest": DIGEST},
    "another source": {"source": CLAIM},
}


@pytest.mark.rule("AR-RES-02")
def test_the_spec_is_immutable(world: World) -> None:
    """Whatever is added, changed or removed, the refusal says that an artifact is an identity."""
    plain = {"source": HUB}
    claim = {"source": {"persistentVolumeClaim": {"claimName": "weights", "path": "other"}}}
    cases = [(name, plain, spec) for name, spec in CHANGES.items()]
    cases += [(f"no more {name}", CHANGES[name], plain) for name in ("a Secret", "patterns")]
    cases += [("another path of a claim", {"source": CLAIM}, claim)]
    for number, (case, before, after) in enumerate(cases):
        name = f"a{number}"
        create(world, before, name)
        change = partial(dict.update, spec=after)
        edit = partial(world.api.modify, contract.API, "ModelArtifact", name, change)
        message = refusal(partial(edit, namespace="team-a"), case)
        assert "a ModelArtifact is an identity" in message, case


@pytest.mark.rule("AR-RES-02")
def test_an_unchanged_spec_skips_validation(world: World) -> None:
    """An artifact that predates a validation rule can still be labelled and deleted."""
    version, kind = "admissionregistration.k8s.io/v1", "ValidatingWebhookConfiguration"
    guards = world.api.list(version, kind)
    for guard in guards:
        world.api.delete(version, kind, guard["metadata"]["name"])
    world.advance(2)  # an API server learns of it by a watch
    try:
        create(world, hub_spec(repository="no such--repository"))
    except ApiError:
        raise Inapplicable("the syntax is not checked by a validating webhook") from None
    for guard in guards:
        world.api.create(guard | {"metadata": {"name": guard["metadata"]["name"]}})
    world.advance(1)
    labels = {"metadata": {"labels": {"team": "a"}, "finalizers": [contract.SUITE_FINALIZER]}}
    world.api.patch(contract.API, "ModelArtifact", "a", labels, namespace="team-a")
    assert get(world)["metadata"]["labels"] == {"team": "a"}
    world.api.delete(contract.API, "ModelArtifact", "a", namespace="team-a")
    world.advance(15)
    none = {"metadata": {"finalizers": None}}
    world.api.patch(contract.API, "ModelArtifact", "a", none, namespace="team-a")
    assert not world.api.list(contract.API, "ModelArtifact", namespace="team-a")


@pytest.mark.rule("AR-RES-03")
@pytest.mark.parametrize(
    ("hub", "branch"),
    [
        ("huggingFace", "main"),
        pytest.param("modelScope", "master", marks=pytest.mark.feature("modelscope")),
    ],
)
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


NAMES: Final[dict[str, Json]] = {
    "an empty repository": hub_spec(repository=""),
    "a space": hub_spec(repository="acme/ti ny"),
    "three parts": hub_spec(repository="a/b/c"),
    "a newline at the end": hub_spec(repository="acme/tiny\n"),
    "two dots": hub_spec(repository="acme/ti..ny"),
    "two dashes": hub_spec(repository="acme/ti--ny"),
    "a dash in front": hub_spec(repository="acme/-tiny"),
    "a dot at the end": hub_spec(repository="acme./tiny"),
    "97 characters": hub_spec(repository="acme/" + "a" * 97),
    "a URL": hub_spec(repository="https://hub/acme/tiny"),
    "three parts on ModelScope": {"source": {"modelScope": {"repository": "a/b/c"}}},
    "a revision with a space": hub_spec(revision="my branch"),
    "a revision with a newline": hub_spec(revision="main\n"),
    "a revision with a control character": hub_spec(revision="ma\x01in"),
    "256 characters of revision": hub_spec(revision="a" * 256),
}


@pytest.mark.rule("AR-RES-04")
def test_names_are_checked_at_admission(world: World) -> None:
    """A malformed repository or revision is refused, and one at the limits is admitted."""
    for case, spec in NAMES.items():
        refused(world, spec, case)
    for number, name in enumerate(("gpt2", "a-c.me_/T.i-n_y", "acme/" + "a" * 96)):
        create(world, hub_spec(repository=name), f"repository-{number}")
    for number, name in enumerate(("refs/pr/1", "r" * 255)):
        create(world, hub_spec(revision=name), f"revision-{number}")


@pytest.mark.rule("AR-RES-04")
def test_an_artifact_is_admitted_before_its_secret_or_claim(world: World) -> None:
    """An artifact is admitted before its Secret or claim exists."""
    create(world, hub_spec(secretRef={"name": "not-there"}), "of-hub")
    create(world, {"source": CLAIM}, "of-claim")
    assert len(world.api.list(contract.API, "ModelArtifact", namespace="team-a")) == 2


PATTERNS: Final = {
    "33 patterns": ["*"] * 33,
    "an empty pattern": ["*", ""],
    "257 characters": ["a" * 257],
    "a control character": ["*", "a\x01"],
}


@pytest.mark.rule("AR-RES-05")
def test_patterns_are_checked_at_admission(world: World) -> None:
    """Either list takes 32 patterns of 256 characters and no more, and none on a claim."""
    for field in ("allowPatterns", "ignorePatterns"):
        for case, patterns in PATTERNS.items():
            refused(world, {"source": HUB, field: patterns}, f"{case} in {field}")
        refused(world, {"source": CLAIM, field: ["*"]}, f"{field} on a claim")
        create(world, {"source": HUB, field: ["a" * 256] * 32}, field.lower())


@pytest.mark.rule("AR-RES-06")
def test_an_expected_digest_is_a_sha256_of_a_hub_source(world: World) -> None:
    """Anything but sha256: and 64 lowercase hex digits is refused, and so is any on a claim."""
    upper = "sha256:" + DIGEST[7:].upper()
    for bad in ("abc", DIGEST[:-1], DIGEST + "0", upper, DIGEST[7:], "sha512:" + "0" * 64):
        refused(world, {"source": HUB, "expectedDigest": bad}, f"expectedDigest {bad}")
    refused(world, {"source": CLAIM, "expectedDigest": DIGEST}, "expectedDigest on a claim")
    create(world, {"source": HUB, "expectedDigest": DIGEST})
