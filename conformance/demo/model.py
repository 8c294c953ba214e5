"""The model that the demo delivers: a repository on a hub, or a folder on an emulated one.

It is listed before anything starts, so that wrong input ends in one line, the disk can be chosen
by its size, and the cluster's results have something to be compared with.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Self

from gpustack_delivery.api_types.manifest import Manifest
from gpustack_delivery.api_types.node_store import SourceAccess
from gpustack_delivery.api_types.patterns import EVERYTHING, FileSelection, Patterns
from gpustack_delivery.api_types.resources import Json
from gpustack_delivery.api_types.sources import SourceKind
from gpustack_delivery.decisions.addresses import is_repository, unserved_kind
from gpustack_delivery.decisions.admission import validate_artifact
from gpustack_delivery.decisions.artifacts.needed_files import describe_patterns
from gpustack_delivery.decisions.pasted_addresses import read_pasted
from gpustack_delivery.decisions.settings import HUGGING_FACE_ENDPOINT, MODEL_SCOPE_ENDPOINT
from gpustack_delivery.errors import ConfigurationError, ResolutionReason, SourceError
from gpustack_delivery.net.slow_servers import SlowServers
from gpustack_delivery.redaction import Token
from gpustack_delivery.sources.folders import list_folder, read_folder, read_pointer
from gpustack_delivery.sources.hub_environment import read_authorities, read_endpoint, read_login
from gpustack_delivery.terminal import progress_bar
from gpustack_delivery.worker.source_clients import open_source_client

EMULATED_REPOSITORY: Final = "demo/model"
_KIND: Final = SourceKind.HUGGING_FACE
_FLAGS: Final = {"allowPatterns": "--allow", "ignorePatterns": "--ignore"}


@dataclass(frozen=True, slots=True)
class Selection:
    """A repository, a revision, and the patterns that choose among its files."""

    repository: str
    revision: str
    patterns: Patterns

    @classmethod
    def parse(cls, text: str, patterns: Patterns) -> Self:
        """Read `REPOSITORY[@REVISION]`.

        Raises:
            ConfigurationError: the webhook would deny such an artifact.
        """
        repository, at, revision = text.partition("@")
        if not is_repository(repository):
            raise ConfigurationError(
                f"{text!r:.200} is not a repository such as OWNER/NAME: {_advice(text)}"
            )
        if at and not revision:
            raise ConfigurationError(f"{text!r} names no revision after its @")
        selection = cls(repository, revision or _KIND.default_revision, patterns)
        for denial in validate_artifact(selection.to_spec(), image_volumes=False):
            flags = (flag for field, flag in _FLAGS.items() if field in denial.field)
            wrong = next(flags, f"the revision of {text!r:.200}")
            raise ConfigurationError(f"{wrong} {denial.message}")
        return selection

    def __str__(self) -> str:
        return f"{self.repository}@{self.revision}"

    def to_spec(self, secret: str = "") -> Json:
        """Return the spec of a ModelArtifact, with the name of its token's Secret if it has one."""
        source: Json = {"repository": self.repository, "revision": self.revision}
        if secret:
            source["secretRef"] = {"name": secret}
        lists = {"allowPatterns": self.patterns.allow, "ignorePatterns": self.patterns.ignore}
        return {"source": {"huggingFace": source}} | {
            field: list(patterns) for field, patterns in lists.items() if patterns
        }


@dataclass(frozen=True, slots=True)
class RemoteHub:
    """Hugging Face or a mirror of it, as the user's environment describes it."""

    endpoint: str
    token: Token | None
    ca_pem: str | None

    @classmethod
    def of_environment(cls, environment: Mapping[str, str]) -> Self:
        """Read the environment variables that `huggingface_hub` uses.

        Raises:
            ConfigurationError: one of them cannot be used.
        """
        endpoint = read_endpoint(_KIND, environment) or HUGGING_FACE_ENDPOINT.default
        return cls(endpoint, read_login(_KIND, environment).token, read_authorities(environment))


