"""The artifact controller under a signature policy."""

import hashlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import pytest

from gpustack_delivery.api_types.manifest import Manifest, ManifestEntry
from gpustack_delivery.api_types.resources import MODEL_ARTIFACTS, SECRETS
from gpustack_delivery.decisions.settings import (
    MODEL_SCOPE_ENDPOINT,
    REFUSED_SOURCE,
    SECRET_NAME,
    SIGNATURE_POLICY,
)
from gpustack_delivery.redaction import Token
from gpustack_delivery.signatures.policy import parse_policy
from gpustack_delivery.worker.public_api.tables import LAYOUTS
from tests.signing import Key, policy
from tests.unit.fakes import secret_data
from tests.unit.installed.installation import API, installed
from tests.unit.worker.controllers.artifact_harness import DAY, DENIED, HEALTHY, ArtifactHarness
from tests.unit.worker.fake_hub import COMMIT, FakeHub
from tests.unit.worker.harness import NAMESPACE

KEY = Key("release")
FILES = {"config.json": b"{}\n", "weights.bin": b"weights"}
SIGNED = f"{HEALTHY} True/Verified"
REFUSED = "False/NotSigned True/NotSigned"


class SignedHub(FakeHub):
    """A fake hub that serves the given files, and a `model.sig` that always signs `FILES`.

    Like Hugging Face, it lists a SHA-256 only for weights.
    """

    def __init__(self, files: Mapping[str, bytes]) -> None:
        super().__init__()
        signature = KEY.sign(FILES | {".cache/huggingface/lock": b""})
        self.files = {"model.sig": signature, ".gitattributes": b"*.bin", **files}
        self.entries = [self._entry(path, data) for path, data in self.files.items()]

    @staticmethod
    def _entry(path: str, data: bytes) -> ManifestEntry:
        if path.endswith(".bin"):
            return ManifestEntry(path, len(data), f"sha256:{hashlib.sha256(data).hexdigest()}")
        blob = hashlib.sha1(b"blob %d\0%b" % (len(data), data), usedforsecurity=False)
        return ManifestEntry(path, len(data), f"gitsha1:{blob.hexdigest()}")

    def read_file(
        self, repository: str, commit: str, entry: ManifestEntry, token: Token | None
    ) -> bytes:
        self._called(f"read {entry.path}", token)
        return self.files[entry.path]


def demand(run: ArtifactHarness, text: str) -> None:
    data = secret_data({SIGNATURE_POLICY.name: text, REFUSED_SOURCE.name: "Keep"})
    run.kube.put(SECRETS, {"metadata": {"name": SECRET_NAME, "namespace": NAMESPACE}, "data": data})
    run.settle()


def trusting(*keys: Key) -> str:
    return policy(*(key.signer for key in keys), namespaces=["team"])


@contextmanager
def running(hub: FakeHub, text: str = trusting(KEY)) -> Iterator[ArtifactHarness]:
    with ArtifactHarness(hub=hub) as run:
        demand(run, text)
        yield run


def message(run: ArtifactHarness) -> str:
    return str(run.body["status"]["conditions"][0]["message"])


@pytest.mark.parametrize("text", ["", policy(KEY.signer, namespaces=["other"])], ids=["none", "b"])
def test_no_signature_is_read_without_a_requirement(text: str) -> None:
    with running(SignedHub(FILES), text) as run:
        run.create()
        assert run.condition_summary == HEALTHY
        assert [call.split()[0] for call in run.hub.calls] == ["resolve", "list"]


def test_a_signature_is_verified_once_and_without_the_weights() -> None:
    with running(SignedHub(FILES)) as run:
        run.create()
        run.advance(DAY)
        assert run.condition_summary == SIGNED
        assert run.hub.calls[2:] == ["read model.sig", "read config.json", "probe org/model@cccc"]


def test_the_signer_is_not_read_from_a_message() -> None:
    """An artifact stays signed during a hub outage even if its condition's message is reworded."""
    with running(SignedHub(FILES)) as run:
        run.create()
        run.hub.down()
        body = run.body
        body["status"]["conditions"][-1]["message"] = "other words"
        run.kube.put(MODEL_ARTIFACTS, body)
        run.settle()
        assert run.condition_summary == SIGNED
        assert LAYOUTS["modelartifacts"].cells(run.body)[1].endswith("signed by release")


