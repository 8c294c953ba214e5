"""`gpustack-delivery pull`: downloads and verifies a model as a node does, without a cluster.

It writes plain files into a folder, or with --medium an export that `import` can read.
"""

import argparse
import logging
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext, suppress
from functools import cache, partial
from pathlib import Path
from typing import Final

from gpustack_delivery.api_types.manifest import Manifest, is_digest
from gpustack_delivery.api_types.node_store import ByteSource
from gpustack_delivery.causes import OF_COMMAND, with_remedy
from gpustack_delivery.cli.revisions import (
    Revision,
    add_source_arguments,
    hub_kind,
    list_revision,
    patterns_of,
    print_manifest,
    select,
    warn,
)
from gpustack_delivery.cli.source_urls import read_ca_file
from gpustack_delivery.cli.wait.display import Display, open_display
from gpustack_delivery.cli.wait.observing import Observation
from gpustack_delivery.decisions.artifacts.contents import name_some
from gpustack_delivery.decisions.node.reporting import format_size
from gpustack_delivery.decisions.readiness import Stage
from gpustack_delivery.decisions.setting_parsers import check_bandwidth, parse_bandwidth
from gpustack_delivery.download.cancellation import Cancellation
from gpustack_delivery.download.scheduler import Scheduler
from gpustack_delivery.download.source import Source
from gpustack_delivery.errors import (
    AttemptError,
    ConfigurationError,
    DeliveryError,
    DiskError,
    FailureReason,
    HostError,
    ResolutionReason,
    SourceError,
    as_host_error,
)
from gpustack_delivery.file_kinds import ARCHIVE_ENDINGS
from gpustack_delivery.host.linux import KernelDisk, SystemClock
from gpustack_delivery.host.memory import memory_limit_bytes
from gpustack_delivery.host.paths import is_dir, is_file, lexists
from gpustack_delivery.host.platforms import drop_from_page_cache
from gpustack_delivery.net.repeats import briefly
from gpustack_delivery.node.source_connections import SourceConnector
from gpustack_delivery.ports import Clock
from gpustack_delivery.sources.folder_checks import check_destination, check_folder, doubts
from gpustack_delivery.sources.folders import read_folder
from gpustack_delivery.store.ingest import Ingest
from gpustack_delivery.store.layout import LAYOUT, hex_of
from gpustack_delivery.store.markers import read_listing
from gpustack_delivery.store.media.plain_folders import (
    Filler,
    copy_if_matching,
    fill_folder,
    fill_medium,
)
from gpustack_delivery.store.media.pull_records import recall, remember
from gpustack_delivery.store.workers import Workers
from gpustack_delivery.terminal import add_output_argument, non_empty, progress_bar, whole_number

_SHOW_SECONDS: Final = 0.25

EXAMPLES: Final = """\
  gpustack-delivery pull Qwen/Qwen2.5-0.5B-Instruct ./qwen             # plain files
  gpustack-delivery pull Qwen/Qwen3-32B@main /media/disk --medium      # for `import`
  gpustack-delivery pull Qwen/Qwen3-32B ./export --medium --reuse ./qwen3  # from `hf download`
  gpustack-delivery pull Qwen/Qwen3-32B /mnt/nvme/try                  # how fast is this disk?
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags."""
    add = parser.add_argument
    add(
        "source",
        type=non_empty,
        metavar="SOURCE",
        help="a hub's REPOSITORY[@REVISION], s3://BUCKET/PREFIX, the URL of a folder in Azure "
        "Blob Storage, or oci://REGISTRY/PATH:TAG",
    )
    add("folder", type=non_empty, metavar="FOLDER", help="made if it is missing")
    add("--medium", action="store_true", help="write an export for `import`, not plain files")
    add(
        "--reuse",
        type=non_empty,
        metavar="DIR",
        help="copy the files of DIR that match the source, instead of downloading them; with "
        "--medium, the default is FOLDER. If DIR has the --expected-digest, no hub is needed",
    )
    add(
        "--overwrite",
        action="store_true",
        help="replace files of FOLDER that differ, and delete what another model's pull left",
    )
    add("--expected-digest", type=_digest, metavar="DIGEST", help="download nothing else")
    add(
        "--concurrency",
        type=whole_number(1, 64),
        default=64,
        metavar="N",
        help="the most open requests, 1 to 64 (default: %(default)s)",
    )
    add(
        "--bandwidth",
        type=_bandwidth,
        default=0,
        metavar="RATE",
        help="bytes per second, such as 20Mi (default: no limit)",
    )
    add("--direct-writes", action="store_true", help="keep the model out of Linux's page cache")
    add_source_arguments(parser)
    add("-q", "--quiet", action="store_true", help="print the digest alone")
    add_output_argument(parser)


