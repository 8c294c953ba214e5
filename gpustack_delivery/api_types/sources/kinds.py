"""The kinds of source. Each has one record with everything specific to it except its client."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, Final, Self

from gpustack_delivery.api_types.sources import buckets, containers, credentials, registries
from gpustack_delivery.redaction import Token


class SourceKind(StrEnum):
    """The kinds of remote source, by the name of their member in `spec.source`."""

    HUGGING_FACE = "huggingFace"
    MODEL_SCOPE = "modelScope"
    S3 = "s3"
    OCI = "oci"
    AZURE_BLOB = "azureBlob"

    @property
    def record(self) -> KindRecord:
        """Return the properties of this kind of source."""
        return _RECORDS[self]

    @property
    def default_revision(self) -> str:
        """Return the revision of a source that names none."""
        return self.record.default_revision

    @property
    def is_model_hub(self) -> bool:
        """Return whether this is Hugging Face or ModelScope, rather than a bucket or a registry.

        Only model hubs support Engine delivery and the fallback to an expected digest.
        """
        return self.record.endpoint_options is None


@dataclass(frozen=True, slots=True)
class RemoteSource:
    """A repository at a revision, which nodes download; `secret_name` is empty for public access.

    The format of `repository` and `revision` depends on the kind of source.
    """

    kind: SourceKind
    repository: str
    revision: str = ""
    secret_name: str = ""

    @classmethod
    def from_wire(cls, kind: SourceKind, member: Mapping[str, Any]) -> Self:
        """Read a member of `spec.source`."""
        repository, revision = kind.record.read_address(member)
        if revision is None:
            revision = kind.default_revision
        return cls(kind, repository, revision, (member.get("secretRef") or {}).get("name", ""))

    @property
    def model_name(self) -> str:
        """Return the OWNER/NAME under which loaders look for the model: the last two segments."""
        return "/".join(self.repository.split("/")[-2:])

    def credential(self, secret: Mapping[str, str]) -> Token | None:
        """Return this source's credential from the data of a Secret, None if that has none."""
        return self.kind.record.secret.read(secret, self.repository)


def _read_repository(member: Mapping[str, Any]) -> tuple[str, str | None]:
    return member.get("repository", ""), member.get("revision")


@dataclass(frozen=True, slots=True, kw_only=True)
class KindRecord:
    """The properties of one kind of source.

    Args:
        title: the source's name in messages.
        access_field: the field of `SourceAccess` that has the source's endpoints.
        secret: how a Secret holds the source's credential.
        read_address: returns the repository and the optional revision of a `spec.source` member.
        default_revision: the revision of a source that names none.
        aliases: maps other host names of the public hub to its canonical host name.
        token_variable: the environment variable from which the hub's official client reads a token.
        client_files: the files that the official client leaves in a downloaded model's folder.
        endpoint_options: None for a model hub, which has one endpoint. Other kinds have a list of
            servers in their Setting; this maps each option of a server to a regular expression.
        address_problems: for those other kinds, yields each invalid field of a `spec.source` member
            with its error message.
        layout: set only for a bucket or a container; it says how their folders are named.
        overwritten: set only if the files can change after resolution, as in a bucket. It is the
            message that explains a mismatch and what to do about it.
    """

    title: str
    access_field: str
    secret: credentials.SecretFormat = credentials.BEARER_TOKEN
    read_address: Callable[[Mapping[str, Any]], tuple[str, str | None]] = _read_repository
    default_revision: str = ""
    aliases: Mapping[str, str] = field(default_factory=dict)
    token_variable: str = ""
    client_files: frozenset[str] = frozenset()
    endpoint_options: Mapping[str, str] | None = None
    address_problems: Callable[[Mapping[str, Any]], Iterable[tuple[str, str]]] = lambda _member: ()
    layout: buckets.Layout | None = None
    overwritten: str = ""


_OVERWRITTEN: Final = (
    "an object or its checksum file was overwritten, or that file is wrong; write it anew "
    "and create another ModelArtifact"
)
_RECORDS: Final = {
    SourceKind.HUGGING_FACE: KindRecord(
        title="Hugging Face",
        access_field="hugging_face_endpoint",
        default_revision="main",
        aliases={"hf.co": "huggingface.co"},
        token_variable="HF_TOKEN",  # noqa: S106 - a variable's name
        client_files=frozenset({".git", ".cache/huggingface"}),
    ),
    SourceKind.MODEL_SCOPE: KindRecord(
        title="ModelScope",
        access_field="model_scope_endpoint",
        default_revision="master",
        aliases={"modelscope.cn": "www.modelscope.cn", "modelscope.ai": "www.modelscope.ai"},
        token_variable="MODELSCOPE_API_TOKEN",  # noqa: S106 - a variable's name
        client_files=frozenset({".git", ".msc", ".mdl", ".mv", "._____temp"}),
    ),
    SourceKind.S3: KindRecord(
        title="S3",
        access_field="s3_endpoints",
        secret=buckets.ACCESS_KEY,
        read_address=buckets.LAYOUT.read_address,
        client_files=frozenset({".git", ".cache/huggingface"}),
        endpoint_options={
            "region": buckets.REGION,
            "addressing": "path|virtual",
            "sts": buckets.STS_URL,
            "audience": buckets.AUDIENCE,
        },
        address_problems=buckets.LAYOUT.address_problems,
        layout=buckets.LAYOUT,
        overwritten=_OVERWRITTEN,
    ),
    SourceKind.OCI: KindRecord(
        title="OCI",
        access_field="oci_registries",
        secret=registries.LOGIN,
        read_address=registries.read_address,
        default_revision="latest",
        endpoint_options={"host": registries.HOST_PATTERN},
        address_problems=registries.address_problems,
    ),
    SourceKind.AZURE_BLOB: KindRecord(
        title="Azure Blob Storage",
        access_field="azure_accounts",
        secret=containers.CREDENTIAL,
        read_address=containers.LAYOUT.read_address,
        endpoint_options={
            "addressing": "path|virtual",
            "sts": buckets.STS_URL,
            "audience": buckets.AUDIENCE,
        },
        address_problems=containers.LAYOUT.address_problems,
        layout=containers.LAYOUT,
        overwritten=_OVERWRITTEN,
    ),
}

HOST_ALIASES: Final = {
    alias: host for record in _RECORDS.values() for alias, host in record.aliases.items()
}
"""The aliases of all public hubs."""
