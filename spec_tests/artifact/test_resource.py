"""artifact#the-resource: validation, defaults and immutability."""

from functools import partial
from typing import Any, Final

import pytest

from emulator.contracts import Json
from spec_tests import contract
from spec_tests.access import expect_refusal, may_be_refused
from spec_tests.judging import ADDITION, judging
from spec_tests.scenario import World
from spec_tests.strict_dict import only
from spec_tests.targets import Inapplicable

pytestmark = pytest.mark.worker

HUB: Final[Json] = {"huggingFace": {"repository": "acme/tiny", "revision": "main"}}
CLAIM: Final[Json] = {"persistentVolumeClaim": {"claimName": "weights"}}
DIGEST: Final = "sha256:" + "0123456789abcdef" * 4
IMAGE: Final[Json] = {"image": {"reference": f"acme/tiny@{DIGEST}"}}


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


def refused(world: World, spec: Json, case: str) -> None:
    """Create an artifact that must be refused."""
    with expect_refusal(f"creating a ModelArtifact with {case}"):
        create(world, spec)


def expect_immutable(world: World, name: str, spec: Json, case: str) -> None:
    """Replace an artifact's spec, and expect the contract's refusal."""
    with expect_refusal(
        f"an update of a ModelArtifact with {case}", "a ModelArtifact is an identity"
    ):
        change = partial(dict.update, spec=spec)
        world.api.modify(contract.API, "ModelArtifact", name, change, namespace="team-a")


def get(world: World, name: str = "a") -> Json:
    """Return an artifact."""
    found: Json = world.api.get(contract.API, "ModelArtifact", name, namespace="team-a")
    return found


def hub_spec(**fields: Any) -> Json:
    """Return an artifact's spec with a Hugging Face source, in which `fields` override defaults."""
    return {"source": {"huggingFace": {**HUB["huggingFace"], **fields}}}


@pytest.mark.rule("AR-RES-01")
def test_discovery_lists_scope_short_name_and_category(world: World) -> None:
    """A client reads the group's discovery document. ModelArtifact must be namespaced, with the
    short name mart and the category gpustack.
    """
    listed = world.admin.read(f"/apis/{contract.API}")["resources"]
    found = only(
        (each for each in listed if each["name"] == "modelartifacts"),
        "resource modelartifacts in discovery",
    )
    assert found["kind"] == "ModelArtifact", "the kind in discovery"
    assert found["namespaced"] is True, "namespaced in discovery"
    for field, name in (("shortNames", "mart"), ("categories", "gpustack")):
        assert name in found[field], f"{field} must have {name}, but are {found[field]}"


SOURCES: Final[dict[str, Json]] = {
    "no member": {},
    "two hubs": {**HUB, "modelScope": {"repository": "acme/tiny"}},
    "a hub and a claim": {**HUB, **CLAIM},
    "ModelScope and a claim": {"modelScope": {"repository": "acme/tiny"}, **CLAIM},
    "three members": {**HUB, "modelScope": {"repository": "acme/tiny"}, **CLAIM},
    "a hub and an image": {**HUB, **IMAGE},
    "a claim and an image": {**CLAIM, **IMAGE},
}


@pytest.mark.rule("AR-RES-01")
def test_a_source_has_exactly_one_member(world: World) -> None:
    """Artifacts are created with no source, with several, and with one. Only those with exactly one
    may be admitted.
    """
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
    """Fields of the spec are added, changed and removed, on unresolved, resolved and terminating
    artifacts. Every update must be refused with "a ModelArtifact is an identity".
    """
    plain: Json = {"source": HUB}
    claim = {"source": {"persistentVolumeClaim": {"claimName": "weights", "path": "other"}}}
    cases = [(name, plain, spec) for name, spec in CHANGES.items()]
    cases += [(f"{name} removed", CHANGES[name], plain) for name in ("a Secret", "patterns")]
    cases += [
        ("another path of a claim", {"source": CLAIM}, claim),
        ("another Secret", CHANGES["a Secret"], hub_spec(secretRef={"name": "other"})),
        (
            "reordered patterns",
            {**plain, "allowPatterns": ["a", "b"]},
            {**plain, "allowPatterns": ["b", "a"]},
        ),
    ]
    for number, (case, before, after) in enumerate(cases):
        create(world, before, f"a{number}")
        expect_immutable(world, f"a{number}", after, case)
    artifact = world.artifact()
    for case, spec in CHANGES.items():
        expect_immutable(world, artifact.name, spec, f"{case}, after its resolution")
    held = {"metadata": {"finalizers": [contract.SUITE_FINALIZER]}}
    world.api.patch(contract.API, "ModelArtifact", artifact.name, held, namespace="team-a")
    world.delete(artifact)
    expect_immutable(world, artifact.name, CHANGES["patterns"], "patterns, while it terminates")