@pytest.mark.parametrize("revision", ["main", COMMIT])
def test_the_status_lists_the_new_signer_during_a_key_rotation(revision: str) -> None:
    """A new key's signature in a later commit adds its signer, if it signs the same files."""
    new = Key("next")
    hub = SignedHub(FILES)
    later = SignedHub({})

    def publish(files: Mapping[str, bytes]) -> None:
        later.files = {"model.sig": new.sign(files)}
        later.entries = [later._entry("model.sig", later.files["model.sig"])]

    def at_commit(method):
        own = getattr(hub, method)
        other = getattr(later, method)
        return lambda name, commit, *more: (own if commit == COMMIT else other)(name, commit, *more)

    with running(hub) as run:
        run.create({"huggingFace": {"repository": "org/model", "revision": revision}})
        hub.list_tree, hub.read_file = at_commit("list_tree"), at_commit("read_file")
        hub.resolve = lambda *_: "d" * 40
        publish(FILES | {"weights.bin": b"other"})
        demand(run, trusting(KEY, new))
        assert LAYOUTS["modelartifacts"].cells(run.body)[1].endswith("signed by release")
        publish(FILES)
        demand(run, trusting(KEY, new) + "\n# look again")
        assert LAYOUTS["modelartifacts"].cells(run.body)[1].endswith("signed by release and next")
        hub.down()
        demand(run, trusting(new))
        assert run.condition_summary == SIGNED
        assert run.resolved["revision"] == COMMIT


@pytest.mark.parametrize(
    ("attributes", "allowed", "why"),
    [(b"x", ".gitattributes", "no signed file"), (bytes(2 << 20), "*", "leaves out '.gitattr")],
    ids=["alone", "large"],
)
def test_weights_cannot_hide_under_a_name_that_is_exempt_from_signing(
    attributes: bytes, allowed: str, why: str
) -> None:
    with running(SignedHub(FILES | {".gitattributes": attributes})) as run:
        run.create(allowPatterns=[allowed])
        assert run.condition_summary == REFUSED
        assert why in message(run)


@pytest.mark.parametrize(
    ("attributes", "allowed", "after"),
    [(b"x", ".gitattributes", REFUSED), (bytes(2 << 20), "*", REFUSED), (b"x", "*", SIGNED)],
    ids=["alone", "large", "honest"],
)
def test_signers_recorded_by_an_earlier_release_are_verified_again(
    attributes, allowed, after
) -> None:
    """A Signed condition from an earlier release is not trusted without a new verification.

    That release exempted some file names from signing, whatever the files' size.
    """
    hub = SignedHub(FILES | {".gitattributes": attributes})
    with running(hub, "") as run:
        run.create(allowPatterns=[allowed])
        body, (signer,) = run.body, parse_policy(trusting(KEY)).signers
    signed = {"type": "Signed", "status": "True", "reason": "Verified", "message": signer.label}
    body["status"]["conditions"].append(body["status"]["conditions"][0] | signed)
    with ArtifactHarness(hub=hub) as run:
        demand(run, trusting(KEY))
        run.kube.put(MODEL_ARTIFACTS, body)
        for seconds in (DAY, 600, 600):
            run.advance(seconds)
            assert run.condition_summary == after


def test_seeking_a_second_signer_does_not_replace_the_check_of_access() -> None:
    """Revalidation reports AccessDenied even if its search for further signatures succeeds."""
    with running(SignedHub(FILES), trusting(KEY, Key("other"))) as run:
        run.create()
        run.hub.probe_error = DENIED
        run.advance(DAY)
        assert "True/AccessDenied" in run.condition_summary


@pytest.mark.parametrize(
    ("path", "why"), [("result.sigstore", "rename it"), (".kaggle/signing.json", "keyless")]
)
def test_a_signature_under_another_name_is_pointed_out(path: str, why: str) -> None:
    """The status explains why NGC's or Kaggle's signature file does not count as `model.sig`."""
    with running(FakeHub({"weights.bin": 1, path: 1})) as run:
        run.create()
        assert why in message(run)


@pytest.mark.parametrize(
    ("files", "path", "why"),
    [
        (FILES | {"modeling.py": b""}, "modeling.py", "leaves out 'modeling.py'"),
        (FILES | {"config.json": b"[]\n"}, "config.json", "'config.json' changed"),
        (FILES | {"weights.bin": b"other"}, "weights.bin", "'weights.bin' changed"),
        ({"weights.bin": b"weights"}, "config.json", "lacks the signed 'config.json'"),
    ],
)
def test_a_file_that_differs_from_the_signature_is_named(
    files: dict[str, bytes], path: str, why: str
) -> None:
    """The model resolves once the patterns exclude that file."""
    with running(SignedHub(files)) as run:
        run.create()
        assert run.condition_summary == REFUSED
        assert run.resolved == {}
        assert why in message(run)
    with running(SignedHub(files)) as run:
        run.create(ignorePatterns=[path, "model.sig"])
        assert run.condition_summary == SIGNED


