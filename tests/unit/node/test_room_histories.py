"""Random histories on a disk that holds two or three models, judged by a simple model of it.

Each step does one thing, lets ten seconds pass, and then checks every fact. The model knows only
what an operator knows: sizes, Pods, pins and times. A failure prints the history that led to it.
`HISTORIES=100` runs more of them.
"""

import io
import os
import random
import sys
import tarfile
import threading
from collections.abc import Callable, Iterable
from contextlib import redirect_stdout
from math import inf
from typing import Any, Final

import pytest

from gpustack_delivery.__main__ import main
from gpustack_delivery.decisions.node import reporting
from gpustack_delivery.node import report_trigger
from gpustack_delivery.store.incoming.writer import AppendOnlyFile
from gpustack_delivery.store.layout import hex_of
from gpustack_delivery.store.markers import encode_listing
from gpustack_delivery.store.media.importing import ROOM_ADVICE
from gpustack_delivery.store.partials import unfinished_imports
from tests.unit.node.fake_hub import manifest_of
from tests.unit.node.harness import NodeHarness
from tests.unit.node.tight_disk import DISK_KIB, LAST_FILE, TightDisk

SIZES: Final = {"v1": 150, "v2": 150, "tiny": 100, "mid": 250, "large": 350, "huge": 650}
SHARING: Final = {"v1", "v2"}
SHARED: Final = 100
GRACE: Final = 600
REACTION: Final = 10
LISTED: Final = 2
"""How many models the status holds here, in place of 256."""
STEPS: Final = 30
_PADDING: Final = 6 << 20


class SlowArchive(io.BytesIO):
    """A model's archive that calls `pause` before the last file, and ends there unless `whole`."""

    def __init__(self, files: dict[str, bytes], pause: Callable[[], None], *, whole: bool) -> None:
        super().__init__()
        manifest = manifest_of(files)
        top = hex_of(manifest.digest)
        members = [(f"{top}/manifest.json", encode_listing(manifest))]
        members += [(f"{top}/tree/{name}", files[name]) for name in sorted(files)]
        members.insert(-1, ("padding", bytes(_PADDING)))  # more than the import reads ahead
        with tarfile.open(fileobj=self, mode="w") as archive:
            for name, content in members:
                member = tarfile.TarInfo(name)
                member.size = len(content)
                archive.addfile(member, io.BytesIO(content))
        if not whole:
            self.truncate(_PADDING)
        self.seek(0)
        self._pauses = [pause]

    def readinto(self, view: Any) -> int:
        if self.tell() > _PADDING // 2 and self._pauses:
            self._pauses.pop()()
        return super().readinto(view)


def _measure_between_writes(node: NodeHarness, patch: pytest.MonkeyPatch) -> None:
    """Never measure the disk during a write or a rename.

    A write's bytes count as reserved until it returns: some MiB on a real disk, but here a whole
    model. And the walk that stands in for `statvfs` would miss a file that is being renamed.
    """
    lock = threading.Lock()

    def locked(function: Any) -> Any:
        def call(*arguments: Any) -> Any:
            with lock:
                return function(*arguments)

        return call

    for name in ("reserve", "append"):
        patch.setattr(AppendOnlyFile, name, locked(getattr(AppendOnlyFile, name)))
    patch.setattr(os, "rename", locked(os.rename))
    node.disk.measure = locked(node.disk.measure)