@pytest.mark.rule("AR-RES-02")
def test_an_unchanged_spec_skips_validation(world: World) -> None:
    """An invalid artifact is stored while the webhooks are absent. With the webhooks back, it must
    still accept labels and finalizers, and be deletable.
    """
    version = "admissionregistration.k8s.io/v1"
    kind = "ValidatingWebhookConfiguration"
    guards = world.api.list(version, kind)
    for guard in guards:
        world.api.delete(version, kind, guard["metadata"]["name"])
    world.advance(2)  # an API server learns of it by a watch
    with may_be_refused() as admission:
        create(world, hub_spec(repository="no such--repository"))
    if admission.refused:
        raise Inapplicable("the syntax is not checked by a validating webhook")
    for guard in guards:
        world.api.create(guard | {"metadata": {"name": guard["metadata"]["name"]}})
    world.advance(1)
    labels = {"metadata": {"labels": {"team": "a"}, "finalizers": [contract.SUITE_FINALIZER]}}
    world.api.patch(contract.API, "ModelArtifact", "a", labels, namespace="team-a")
    assert get(world)["metadata"]["labels"] == {"team": "a"}, "the labels after a patch"
    world.api.delete(contract.API, "ModelArtifact", "a", namespace="team-a")
    world.advance(15)
    none = {"metadata": {"finalizers": None}}
    world.api.patch(contract.API, "ModelArtifact", "a", none, namespace="team-a")
    left = world.api.list(contract.API, "ModelArtifact", namespace="team-a")
    assert len(left) == 0, "artifacts after the deleted one lost its finalizers"


@pytest.mark.rule("AR-RES-03")
@pytest.mark.parametrize(
    ("hub", "branch"),
    [
        ("huggingFace", "main"),
        pytest.param("modelScope", "master", marks=pytest.mark.feature("modelscope")),
    ],
)
def test_the_revision_has_a_default(world: World, hub: str, branch: str) -> None:
    """An artifact without a revision is created and then applied again. Both writes must be
    admitted, and store the hub's default branch.
    """
    create(world, {"source": {hub: {"repository": "acme/tiny"}}})
    world.advance(1)
    stored = get(world)
    assert stored["spec"]["source"][hub].get("revision") == branch, (
        "the revision after a creation without one"
    )

    def apply_again(found: Json) -> None:
        found["spec"]["source"][hub].pop("revision")
        found["metadata"]["labels"] = {"applied": "again"}

    world.api.modify(contract.API, "ModelArtifact", "a", apply_again, namespace="team-a")
    stored = get(world)
    assert stored["spec"]["source"][hub].get("revision") == branch, (
        "the revision after an update without one"
    )
    assert stored["metadata"]["labels"] == {"applied": "again"}, "the labels after that update"


NAMES: Final[dict[str, Json]] = {
    "an empty repository": hub_spec(repository=""),
    "a space": hub_spec(repository="acme/ti ny"),
    "three parts": hub_spec(repository="a/b/c"),
    "a newline at the end": hub_spec(repository="acme/tiny\n"),
    "two dots": hub_spec(repository="acme/ti..ny"),
    "two dashes": hub_spec(repository="acme/ti--ny"),
    "a dash in front": hub_spec(repository="acme/-tiny"),
    "a dash at the end": hub_spec(repository="acme/tiny-"),
    "a dot in front": hub_spec(repository=".acme/tiny"),
    "a dot at the end": hub_spec(repository="acme./tiny"),
    "97 characters": hub_spec(repository="acme/" + "a" * 97),
    "an owner of 97 characters": hub_spec(repository="a" * 97 + "/tiny"),
    "an empty owner": hub_spec(repository="/tiny"),
    "a slash at the end": hub_spec(repository="acme/"),
    "a question mark": hub_spec(repository="acme/ti?ny"),
    "an absolute path": {"source": {"persistentVolumeClaim": {"claimName": "a", "path": "/a"}}},
    "a path with ..": {
        "source": {"persistentVolumeClaim": {"claimName": "a", "path": "a/../../b"}}
    },
    "a path that ends in ..": {
        "source": {"persistentVolumeClaim": {"claimName": "a", "path": "a/.."}}
    },
    "a .. that stays inside": {
        "source": {"persistentVolumeClaim": {"claimName": "a", "path": "a/../b"}}
    },
    "a space on ModelScope": {"source": {"modelScope": {"repository": "a/b", "revision": "a b"}}},
    "a URL": hub_spec(repository="https://hub/acme/tiny"),
    "three parts on ModelScope": {"source": {"modelScope": {"repository": "a/b/c"}}},
    "a revision with a space": hub_spec(revision="my branch"),
    "a revision with a newline": hub_spec(revision="main\n"),
    "a revision with a control character": hub_spec(revision="ma\x01in"),
    "a revision with DEL": hub_spec(revision="ma\x7fin"),
    "256 characters of revision": hub_spec(revision="a" * 256),
}


