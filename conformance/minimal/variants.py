"""Variants of the minimal plugin that the contract allows: no rule may fail for them.

`python -m conformance.minimal.variants NAME` takes the flags of `plugin.py`. variants.toml names
the rule that `prove` runs against each.
"""

import shutil
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

import requests

from conformance.minimal import cluster, delivery, plugin
from conformance.minimal.delivery import Cache, Source

_PUBLISH: Final = "/csi.v1.Node/NodePublishVolume"


def list_by_folder() -> None:
    """List the repository folder by folder."""

    def listing(cache: Cache, hub: requests.Session, source: Source) -> list[delivery.Entry]:
        root = f"{source.endpoint}/api/models/{source.repository}/tree/{source.revision}"
        found, pages = [], [root]
        while pages:
            answer = delivery.checked(hub.get(pages.pop(), timeout=30))
            if "next" in answer.links:
                if not answer.links["next"]["url"].startswith(f"{source.endpoint}/"):
                    raise delivery.Failure("SourceUnavailable", "the next page is elsewhere")
                pages.append(answer.links["next"]["url"])
            for file in answer.json():
                if file["type"] == "directory":
                    pages.append(f"{root}/{quote(file['path'])}")
                    continue
                lfs = file.get("lfs")
                if lfs and "*" in lfs["oid"]:
                    raise delivery.Failure("AccessDenied", "the hub masks the digests")
                known = f"sha256:{lfs['oid']}" if lfs else f"gitsha1:{file['oid']}"
                found.append((known, file["size"], file["path"]))
        return sorted(found, key=lambda entry: entry[2].encode())

    delivery.listing = listing


def head_first() -> None:
    """Send a HEAD request before each download."""
    original = delivery.download

    def download(cache: Cache, hub: requests.Session, source: Source, *rest: Any) -> None:
        path = quote(rest[1][2])
        url = f"{source.endpoint}/{source.repository}/resolve/{source.revision}/{path}"
        hub.head(url, timeout=30)
        original(cache, hub, source, *rest)

    delivery.download = download  # type: ignore[assignment]


def locates_by_head() -> None:
    """Follow a file's redirects with HEAD, and fetch it from where they end."""
    get = requests.Session.get

    def get_located(hub: requests.Session, url: str, **options: Any) -> requests.Response:
        if not options.get("stream"):
            return get(hub, url, **options)
        found = delivery.checked(hub.head(url, allow_redirects=True, timeout=30))
        token = found.request.headers.get("Authorization")  # None keeps it from another host.
        return get(hub, found.url, headers={"Authorization": token}, **options)

    requests.Session.get = get_located  # type: ignore[assignment, method-assign]


def progress_in_kib() -> None:
    """Report progress in KiB, with two decimals."""
    original = plugin.METHODS[_PUBLISH]

    def publish(node: plugin.Node, call: plugin.Call) -> bytes:
        try:
            return original(node, call)
        except plugin.CsiError as answer:
            if answer.args[0] != "ABORTED":
                raise
            digest = plugin.table(call, plugin.CONTEXT)["manifestDigest"]
            attempt = node.cache.attempts[digest]
            received, size = (f"{n / 1024:.2f} KiB" for n in (attempt.received, attempt.size))
            message = f"materializing {digest}: {received} of {size} received"
            raise plugin.CsiError("ABORTED", message) from answer

    plugin.METHODS[_PUBLISH] = publish


def group_writable() -> None:
    """Leave files writable for the group: the mount is read-only."""
    original = delivery.download

    def download(*given: Any) -> None:
        original(*given)
        Path(given[-1]).chmod(0o664)

    delivery.download = download  # type: ignore[assignment]


def refusal_log() -> None:
    """Keep a log of refusals beside the models."""
    original = plugin.METHODS[_PUBLISH]

    def publish(node: plugin.Node, call: plugin.Call) -> bytes:
        try:
            return original(node, call)
        except plugin.CsiError as answer:
            with (node.cache.root / "journal").open("a") as log:
                print(*answer.args, file=log)
            raise

    plugin.METHODS[_PUBLISH] = publish