def run(args: argparse.Namespace) -> int:
    """Download and verify the files, and print their manifest's digest."""
    # Silence the log. A failure is printed as one line at the end, and the progress display shows
    # any wait.
    logging.getLogger("gpustack_delivery").addHandler(logging.NullHandler())
    folder = _folder(args.folder, medium=args.medium)
    if args.reuse:
        _check_reused(Path(args.reuse), folder)
    request = repr((args.source, args.hub, args.endpoint, args.allow, args.ignore))
    source = _RequestedSource(args)
    commit, manifest = _choose_files(source, folder, request, args)
    clock = SystemClock()
    workers = Workers(KernelDisk(direct_writes=args.direct_writes), clock)
    conflict = None
    try:
        with nullcontext() if args.quiet or args.output else open_display(clock) as display:
            download = _Download(args, source, workers, display)
            download.show(Stage.WAITING, "checking what the folder has")
            waiting = partial(download.show, Stage.WAITING, "waiting for another pull")
            fill = partial(download.fill, manifest)
            filler = Filler(workers, fill, waiting, request, args.overwrite)
            if args.medium:
                _export(folder, commit, manifest, filler)
            else:
                conflict = fill_folder(folder, manifest, filler, source.leaves_out)
            if commit and (args.expected_digest or _names_commit(args.source, commit)):
                remember(folder, request, commit, manifest, workers)
            download.show(Stage.READY, download.summary(manifest))
    except SourceError:
        if download.not_reused:
            warn(f"the source is needed for {download.not_reused}")
        raise
    except DiskError as error:
        raise _unwritable(folder, error) from error
    except AttemptError as error:
        raise _download_failed(error, source.sent) from error
    except HostError as error:
        if isinstance(error.__cause__, OSError):  # a failed sync, whose message speaks of a node
            raise _unwritable(folder, error) from error
        raise
    except OSError as error:
        raise _unwritable(folder, error) from error
    if download.not_reused:  # said only now, because the progress display would erase it
        warn(f"downloaded {download.not_reused}")
    warn(conflict)
    print_manifest(manifest, args, revision=commit)
    return 0


def _export(folder: Path, commit: str | None, manifest: Manifest, filler: Filler) -> None:
    if commit is None:
        # Once FOLDER holds part of an export, it no longer hashes to the digest.
        remember(folder, filler.request, "", manifest, filler.workers)
    fill_medium(folder, manifest, filler)


def _names_commit(source: str, commit: str) -> bool:
    return source.lower().endswith(f"@{commit}")


def _download_failed(error: AttemptError, credential_note: str) -> HostError:
    why = str(error)
    if error.detail:
        why += f" ({error.detail})"
    if error.reason is FailureReason.ACCESS_DENIED:
        why += credential_note
    why = with_remedy(why, error.cause, OF_COMMAND)
    return HostError(f"{why}; what has arrived is kept for the next run")


class _RequestedSource:
    """The source to pull from; lists its files on first use, and caches the result or the error.

    A folder that is already complete may need no request at all.
    """

    def __init__(self, args: argparse.Namespace) -> None:
        self._args = args
        self._listed: tuple[Revision, Manifest] | None = None
        self._error: SourceError | None = None
        self.sent = ""

    def listing(self, digest: str | None) -> tuple[Revision, Manifest]:
        if self._error:
            raise self._error
        if self._listed is None:
            try:
                revision = list_revision(self._args, folders=False)
            except SourceError as error:
                self._error = error
                raise
            self._listed = revision, select(self._args, revision.entries, revision.paths)
            self.sent = revision.sent
        _, manifest = self._listed
        found = manifest.digest
        if digest is not None and digest != found:
            message = f"the files of {self._args.source} have an unexpected digest, {found}"
            raise SourceError(ResolutionReason.DIGEST_MISMATCH, message)
        return self._listed

    def leaves_out(self, path: str) -> bool:
        """Return whether the patterns leave out a path that the source has, as far as is known."""
        may_have = self._listed is None or path in self._listed[0].paths
        return may_have and not patterns_of(self._args).keeps(path)