@pytest.mark.rule("AR-RES-04")
def test_names_are_checked_at_admission(world: World) -> None:
    """Artifacts are created with malformed repositories, revisions and claim paths, and with names
    at the limits. The former must be refused, and the latter admitted.
    """
    for case, spec in NAMES.items():
        refused(world, spec, f"{case} in {spec['source']}")
    for number, name in enumerate(("gpt2", "a-c.me_/T.i-n_y", "a" * 96 + "/" + "a" * 96, "a/_")):
        create(world, hub_spec(repository=name), f"repository-{number}")
    for number, name in enumerate(("refs/pr/1", "r" * 255)):
        create(world, hub_spec(revision=name), f"revision-{number}")
    dots = {"claimName": "a", "path": "..a/b..c"}
    create(world, {"source": {"persistentVolumeClaim": dots}}, "dots")


@pytest.mark.rule("AR-RES-04")
def test_an_artifact_is_admitted_before_its_secret_or_claim(world: World) -> None:
    """Artifacts name a Secret and a claim that do not exist yet. Both must be admitted."""
    create(world, hub_spec(secretRef={"name": "not-there"}), "of-hub")
    create(world, {"source": CLAIM}, "of-claim")
    assert len(world.api.list(contract.API, "ModelArtifact", namespace="team-a")) == 2, (
        "stored artifacts"
    )


PATTERNS: Final = {
    "33 patterns": ["*"] * 33,
    "an empty pattern": ["*", ""],
    "257 characters": ["a" * 257],
    "a control character": ["*", "a\x01"],
    "DEL": ["a\x7f", "*"],
}


@pytest.mark.rule("AR-RES-05")
def test_patterns_are_checked_at_admission(world: World) -> None:
    """Artifacts are created with patterns at and beyond the limits. Each list must take 32 patterns
    of 256 characters, but no more, no empty one, no control character, and none without a hub.
    """
    for field in ("allowPatterns", "ignorePatterns"):
        for case, patterns in PATTERNS.items():
            refused(world, {"source": HUB, field: patterns}, f"{case} in {field}")
        refused(world, {"source": CLAIM, field: ["*"]}, f"{field} on a claim")
        refused(world, {"source": IMAGE, field: ["*"]}, f"{field} on an image")
        create(world, {"source": HUB, field: ["a" * 256] * 32}, field.lower())


@pytest.mark.rule("AR-RES-04", "AR-RES-05")
@ADDITION
def test_a_length_is_counted_in_characters(world: World) -> None:
    """A revision and patterns of the greatest length have characters of two to four bytes in UTF-8.
    They must be admitted.
    """
    text = "é模🦜" * 86
    with judging("AR-RES-04"):
        with may_be_refused() as admission:
            create(world, hub_spec(revision=text[:255]), "revision")
        assert not admission.refused, "a revision of 255 characters and 765 bytes was refused"
    with judging("AR-RES-05"):
        for field in ("allowPatterns", "ignorePatterns"):
            with may_be_refused() as admission:
                create(world, {"source": HUB, field: [text[:256]]}, field.lower())
            assert not admission.refused, f"256 characters of 767 bytes in {field} were refused"


@pytest.mark.rule("AR-RES-06", "AR-RES-02")
def test_an_expected_digest_is_a_sha256_of_a_hub_source(world: World) -> None:
    """Artifacts are created with various expected digests. Only sha256: and 64 lowercase hex digits
    on a hub source may be admitted, and no update may change or remove it.
    """
    upper = "sha256:" + DIGEST[7:].upper()
    for bad in (
        "abc",
        DIGEST[:-1],
        DIGEST + "0",
        "x" + DIGEST,
        DIGEST[:-1] + "g",
        DIGEST + "\n",
        upper,
        DIGEST[7:],
        "sha512:" + "0" * 64,
    ):
        refused(world, {"source": HUB, "expectedDigest": bad}, f"expectedDigest {bad!r}")
    refused(world, {"source": CLAIM, "expectedDigest": DIGEST}, "expectedDigest on a claim")
    refused(world, {"source": IMAGE, "expectedDigest": DIGEST}, "expectedDigest on an image")
    create(world, {"source": HUB, "expectedDigest": DIGEST})
    with judging("AR-RES-02"):
        expect_immutable(world, "a", {"source": HUB}, "its expectedDigest removed")
        other = {"source": HUB, "expectedDigest": "sha256:" + "ab" * 32}
        expect_immutable(world, "a", other, "another expectedDigest")
