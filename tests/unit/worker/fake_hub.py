"""An in-memory `ports.SourceClient`."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress

from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.api_types.node_store import SourceAccess
from gpustack_delivery.api_types.patterns import EVERYTHING, FileSelection, Patterns
from gpustack_delivery.api_types.sources import SourceKind
from gpustack_delivery.causes import Cause
from gpustack_delivery.errors import ResolutionReason, SourceError
from gpustack_delivery.net.open_requests import current_request
from gpustack_delivery.ports import SourceClient
from gpustack_delivery.redaction import Token

COMMIT = "c" * 40


class FakeHub(SourceClient):
    """A hub with configurable results that records its calls."""

    def __init__(self, files: Mapping[str, bytes | int] | None = None) -> None:
        self.entries = [
            ManifestEntry(path, size if isinstance(size, int) else len(size), "gitsha1:" + "0" * 40)
            for path, size in (files or {"config.json": 2, "weights.bin": 98}).items()
        ]
        self.error: SourceError | None = None
        self.probe_error: SourceError | None = None
        self.accepted = True
        self.calls: list[str] = []
        self.tokens: list[Token | None] = []
        self.opened: list[tuple[SourceKind, SourceAccess, str]] = []

    @contextmanager
    def open(self, kind: SourceKind, access: SourceAccess, ca_pem: str) -> Iterator[SourceClient]:
        """Open this hub; implements `hubs.OpenSourceClient`."""
        self.opened.append((kind, access, ca_pem))
        yield self

    def down(self) -> None:
        """Fail all further calls with HTTP 503."""
        reason = ResolutionReason.SOURCE_UNAVAILABLE
        self.error = SourceError(reason, "HTTP 503", answered=False).because(Cause.SERVER_ERROR)

    def resolve(self, repository: str, revision: str, token: Token | None) -> str:
        """Record the call, and return `COMMIT` for any revision."""
        self._called(f"resolve {repository}@{revision}", token)
        return COMMIT

    def list_tree(
        self,
        repository: str,
        commit: str,
        token: Token | None,
        selection: FileSelection | None = None,
    ) -> tuple[ManifestEntry, ...]:
        """Record the call, and return the configured files that `selection` includes."""
        self._called(f"list {repository}@{commit[:4]}", token)
        takes = (selection or FileSelection()).takes
        return tuple(entry for entry in self.entries if takes(entry.path))

    def probe(
        self, repository: str, commit: str, token: Token | None, patterns: Patterns = EVERYTHING
    ) -> None:
        """Record the access check, and raise `error` or `probe_error` if one is set."""
        self._called(f"probe {repository}@{commit[:4]}", token)
        if self.probe_error is not None:
            raise self.probe_error

    def accepts(self, token: Token) -> bool:
        """Record the token check, and return `accepted`."""
        self._called("accepts", token)
        return self.accepted

    def file_url(self, repository: str, commit: str, entry: ManifestEntry) -> str:
        """Refuse: the worker downloads no weights."""
        raise NotImplementedError

    def read_file(
        self, repository: str, commit: str, entry: ManifestEntry, token: Token | None
    ) -> bytes:
        """Fail, because this hub serves no file contents."""
        raise NotImplementedError

    def signer(self, repository: str, token: Token | None) -> None:
        """Fail, because this hub signs no requests."""
        raise NotImplementedError

    def _called(self, call: str, token: Token | None) -> None:
        self.calls.append(call)
        self.tokens.append(token)
        if self.error is not None:
            raise self.error


class HugeHub(FakeHub):
    """A hub whose probes read a listing of 2 MiB, and that answers no aborted operation."""

    def _called(self, call: str, token: Token | None) -> None:
        operation = current_request()
        assert operation
        if call.startswith("probe"):
            with suppress(OSError):
                operation.received(2 << 20)
        if operation.aborted:
            raise SourceError(ResolutionReason.SOURCE_UNAVAILABLE, "aborted")
        super()._called(call, token)