def _choose_files(
    source: _RequestedSource, folder: Path, request: str, args: argparse.Namespace
) -> tuple[str | None, Manifest]:
    """Return the commit, or None if it is unknown, and the manifest of the files to download.

    The manifest that an earlier pull recorded is reused if the user named its digest or commit.
    Local files with the expected digest take the place of a source that fails, refuses the model or
    has other files. The source is asked first, because that is quicker than hashing a folder.
    """
    digest = args.expected_digest
    known = recall(folder, request)
    if known:
        commit, manifest = known
        if digest == manifest.digest or (not digest and _names_commit(args.source, commit)):
            return commit or None, manifest
    local = cache(lambda: _local_manifest(folder, request, digest, args) if digest else None)
    hashing = threading.Lock()  # a listing has several threads

    def has_fallback() -> bool:
        with hashing:
            return local() is not None

    try:
        with briefly(has_fallback):
            revision, manifest = source.listing(digest)
    except DeliveryError as error:
        found = local()
        if found is None:
            raise
        warn(f"local files have the expected digest, so this is ignored: {error}")
        return None, found
    return revision.commit, manifest


def _local_manifest(
    folder: Path, request: str, digest: str, args: argparse.Namespace
) -> Manifest | None:
    """Return the manifest with a digest from the destination or the `--reuse` folder, or None."""
    exported = read_listing(folder / hex_of(digest), digest) if args.medium else None
    if exported:
        return exported
    if not (args.medium and args.reuse):  # such an export takes no files from its own folder
        with suppress(DeliveryError):
            manifest = _hash_folder(folder, args)
            if manifest.digest == digest:
                return manifest
    if not args.reuse:
        return None
    # The digest of a bucket's or a registry's files cannot be computed from the files alone.
    known = recall(Path(args.reuse), request)
    if known and known[1].digest == digest:
        return known[1]
    return _reused_manifest(Path(args.reuse), digest, args)


def _reused_manifest(reused: Path, digest: str, args: argparse.Namespace) -> Manifest | None:
    """Return the `--reuse` folder's manifest if it has the digest; else warn and return None."""
    problem = f"{reused} cannot take the source's place"
    try:
        manifest = _hash_folder(reused, args)
    except DeliveryError as error:
        warn(f"{problem}: {error}")
        return None
    if manifest.digest == digest:
        return manifest
    warn(f"{problem}: with these patterns, its files have the digest {manifest.digest}")
    for doubt in doubts(reused, [entry.path for entry in manifest.entries], hub_kind(args)):
        warn(doubt)
    return None


def _hash_folder(folder: Path, args: argparse.Namespace) -> Manifest:
    with progress_bar("hashing") as show_progress:
        entries = []
        for entry in read_folder(
            folder, patterns_of(args), hub_kind(args), on_progress=show_progress
        ):
            entries.append(entry)
            if args.direct_writes:
                drop_from_page_cache(folder / entry.path)
        return Manifest.of(entries)


def _unwritable(folder: Path, error: BaseException) -> HostError:
    while not isinstance(error, OSError) and error.__cause__:
        error = error.__cause__
    why = getattr(error, "strerror", None) or error
    return HostError(f"{folder} cannot be written: {why}")