@dataclass(frozen=True, slots=True)
class Model:
    """The model to deliver, and its source: a real hub, or a folder on an emulated hub.

    `note` names patterns that match no file.
    """

    selection: Selection
    manifest: Manifest
    origin: RemoteHub | Path
    note: str


def open_repository(selection: Selection, hub: RemoteHub) -> Model:
    """List a repository, and check that its files may be downloaded.

    Raises:
        SourceError: the hub refused or failed; `answered` is false if it cannot be reached.
        ConfigurationError: the patterns keep no file, or a proxy's URL is invalid.
    """
    access = SourceAccess(
        hugging_face_endpoint=hub.endpoint, model_scope_endpoint=MODEL_SCOPE_ENDPOINT.default
    )
    taken = FileSelection(selection.patterns)
    try:
        # Wait less than the commands do, so that the demo falls back quickly without a hub.
        with open_source_client(_KIND, access, hub.ca_pem, slow_servers=SlowServers()) as client:
            commit = client.resolve(selection.repository, selection.revision, hub.token)
            client.probe(selection.repository, commit, hub.token, EVERYTHING)
            listed = client.list_tree(selection.repository, commit, hub.token, taken)
    except SourceError as error:
        raise _explained(error, selection, hub) from None
    manifest = Manifest.of(listed)
    note = describe_patterns(selection.patterns, taken.paths) or ""
    if not manifest.entries:
        raise ConfigurationError(f"{selection} holds no file that the patterns keep. {note}")
    return Model(selection, manifest, hub, note)


def open_folder(path: Path, patterns: Patterns) -> Model:
    """Return the model in a local folder, after hashing its files.

    Symbolic links are followed, because a snapshot of `huggingface_hub` consists of them.

    Raises:
        ConfigurationError: it is missing, empty, not a directory, or holds a name or a kind of file
            that no repository can hold.
        HostError: something in it cannot be read.
    """
    selection = Selection.parse(EMULATED_REPOSITORY, patterns)
    try:
        with progress_bar("hashing") as show_progress:
            manifest = Manifest.of(read_folder(path, patterns, on_progress=show_progress))
    except SourceError as error:
        raise ConfigurationError(f"--model-dir: {error}: rename it") from error
    for entry in manifest.entries:
        if read_pointer(path / entry.path):
            raise ConfigurationError(
                f"--model-dir: {entry.path!r} is a pointer of Git LFS and not the file itself: "
                "run `git lfs pull` in the folder"
            )
    paths = list_folder(path, _KIND, patterns)
    if not paths:
        raise ConfigurationError(f"--model-dir: {str(path)!r} holds no file")
    note = describe_patterns(patterns, paths) or ""
    if not manifest.entries:
        raise ConfigurationError(f"the patterns keep no file. {note}")
    return Model(selection, manifest, path, note)


def _advice(text: str) -> str:
    kind = unserved_kind(text)
    if kind:
        return f"it {kind}"
    pasted = read_pasted(text)
    if pasted and (pasted.server or pasted.hub not in {None, _KIND}):
        return "name one at Hugging Face, or at the mirror that HF_ENDPOINT names"
    if pasted and not text.startswith(("/", ".", "~")):
        return f"perhaps {pasted.for_command(_KIND)}"
    return "name one, or a folder with --model-dir"


def _explained(error: SourceError, selection: Selection, hub: RemoteHub) -> SourceError:
    """Return a copy of an error whose message names the hub and, for a denial, what to do."""
    message = f"{selection} at {hub.endpoint}: {error}"
    if not error.answered:
        message = f"{hub.endpoint} cannot be reached ({error})"
    elif error.reason is ResolutionReason.ACCESS_DENIED:
        advice = "set HF_TOKEN if it is private or gated"
        if hub.token:
            advice = "that your token (HF_TOKEN, or the login of `hf`) is valid and has access"
        message += f": check the name, and {advice}"
    return SourceError(error.reason, message, answered=error.answered)