class History:
    """One seeded history, and what must be true after each of its steps."""

    def __init__(self, node: NodeHarness, patch: pytest.MonkeyPatch, seed: int) -> None:
        self.disk = TightDisk(node)
        self.node = node
        _measure_between_writes(node, patch)
        self.patch = patch
        self.random = random.Random(seed)  # noqa: S311 - a repeatable history
        for name, size in SIZES.items():
            self.disk.add(name, size, shared=SHARED * (name in SHARING))
        self.story: list[str] = []
        self.faults: dict[str, str] = {}
        self.other = 0
        self.running: set[str] = set()
        self.waiting: dict[str, str] = {}  # with what each Pod was last told
        self.writing: set[str] = set()
        self.models: set[str] = set()
        self.used_at: dict[str, float] = {}
        self.inodes: dict[str, int] = {}  # of the shared file, in the models that are here

    def run(self) -> None:
        """Take the steps."""
        actions = {
            self.start_pod: 6,
            self.end_pod: 4,
            self.change_pin: 2,
            self.import_model: 3,
            self.remove_model: 1,
            self.write_other_data: 3,
            self.change_watermarks: 1,
            self.restart: 1,
            self.wait: 2,
            self.rest: 2,
        }
        self.rest()
        for action in self.random.choices(list(actions), list(actions.values()), k=STEPS):
            action()
            self.pass_time(REACTION)

    def pass_time(self, seconds: int) -> None:
        """Let time pass and check the facts; then kubelet repeats its calls."""
        self.note_arrivals()
        self.disk.advance(seconds)
        self.note_arrivals()
        self.check_deletions()
        self.check_usage()
        self.check_waits()
        self.check_status()
        for name in sorted(self.waiting):
            self.ask(name)
        self.check_messages()

    # the steps

    def start_pod(self) -> None:
        for name in self.one_of(SIZES.keys() - self.running - self.waiting.keys(), "start Pod"):
            self.ask(name)

    def end_pod(self) -> None:
        for name in self.one_of(self.running | self.waiting.keys(), "end Pod"):
            self.disk.leave(name)
            if name in self.running:
                self.used_at[name] = self.node.clock.now()
            self.running.discard(name)
            self.waiting.pop(name, None)

    def change_pin(self) -> None:
        pinned = self.disk.pinned
        for name in self.one_of(pinned if len(pinned) == LISTED else SIZES, "change the pin of"):
            if name in pinned & self.models:
                self.used_at[name] = self.node.clock.now()
            self.disk.configure(pinned=pinned ^ {name})

    def import_model(self) -> None:
        """Import a model slowly, perhaps past the watermark, or beside its stuck download."""
        absent = SIZES.keys() - self.models - self.waiting.keys()
        limit = self.random.choice([self.high, self.high, DISK_KIB])
        fitting = {name for name in absent if self.usage(self.models | {name}) <= limit}
        # The end of a grace period is known only to within a step.
        sure = {name for name in fitting if self.fits(name, -REACTION) == self.fits(name, REACTION)}
        for name in self.one_of(sorted(sure, key=lambda one: (SIZES[one], one))[-2:], "import"):
            is_stuck = self.start_stuck_download(name)
            whole = not is_stuck or self.random.random() < 0.7
            self.story.append(f"  beside a stuck download: {is_stuck}, to the end: {whole}")
            if not self.fits(name):
                self.expect_refusal(name)
                continue

            def pause(name: str = name) -> None:
                self.writing.add(name)
                self.disk.advance(REACTION)
                self.check_deletions()

            code = self.run_import(name, pause, whole=whole)
            assert self.writing, self.story
            assert (code == 0) == whole, self.story
            self.node.hub.gate.set()
            self.disk.advance(REACTION if is_stuck else 0)
            assert name in self.disk.models(), self.story
            self.writing.clear()

    def expect_refusal(self, name: str) -> None:
        """An import for which the unused models cannot make room fails, and leaves nothing."""
        self.story.append("  past the watermark")
        with redirect_stdout(io.StringIO()) as said:
            code = self.run_import(name, lambda: None, whole=True)
        assert (code, ROOM_ADVICE in said.getvalue()) == (1, True), self.story
        assert name not in self.disk.models(), self.story
        assert not unfinished_imports(self.node.plugin._cache.root), self.story

    def run_import(self, name: str, pause: Callable[[], None], *, whole: bool) -> int:
        archive = SlowArchive(self.disk.files[name], pause, whole=whole)
        self.patch.setattr(sys, "stdin", io.TextIOWrapper(io.BufferedReader(archive)))
        return main(["import", "--cache-root", str(self.node.cache), "-"])

    def start_stuck_download(self, name: str) -> bool:
        """Start a Pod whose download stops in the last file; return False if it cannot be so."""
        others_may_start = any(self.usage({other}) <= self.high for other in self.waiting)
        if others_may_start or self.usage(self.models | {name}) > self.high:
            return False
        hub = self.node.hub

        def stick(entry: Any) -> None:
            if entry.path == LAST_FILE:
                vars(hub).pop("before_read", None)
                hub.gate.clear()

        vars(hub)["before_read"] = stick
        self.ask(name)
        vars(hub).pop("before_read", None)
        return not hub.gate.is_set()

    def remove_model(self) -> None:
        for name in self.one_of(self.models - self.running - self.disk.pinned, "gc --remove"):
            assert self.disk.remove(name), self.story
            self.models.remove(name)
            self.inodes.pop(name, None)

    def write_other_data(self) -> None:
        wanted = self.random.choice([0, 0, 100, 200, 300, 450])
        self.other = min(wanted, DISK_KIB - self.usage(self.models) + self.other)
        self.story.append(f"other data: {self.other}")
        self.disk.write_other(self.other)

    def change_watermarks(self) -> None:
        high = self.random.choice([60, 70, 80, 90])
        self.story.append(f"high watermark: {high}")
        self.disk.configure(high=high)

    def restart(self) -> None:
        self.story.append("restart")
        self.node.stop()
        if self.random.random() < 0.5:
            self.write_other_data()
        self.node.start()
        self.disk.settle()

    def wait(self) -> None:
        for _ in range(self.random.choice([1, 3, 7])):
            self.story.append("100 seconds pass")
            self.pass_time(100)

    def rest(self) -> None:
        """Reach the ordinary state of a node: some Pods have come and gone a while ago."""
        for action in (self.start_pod, self.start_pod, *[self.end_pod] * (len(self.running) + 2)):
            action()
            self.pass_time(REACTION)
        for _ in range(3):
            self.story.append("210 seconds pass")
            self.pass_time(210)

    def one_of(self, names: Iterable[str], what: str) -> list[str]:
        """Choose a model for a step and note that, or return none if none qualifies."""
        chosen = self.random.sample(sorted(names), min(len(list(names)), 1))
        self.story += [f"{what} {name}" for name in chosen]
        return chosen

    def ask(self, name: str) -> None:
        self.waiting[name] = self.disk.ask(name)
        if not self.waiting[name]:
            del self.waiting[name]
            self.running.add(name)

    # the model of the disk

    @property
    def high(self) -> int:
        return self.disk.high * DISK_KIB // 100

    def usage(self, models: Iterable[str]) -> int:
        """Return the usage with these models. Two that were downloaded at once share nothing."""
        names = set(models)
        copies = len({self.inodes[name] for name in names & self.inodes.keys()})
        shared = SHARED * max(copies, bool(names & SHARING))
        return self.other + shared + sum(SIZES[name] for name in names)

    def note_arrivals(self) -> None:
        for name in self.disk.models() - self.models:
            self.used_at[name] = self.node.clock.now()
            if name in SHARING:
                self.inodes[name] = (self.node.tree(self.disk.digests[name]) / "base").stat().st_ino

    def kept(self, models: set[str], grace: int) -> set[str]:
        """Return those of the models that are mounted, pinned, or were so within `grace`."""
        since = self.node.clock.now() - grace
        recent = {name for name in models if self.used_at.get(name, -inf) > since}
        return models & (self.running | self.disk.pinned | recent)

    def fits(self, name: str, more_grace: int = 0) -> bool:
        """Return whether a model fits under the high watermark once the unused ones are gone."""
        return self.usage(self.kept(self.models, GRACE + more_grace) | {name}) <= self.high

    def expect(self, holds: object, fault: str, detail: object = "") -> None:
        """Note the first breach of each fact with its history, and go on to find others."""
        if not holds:
            state = f"models {sorted(self.models)}, other data {self.other}, watermark {self.high}"
            self.faults.setdefault(fault, "\n  ".join([f"{fault}: {detail}", state, *self.story]))

    # the facts

    def check_deletions(self) -> None:
        """A model goes only if it may, if room is short for what has come, and not one too many."""
        before, self.models = self.models, self.disk.models()
        gone = before - self.models
        present = self.models | self.writing
        if gone:
            self.expect(not self.kept(gone, GRACE - REACTION), "a kept model is deleted", gone)
            was_short = self.usage(before | present) > self.high
            low = self.high - DISK_KIB // 10
            was_needed = any(self.usage(present | {name}) > low for name in gone)
            fault = f"a model is deleted in vain for {'an import' if self.writing else 'a Pod'}"
            self.expect(was_short and was_needed, fault, gone)
        for name in gone:
            self.inodes.pop(name, None)

    def check_usage(self) -> None:
        unused = self.models - self.kept(self.models, GRACE + REACTION)
        is_low = self.usage(self.models) <= self.high
        self.expect(is_low or not unused, "unused models do not give way", unused)

    def check_waits(self) -> None:
        for name in self.waiting.keys() - self.models:
            self.expect(not self.fits(name, REACTION), "a Pod waits beside room", name)

    def check_status(self) -> None:
        wanted = self.running | self.disk.pinned
        if len(wanted) <= LISTED:
            for name in wanted & self.models:
                state = self.node.model(self.disk.digests[name]).get("state")
                self.expect(state == "Ready", "a pinned or mounted model is not listed", name)

    def check_messages(self) -> None:
        for name, told in self.waiting.items():
            words = "can never hold" if self.usage({name}) > self.high else "it waits for"
            self.expect(words in told, "a Pod is not told why it waits", told)
            self.expect("team-a" not in told and "org/" not in told, "a tenant is named", told)


@pytest.mark.parametrize("seed", range(int(os.environ.get("HISTORIES", "8"))))
def test_no_pod_waits_beside_room_and_no_model_is_deleted_in_vain(
    node: NodeHarness, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(reporting, "MAX_MODELS", LISTED)
    # Scheduling decides how many reports a step takes. Past their rate limit, the next one would
    # wait for the manual clock, and the facts would be checked against an old status.
    monkeypatch.setattr(report_trigger, "INTERVAL_SECONDS", 0.0)
    history = History(node, monkeypatch, seed)
    history.run()
    if history.faults:
        pytest.fail("\n".join(history.faults.values()), pytrace=False)