class _Download:
    """Downloads the files of an ingest from their source, and shows the progress."""

    def __init__(
        self,
        args: argparse.Namespace,
        source: _RequestedSource,
        workers: Workers,
        display: Display | None,
    ) -> None:
        self._args = args
        self._source = source
        self._display = display
        self._clock = workers.clock
        self._hashing = workers.hashing
        self._received_bytes = 0
        self._seconds = 0.0
        self.not_reused = ""
        self._delay = ""

    def fill(self, manifest: Manifest, ingest: Ingest) -> None:
        if self._args.reuse or self._args.medium:
            self._copy_from(Path(self._args.reuse or self._args.folder), ingest)
        if ingest.complete():
            return
        revision, _ = self._source.listing(manifest.digest)
        began = self._clock.monotonic()
        total_bytes = ingest.manifest.size_bytes
        scheduler = Scheduler(
            self._clock,
            concurrency=self._args.concurrency,
            bytes_per_second=self._args.bandwidth,
            memory_limit_bytes=memory_limit_bytes(),
        )
        with (
            _origin(revision, self._args.ca_file, self._clock) as origin,
            scheduler.fill(ingest, origin, self, Cancellation()) as transfer,
        ):
            transfer.use((), origin=True)
            while not transfer.wait(_SHOW_SECONDS):
                text = self._delay or f"downloading {self.not_reused}".rstrip()
                self.show(Stage.WAITING, text, ingest.held_bytes(), total_bytes)
            transfer.finish()
            self._received_bytes = transfer.received_bytes
        self._seconds = self._clock.monotonic() - began

    def _copy_from(self, folder: Path, ingest: Ingest) -> None:
        text = f"copying from {folder}"
        total_bytes = ingest.manifest.size_bytes
        show_at = self._clock.monotonic()
        for entry in ingest.missing():
            with suppress(OSError):  # a file that cannot be read is downloaded
                if is_file(folder / entry.path):
                    now = self._clock.monotonic()
                    if now >= show_at:
                        show_at = now + _SHOW_SECONDS
                        self.show(Stage.WAITING, text, ingest.held_bytes(), total_bytes)
                    copy_if_matching(folder / entry.path, entry, ingest, self._hashing)
                    if self._args.direct_writes:
                        drop_from_page_cache(folder / entry.path)
        if not self._args.reuse:
            return
        names = name_some(entry.path for entry in ingest.missing())
        if names:
            self.not_reused = f"what is missing, unreadable or different in {folder}: {names}"

    def show(self, stage: Stage, text: str, done_bytes: int = 0, total_bytes: int = 0) -> None:
        if self._display is not None:
            self._display.show(
                [Observation(self._args.source, stage, text, done_bytes, total_bytes)]
            )

    def summary(self, manifest: Manifest) -> str:
        verified = f"{format_size(manifest.size_bytes)} verified"
        if not self._received_bytes:
            return f"{verified}, nothing to download"
        speed = format_size(round(self._received_bytes / self._seconds))
        received = format_size(self._received_bytes)
        return f"{verified}, {received} downloaded in {self._seconds:.1f} s, {speed}/s"

    def received(self, source: ByteSource, size_bytes: int) -> None:
        self._delay = ""

    def discarded(self, source: ByteSource | None, size_bytes: int) -> None:
        """Ignore a report of discarded bytes, which the displayed progress already excludes."""

    def delayed(self, why: str, until: float) -> None:
        self._delay = why


@contextmanager
def _origin(revision: Revision, ca_file: str, clock: Clock) -> Iterator[Source]:
    with closing(SourceConnector(clock)(revision.access, read_ca_file(ca_file))) as connection:
        client = connection.client(revision.kind)
        repository = revision.repository
        url_of = partial(client.file_url, repository, revision.commit)
        yield connection.origin(url_of, partial(client.signer, repository, revision.token))


def _folder(text: str, *, medium: bool) -> Path:
    folder = Path(text)
    try:
        if "://" in text:
            raise ConfigurationError(
                f"{text!r} is a URL: pull into a local folder, and upload that"
            )
        layout = folder / "layout"
        if is_file(layout) and layout.read_bytes() == LAYOUT:
            raise ConfigurationError(
                f"{text!r} is the plugin's cache: pull with --medium elsewhere, and import that"
            )
        if is_dir(folder):
            if not medium:
                check_destination(folder)
            return folder
        if text == "-" or text.lower().endswith(ARCHIVE_ENDINGS):
            raise ConfigurationError(f"{text!r} names an archive: pull into a folder, and tar that")
        if lexists(folder):
            raise ConfigurationError(f"{text!r} is not a folder")
    except OSError as error:
        raise ConfigurationError(f"{text!r} cannot be accessed: {error.strerror}") from None
    return folder


def _check_reused(reused: Path, destination: Path) -> None:
    with as_host_error(f"{str(reused)!r} cannot be read"):
        # An earlier run of the same command may have made the destination an export.
        if not (is_dir(reused) and is_dir(destination) and reused.samefile(destination)):
            check_folder(reused)


def _bandwidth(text: str) -> int:
    try:
        problem = check_bandwidth(text)
    except ValueError as error:
        problem = str(error)
    if problem:
        raise argparse.ArgumentTypeError(f"{text!r} {problem}")
    return parse_bandwidth(text)


def _digest(text: str) -> str:
    if not is_digest(text):
        raise argparse.ArgumentTypeError(f"must be sha256: and 64 hex digits: {text!r}")
    return text