def late_discard() -> None:
    """Delete a corrupt file a second after reporting it."""
    original = shutil.rmtree

    def rmtree(path: Path, **options: Any) -> None:
        if path.parent.name == "partial":
            threading.Timer(1, original, (path,), options).start()
        else:
            original(path, **options)

    shutil.rmtree = rmtree  # type: ignore[assignment]


def invalid_argument() -> None:
    """Answer InvalidArgument to a request that is not for an ephemeral mount."""
    original = plugin.METHODS[_PUBLISH]

    def publish(node: plugin.Node, call: plugin.Call) -> bytes:
        try:
            return original(node, call)
        except plugin.CsiError as answer:
            if answer.args[1].startswith("the volume must be"):
                raise plugin.CsiError("INVALID_ARGUMENT", answer.args[1]) from answer
            raise

    plugin.METHODS[_PUBLISH] = publish


def authorizes_again() -> None:
    """Authorize a publish even if its target is already mounted."""
    original = plugin.METHODS[_PUBLISH]

    def publish(node: plugin.Node, call: plugin.Call) -> bytes:
        plugin.authorize(node, call)
        return original(node, call)

    plugin.METHODS[_PUBLISH] = publish


def slow_start() -> None:
    """Answer Unavailable for two seconds, as a plugin does while its caches are filling."""
    original = plugin.METHODS[_PUBLISH]
    first_call: list[float] = []

    def publish(node: plugin.Node, call: plugin.Call) -> bytes:
        first_call[:] = first_call or [node.cache.clock.now()]
        if node.cache.clock.now() < first_call[0] + 2:
            raise plugin.CsiError("UNAVAILABLE", "the artifacts have not been read yet")
        return original(node, call)

    plugin.METHODS[_PUBLISH] = publish


def validates_first() -> None:
    """Refuse a volume that is not ephemeral even during a slow start."""
    slow_start()
    when_started = plugin.METHODS[_PUBLISH]

    def publish(node: plugin.Node, call: plugin.Call) -> bytes:
        if plugin.table(call, plugin.CONTEXT).get("csi.storage.k8s.io/ephemeral") != "true":
            raise plugin.CsiError("INVALID_ARGUMENT", "the volume must be ephemeral")
        return when_started(node, call)

    plugin.METHODS[_PUBLISH] = publish


def names_the_target() -> None:
    """End every error with the target path, which holds the Pod's UID."""
    original = plugin.METHODS[_PUBLISH]

    def publish(node: plugin.Node, call: plugin.Call) -> bytes:
        try:
            return original(node, call)
        except plugin.CsiError as answer:
            code, message = answer.args
            raise plugin.CsiError(
                code, f"{message}: {plugin.text(call, plugin.TARGET)}"
            ) from answer

    plugin.METHODS[_PUBLISH] = publish


def reports_only_models() -> None:
    """Leave out of the status all that belongs to the level `reporting`."""
    whole = cluster.current_status
    cluster.current_status = lambda *given: {"models": whole(*given)["models"]}


def all_together() -> None:
    """Apply every other variant. A test may pass with each alone, and fail with two."""
    for variant in VARIANTS.values():
        if variant not in {all_together, slow_start}:  # validates_first includes the slow start.
            variant()


VARIANTS: Final[dict[str, Callable[[], None]]] = {
    variant.__name__: variant
    for variant in (
        list_by_folder,
        head_first,
        locates_by_head,
        progress_in_kib,
        group_writable,
        refusal_log,
        late_discard,
        invalid_argument,
        authorizes_again,
        slow_start,
        validates_first,
        names_the_target,
        reports_only_models,
        all_together,
    )
}

if __name__ == "__main__":
    VARIANTS[sys.argv.pop(1)]()
    plugin.main()
