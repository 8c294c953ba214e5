"""What a command can ask of a cache's owner. Each request and each reply is one line of JSON.

Every request is safe to repeat, because a command sends it again if the plugin dies before it has
replied. A request with an unknown name or field comes from another release, and is refused.
"""

from collections.abc import Callable
from typing import Annotated, NoReturn

import msgspec

from gpustack_delivery.decisions.node.room import Room
from gpustack_delivery.store.markers import CopyId
from gpustack_delivery.store.planning import Verdict

Digest = Annotated[str, msgspec.Meta(pattern=r"\Asha256:[0-9a-f]{64}\Z")]


class _Request(msgspec.Struct, frozen=True, tag=True, forbid_unknown_fields=True):
    pass


class Ping(_Request, frozen=True):
    """Do nothing, which shows that the owner takes requests."""


class StopDownload(_Request, frozen=True):
    """Stop a digest's download, which then waits for as long as the import holds its folder."""

    digest: Digest


class Publish(_Request, frozen=True):
    """A request to publish a finished import. The reply says if it can be mounted.

    A tree that is already published and passes its check stays, unless it is the copy `replaces`.
    """

    digest: Digest
    replaces: CopyId | None = None


class Confirm(_Request, frozen=True):
    """A request to check that a tree can be mounted, and if so to mark it as used."""

    digest: Digest


class MakeRoom(_Request, frozen=True):
    """Reserve what a running import has yet to write, as for a download. It fails without room."""

    digest: Digest
    room: Room


class RestorePermissions(_Request, frozen=True):
    """Restore the modes and owners of a tree's files."""

    digest: Digest


class ReportDamage(_Request, frozen=True):
    """A request to flag or discard a damaged tree, so that it is not mounted again."""

    digest: Digest
    copy: CopyId
    damage: str
    wrong_files: list[str]
    discard: bool


class ReportUnreadable(_Request, frozen=True):
    """A request that the plugin soon hash a tree that a command could not read.

    The plugin can tell a temporary error from a permanent one.
    """

    digest: Digest


class RemoveTree(_Request, frozen=True):
    """Delete a model and its damaged copies, unless it is mounted or pinned."""

    digest: Digest


class RemovePartial(_Request, frozen=True):
    """Delete a partial download, unless it is running."""

    digest: Digest


Request = (
    Ping
    | StopDownload
    | Publish
    | Confirm
    | MakeRoom
    | RestorePermissions
    | ReportDamage
    | ReportUnreadable
    | RemoveTree
    | RemovePartial
)


class Reply(msgspec.Struct, frozen=True):
    """The result of a request.

    Args:
        mountable: the answer to `Publish` and `Confirm`.
        verdicts: the answer to `RemoveTree` and `RemovePartial`.
        error: why the request has failed, or "".
        temporary: whether to send the failed request again, as when the plugin is starting.
    """

    mountable: bool = False
    verdicts: tuple[Verdict, ...] = ()
    error: str = ""
    temporary: bool = False

    def __bool__(self) -> NoReturn:
        # `if ask(Confirm(digest))` would hold for a tree that cannot be mounted too.
        raise TypeError("a Reply has no truth value: read `mountable` or `verdicts`")


Ask = Callable[[Request], Reply]
"""Has the holder of the cache's lock carry out a request, or raises; see `OwnerClient.ask`."""