def test_a_hub_cannot_show_the_signed_file_and_list_another() -> None:
    """A model does not resolve if the hub serves the signed file but lists another file's hash.

    Nodes verify downloads against the listing, so they would accept the unsigned file.
    """
    hub = SignedHub(FILES | {"config.json": b"[]\n"})
    hub.files |= FILES
    with running(hub) as run:
        run.create()
        assert not run.resolved
        assert "'config.json' differs from the source's listing" in message(run)


@pytest.mark.parametrize(("hub", "after"), [(SignedHub(FILES), SIGNED), (FakeHub(), REFUSED)])
def test_a_new_policy_applies_to_resolved_artifacts_until_it_is_removed(
    hub: FakeHub, after: str
) -> None:
    with running(hub, "") as run:
        run.create()
        demand(run, trusting(KEY))
        assert run.condition_summary == after
        demand(run, "")
        assert run.condition_summary.startswith(HEALTHY)


@pytest.mark.parametrize(
    "text", [trusting(), trusting(Key("release")), trusting(KEY)[:-1]], ids=["gone", "new", "cut"]
)
def test_a_withdrawn_key_revokes_without_the_hub(text: str) -> None:
    """A replaced key or invalid policy also revokes, even if refused sources are set to `Keep`."""
    with running(SignedHub(FILES)) as run:
        run.create()
        run.hub.down()
        demand(run, text)
        assert run.condition_summary.startswith("False/NotSigned")
        run.hub.error = DENIED
        for _ in range(3):
            run.advance(601)
            assert run.condition_summary.startswith("False/")
        run.hub.error = None
        demand(run, trusting(KEY))
        assert run.condition_summary == SIGNED


@pytest.mark.parametrize("policy_first", [True, False])
def test_an_expected_digest_is_no_fallback_where_signatures_are_required(
    *, policy_first: bool
) -> None:
    hub = SignedHub(FILES)
    hub.down()
    with running(hub, trusting(KEY) if policy_first else "") as run:
        run.create(expectedDigest=Manifest.of(hub.entries).digest)
        run.advance(61)
        assert bool(run.resolved) is not policy_first
        demand(run, trusting(KEY))
        for _ in range(3):
            assert run.condition_summary.startswith("False/")
            run.advance(61)
        hub.error = None
        run.advance(61)
        assert run.condition_summary == SIGNED


def test_an_image_source_is_refused_where_signatures_are_required() -> None:
    """An image has no file listing to compare with a signature."""
    with running(FakeHub(), "") as run:
        run.create({"image": {"reference": "registry.example/model@sha256:" + "0" * 64}})
        demand(run, trusting(KEY))
        assert run.condition_summary == REFUSED
        assert "a claim or an image cannot be checked" in message(run)
        demand(run, "")
        assert run.condition_summary == HEALTHY


def test_an_uploaded_model_is_refused_where_signatures_are_required() -> None:
    with running(FakeHub(), trusting(KEY)) as run:
        run.create({"uploaded": {"name": "local/m"}}, expectedDigest="sha256:" + "0" * 64)
        assert (run.condition_summary, run.resolved) == (REFUSED, {})
        demand(run, "")
        assert run.condition_summary.startswith(HEALTHY)
        demand(run, trusting(KEY))
        assert run.condition_summary.startswith(REFUSED)
        assert "an upload, a claim or an image cannot be checked" in message(run)


def test_a_signed_model_resolves_through_both_hub_clients() -> None:
    """Each client downloads `model.sig` in its own way."""
    with installed() as installation:
        client = installation.cluster.client
        files = FILES | {"model.sig": KEY.sign(FILES)}
        scope = installation.cluster.add_model_scope()
        installation.set_settings(
            {MODEL_SCOPE_ENDPOINT.name: scope.url, SIGNATURE_POLICY.name: policy(KEY.signer)}
        )
        installation.cluster.settle()
        for kind, hub in (("huggingFace", installation.hub), ("modelScope", scope)):
            hub.add_repository("acme/signed", files)
            metadata = {"name": kind.lower(), "namespace": "team-a"}
            spec = {"source": {kind: {"repository": "acme/signed"}}}
            client.create(
                {"apiVersion": API, "kind": "ModelArtifact", "metadata": metadata, "spec": spec}
            )
            installation.resolved(kind.lower(), "team-a")
            body = client.get(API, "ModelArtifact", kind.lower(), namespace="team-a")
            assert LAYOUTS["modelartifacts"].cells(body)[1].endswith(", signed by release")
