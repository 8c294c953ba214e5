"""Steps and checks that the plugin's tests share.

An argument `what` says what the test has done. A failure's message begins with it.
"""

import zlib
from typing import Final

from emulator.contracts import Json
from spec_tests.conditions import ATTEMPT_SECONDS, retry_at
from spec_tests.contract import METADATA_BYTES, ExpectedFile, ExpectedTree, pseudo_random
from spec_tests.nodes import SpecNode
from spec_tests.observe import CsiResult, PublishCall, files_containing
from spec_tests.pods import Artifact
from spec_tests.scenario import World

MEGABYTE: Final = 1_000_000
DISK: Final = 10 * MEGABYTE
"""The size of a small cache, of which the default high watermark allows 8 MB."""


def content_of(path: str, size: int | None = None) -> bytes:
    """Return content that no other path has; by default 2,000 to 6,000 bytes, by the path."""
    seed = zlib.crc32(path.encode())
    return pseudo_random(2000 + seed % 4001 if size is None else size, seed)


def model(world: World, name: str, *sizes: int, namespace: str = "team-a") -> Artifact:
    """Create an artifact with files of these sizes in bytes, by default one small file.

    The files are NAME-0.bin, NAME-1.bin and so on, and no other model has their content.
    """
    paths = {f"{name}-{number}.bin": size for number, size in enumerate(sizes or [None])}
    files = (ExpectedFile(path, content_of(path, size), lfs=True) for path, size in paths.items())
    repository = world.repository(f"acme/{name}", ExpectedTree(tuple(files)))
    return world.artifact(name, namespace=namespace, repository=repository)


def ask(world: World, artifact: Artifact, pod: str = "") -> CsiResult:
    """Make one mount call, by default for a Pod that is named after the artifact."""
    return world.node.publish(world.node.call(artifact, pod=pod or artifact.name))


def unmount(world: World, artifact: Artifact, pod: str = "") -> None:
    """Unpublish the volume of a Pod, whether it is mounted or still waiting."""
    answer = world.node.unpublish(world.node.call(artifact, pod=pod or artifact.name))
    expect_answer(answer, "OK", f"unmounting the artifact {artifact.name!r}")


def use_once(world: World, *artifacts: Artifact) -> None:
    """Mount each artifact and unmount it."""
    for artifact in artifacts:
        world.node.mount(artifact, pod=artifact.name)
        unmount(world, artifact)


def ended(world: World, artifact: Artifact, *, began: float = 0.0) -> Json:
    """Wait until the node's status lists an artifact as Ready or Failed; return that entry.

    A failure whose retryTime is before `began` belongs to an earlier attempt, and is ignored.
    """

    def probe() -> Json | None:
        entry = world.node.entry(artifact.digest)
        if entry.get("state") not in {"Ready", "Failed"}:
            return None
        if entry["state"] == "Failed" and began and retry_at(entry) < began:
            return None
        return entry

    what = f"status.models lists the download of {artifact.name!r} as Ready or Failed"
    return world.until(probe, what, within_seconds=ATTEMPT_SECONDS)


def expect_delivery(world: World, artifact: Artifact, what: str) -> None:
    """Request a mount, and check that the attempt which it starts or joins succeeds."""
    _attempt(world, artifact, "Ready", what)


def expect_resume(world: World, artifact: Artifact, what: str) -> None:
    """Check that the next attempt succeeds, and not by resuming in vain and starting over."""
    before = len(world.hub_requests())
    expect_delivery(world, artifact, what)
    world.advance(0)  # The hub counts the bytes of a response only after it has sent them.
    sent = sum(entry.sent_bytes for entry in world.hub_requests()[before:])
    size = artifact.tree.size_bytes
    if sent > size + METADATA_BYTES:
        raise AssertionError(f"{what}: the hub sent {sent:,} bytes for a model of {size:,}")


def expect_failure(world: World, artifact: Artifact, reason: str, what: str) -> Json:
    """Request a mount, check that its attempt fails for a reason, and return the status entry."""
    return _attempt(world, artifact, f"Failed with {reason}", what)


def _attempt(world: World, artifact: Artifact, expected: str, what: str) -> Json:
    began = 0.0
    if world.node.entry(artifact.digest).get("retryTime"):
        began = world.now()
    ask(world, artifact)
    entry = ended(world, artifact, began=began)
    if entry["state"] == "Ready":
        found = "Ready"
    else:
        found = f"Failed with {entry.get('reason')}"
    if found != expected:
        if entry.get("message"):
            found += f" ({entry['message']})"
        raise AssertionError(f"{what}: expected the state {expected}, found {found}")
    return entry


def expect_answer(answer: CsiResult, code: str, what: str) -> None:
    """Check the gRPC code of a CSI call."""
    if answer.code != code:
        raise AssertionError(f"{what}: expected {code}, but the plugin {answer}")


def expect_files(node: SpecNode, call: PublishCall, tree: ExpectedTree, when: str = "") -> None:
    """Check that a mount shows exactly the files of a tree."""
    found = node.read_all(call)
    expected = tree.contents()
    faults = [f"{path} is not part of the model" for path in sorted(found.keys() - expected.keys())]
    for path, content in expected.items():
        if path not in found:
            faults.append(f"{path} is missing")
        elif len(found[path]) != len(content):
            faults.append(f"{path} has {len(found[path]):,} bytes instead of {len(content):,}")
        elif found[path] != content:
            faults.append(f"{path} has the right size and other content")
    if faults:
        what = f"the mount of {call.context['artifact']!r} on {node.name}{when}"
        raise AssertionError(f"{what} must show the hub's files, but {'; '.join(faults)}")


def ready_names(world: World, *artifacts: Artifact) -> list[str]:
    """Return the names of the artifacts that the node's status lists as Ready."""
    return [a.name for a in artifacts if world.node.entry(a.digest).get("state") == "Ready"]


def on_disk(world: World, *artifacts: Artifact) -> list[str]:
    """Return the names of the artifacts with a whole file in the cache, published or not."""
    names = []
    for artifact in artifacts:
        ends = (file.content[-64:] for file in artifact.tree.files)
        if any(files_containing(world.node.cache_root, end) for end in ends):
            names.append(artifact.name)
    return names


def requests_since(world: World, count: int = 0, path: str = "*") -> list[str]:
    """Return the method and path of the hub's matching requests after the first `count`."""
    return [f"{entry.method} {entry.path}" for entry in world.hub_requests(path)[count:]]
