"""Fails each system call of the store, at each position and in each way, and reads the tree back.

A case brings files into a cache one way. It runs once to count its calls, and then once for each
call, position and failure: the attempt meets the failure, later attempts a healthy disk, and what a
mount then gets is compared with the files. The store's tasks run on the caller's thread, so a
position is the same call in every run. Instead of hubs and peers, cases call `Ingest.range`.
"""

import io
import logging
import random
from collections import Counter
from collections.abc import Callable
from contextlib import nullcontext, suppress
from types import SimpleNamespace

import pytest

from gpustack_delivery.download.reuse import reuse_files
from gpustack_delivery.errors import AttemptError, HostError
from gpustack_delivery.store.layout import hex_of
from gpustack_delivery.store.markers import encode_listing
from gpustack_delivery.store.media.importing import Importer
from gpustack_delivery.store.owner.handler import Handler
from gpustack_delivery.store.views import HubCacheView
from tests.soak import failing_checks
from tests.soak.failing_disk import FAILURES, FailingDisk, Injection, attempt_in, empty_cache
from tests.unit.fakes import FakeMounts
from tests.unit.node.fake_hub import manifest_of
from tests.unit.node.harness import COMMIT, read_files
from tests.unit.store.ingesting import PIECE, noise, put

FILES = {"tokenizer.json": noise(6000), "w/large": noise(3 * PIECE + 777, 1), "w/empty": b""}
MANIFEST = manifest_of(FILES)
_OPTIONAL = {"os.ftruncate", "os.truncate", "os.link", "os.utime", "kernel.allocate"}
"""System calls that a filesystem may lack without making a download fail."""
_ATTEMPTS = 4


def _send(ingest, *, most=PIECE, end=None):
    """Write the missing files to `ingest`, up to offset `end` and `most` bytes at a time."""
    for entry, offset in ingest.missing().items():
        content = FILES[entry.path][:end]
        start = offset
        while start < len(content):
            with ingest.range(entry, start, min(PIECE, entry.size_bytes - start)) as piece:
                got = content[start : start + min(most, len(piece.view))]
                piece.view[: len(got)] = got
                piece.filled = len(got)
            start += len(got)


def from_a_hub(cache):
    with attempt_in(cache, MANIFEST) as ingest:
        _send(ingest)


def from_a_hub_in_parts(cache):
    with attempt_in(cache, MANIFEST) as ingest:
        _send(ingest, most=4000)


def past_the_page_cache(cache):
    cache.workers.disk.direct_writes = True
    from_a_hub(cache)


def in_three_attempts(cache):
    for end in (2500, 2 * PIECE + 5, None):
        with attempt_in(cache, MANIFEST) as ingest:
            _send(ingest, end=end)


def from_peers(cache):
    """Write the files as peers might send them: last piece first, and corrupt in the first pass."""
    with attempt_in(cache, MANIFEST) as ingest:
        for direction in (-1, 1):
            for entry, offset in ingest.missing().items():
                content = FILES[entry.path][::direction]
                step = min(PIECE, entry.size_bytes // 2)
                for start in reversed(range(offset, len(content), step)):
                    put(ingest, entry, start, content[start : start + step])


def from_another_tree(cache):
    def sample(entry, start, end):
        return FILES[entry.path][start:end]

    with attempt_in(cache, MANIFEST) as ingest:
        reuse_files(ingest, cache.trees, sample=sample, reserve=lambda *_: None)
        _send(ingest)


def from_a_medium(cache):
    files = {"manifest.json": encode_listing(MANIFEST)}
    files |= {f"tree/{path}": content for path, content in FILES.items()}
    top = hex_of(MANIFEST.digest)
    members = [(f"{top}/{name}", len(it), io.BytesIO(it)) for name, it in files.items()]
    Importer(cache.root, cache.workers, Handler(cache, FakeMounts(), set).handle).run(
        members, lambda *_: None
    )


def from_a_medium_over_damage(cache):
    """Import the model over a published copy from which `run` has deleted a file."""
    from_a_medium(cache)


def into_a_layout(cache):
    """Copy the files into the Hugging Face cache layout; return the folder that a Pod reads."""
    from_a_hub(cache)
    with cache.trees.hold(MANIFEST.digest) as tree, pytest.MonkeyPatch.context() as patch:
        if tree is None:
            return None
        patch.setattr("gpustack_delivery.store.views.share", lambda *_, **__: False)
        view = HubCacheView.of(tree, MANIFEST, SimpleNamespace(model_name="m", revision=""), COMMIT)
        view.build(cache.workers, lambda *_: nullcontext())
        return view.path / "models--m/snapshots" / COMMIT


CASES = (
    *(from_a_hub, from_a_hub_in_parts, past_the_page_cache, in_three_attempts, from_peers),
    *(from_another_tree, from_a_medium, from_a_medium_over_damage, into_a_layout),
)


def run(case, injection: Injection) -> Counter[str]:
    """Store a model by `case` with an injected failure, retry until it works, and check its files.

    Return how often the first attempt made each system call.
    """
    disk = FailingDisk(injection)
    with empty_cache() as cache:
        if case is from_another_tree:
            with attempt_in(cache, manifest_of({p: c for p, c in FILES.items() if c})) as ingest:
                _send(ingest)
        if case is from_a_medium_over_damage:
            from_a_hub(cache)
            (cache.trees.directory(MANIFEST.digest) / "tree/tokenizer.json").unlink()
        for attempt in range(_ATTEMPTS):
            folder = None
            failing = nullcontext() if attempt else disk.installed()
            with failing, suppress(AttemptError, HostError, OSError):
                folder = case(cache)
            with cache.trees.hold(MANIFEST.digest) as tree:
                if tree and (folder or case is not into_a_layout):
                    wrong = read_files(tree) != FILES or read_files(folder or tree) != FILES
                    assert not wrong, f"wrong bytes are mounted: {case.__name__} {injection}"
                    break
        else:
            raise AssertionError(f"never delivered: {case.__name__} {injection}")
        if injection.call in _OPTIONAL and injection.failure == "EOPNOTSUPP":
            assert attempt == 0, f"needs an optional call: {case.__name__} {injection}"
    return disk.counts


def injections(case, run=run) -> list[Injection]:
    """Return an `Injection` for each way in which each system call of `case` can fail."""
    return [
        Injection(call, position, failure, lasting)
        for call, count in sorted(run(case, Injection()).items())
        for position in range(1, count + 1)
        for failure in FAILURES[call]
        for lasting in (False, True)
    ]


def fail_every_call(time_is_up: Callable[[], bool], rng: random.Random) -> str:
    """Fail the store's system calls one by one until the time is up, and return a summary."""
    cases = dict.fromkeys(CASES, run) | dict.fromkeys(failing_checks.CHECKS, failing_checks.run)
    runs = [(case, one) for case, runner in cases.items() for one in injections(case, runner)]
    rng.shuffle(runs)
    done = 0
    logging.disable(logging.ERROR)  # thousands of lines about failures that were asked for
    try:
        while done < len(runs) and not time_is_up():
            case, injection = runs[done]
            cases[case](case, injection)
            done += 1
    finally:
        logging.disable(logging.NOTSET)
    return f"{done} of {len(runs)} failures of system calls in {len(cases)} cases"
