"""Random sequences of `import`, `verify` and `gc` beside a plugin that must not use the hub.

A history mixes the commands with mounts, damage and collections of revisions that share a file.
The plugin and the commands are real processes, and either may be killed at a step of its work.

- No step loses an intact copy that it was not asked to remove, or changes what a Pod reads.
- What a command reports is true, and an intact model is mounted at the first call.
- While a plugin runs, a command itself changes nothing in `published/` and `trash/`.
"""

import json
import os
import random
import signal
from collections import Counter
from collections.abc import Callable
from contextlib import suppress

from gpustack_delivery.csi_wire import csi_pb2
from gpustack_delivery.store.markers import read_listing, read_marker
from spec_tests.waiting import eventually
from tests.soak.cluster import NODE, VERSION, SoakCluster, SoakModel
from tests.soak.node import NO_KILL, SoakNode, publish_request
from tests.soak.steps import KillPlan
from tests.unit.node.harness import read_files
from tests.unit.store.ingesting import noise
from tests.unit.store.media.exports import DAMAGES, write_export

_OWNERS_STEPS = ("rename published/H", "fsync published", "rename trash/H", "unlink trash/H/tree/*")
_IMPORTS_STEPS = (
    "write imported/X.part/state/X.part",
    "rename imported/X.part/tree/*",
    "replace imported/X.part/marker",
)
_WEIGHTS = {
    "import_": 8,
    "damage": 4,
    "verify": 3,
    "remove": 2,
    "mount": 2,
    "unmount": 2,
    "collect": 1,
    "restart": 3,
    "stop": 2,
}
_LENGTH = 40


def _revision(number: int) -> dict[str, bytes]:
    return {"d/shared": noise(300_000), "d/own": noise(200_000, number + 1), "d/small": b"{}"}


class History:
    """Runs random commands such as `import` on a node, and checks that no intact model is lost."""

    def __init__(self, cluster: SoakCluster, node: SoakNode, rng: random.Random) -> None:
        self.cluster = cluster
        self.node = node
        self.rng = rng
        self.cache = node.state.inside(node.cache)
        self.intact: set[str] = set()
        self.pods: dict[str, dict[str, bytes]] = {}  # what each model's Pod reads, by their name
        self.done: list[object] = []
        self.counts: Counter[str] = Counter()

    def run(self) -> None:
        self.node.reset([])
        self.restart(None)
        for step in self.rng.choices(list(_WEIGHTS), list(_WEIGHTS.values()), k=_LENGTH):
            model = self.rng.choice(self.node.models)
            self.done.append((step, model.name))
            getattr(self, step)(model)
            assert self.intact <= self._found_intact(), "an intact copy is lost"
            assert self.pods == self._read_by_pods(), "a Pod's files have changed"

    def import_(self, model: SoakModel) -> None:
        export = write_export(self.node.log.with_name(model.name), model.files, model.manifest)
        result = self._command("import", export)
        if result:
            status, printed = result
            assert status == 0
            assert (
                printed.replace(", replacing a damaged copy", "") == f"{model.digest}: imported\n"
            )
            self.intact.add(model.digest)
            self._while_running(lambda: model.digest in self._ready(), "the import's status")
            self._mount(model, "probe")
            self._unmount("probe")

    def verify(self, _: SoakModel) -> None:
        repair = self.rng.choice([[], ["--repair"]])
        result = self._command("verify", "-o", "json", *repair)
        if result:
            damages = {tree["digest"]: tree["damages"] for tree in json.loads(result[1])}
            passed = {digest for digest, found in damages.items() if not found}
            assert self.intact <= passed <= self._found_intact()
            assert result[0] == (any(damages.values()) and not repair)
            assert not repair or self.node.state.published() == passed

    def remove(self, model: SoakModel) -> None:
        was_intact = model.digest in self.intact
        mounted = model.name in self.pods
        if not mounted:
            self.intact.discard(model.digest)
        api = ("--node-name", NODE, "--kubeconfig", self.cluster.kubeconfig)
        result = self._command("gc", *api, "--remove", model.digest[:19])
        if result:
            assert result[0] == mounted or not was_intact, result
            if result[0] == 0:
                assert not [*self.cache.glob(f"published/{model.hex}")]
                assert not [*self.cache.glob(f"trash/{model.hex}*")]

    def damage(self, model: SoakModel) -> None:
        kind = self.rng.choice(sorted(DAMAGES))
        path = self.rng.choice(sorted(model.files))
        if model.digest in self.intact:
            self.done.append((kind, path))
            with suppress(FileNotFoundError):  # the plugin has noticed the first half of it
                DAMAGES[kind](self.cache / "published" / model.hex / "tree" / path)
            self.intact &= self._found_intact()
            self.pods = self._read_by_pods()

    def mount(self, model: SoakModel) -> None:
        if model.digest in self.intact and model.name not in self.pods:
            self._mount(model, model.name)
            self.pods[model.name] = dict(model.files)

    def unmount(self, model: SoakModel) -> None:
        self._unmount(model.name)
        self.pods.pop(model.name, None)

    def collect(self, pinned: SoakModel) -> None:
        self.intact &= {m.digest for m in self.node.models if m.name in self.pods or m is pinned}
        self._configure(high=2, pinned=[pinned.digest])
        self._configure(high=95, pinned=[])

    def restart(self, _: object, *, doomed: bool = True) -> None:
        self.node.kill()
        plan = self._plan(_OWNERS_STEPS, 0.7) if doomed else NO_KILL
        self.node.launch(plan)
        self._configure(high=95, pinned=[])

    def stop(self, _: SoakModel) -> None:
        self.node.kill()

    def _plan(self, steps: tuple[str, ...], chance: float) -> KillPlan:
        plan = KillPlan(f"{self.rng.choice(('before', 'after'))} {self.rng.choice(steps)}")
        if self.rng.random() >= chance:
            plan = NO_KILL
        self.done.append(plan)
        return plan

    def _command(self, *words: object) -> tuple[int, str] | None:
        """Run a CLI command, maybe killing it; return its status and output, or None if killed."""
        plan = self._plan(_OWNERS_STEPS + _IMPORTS_STEPS, 0.5)
        starts = self.rng.random() < 0.3
        had_plugin = self.node.is_running()
        self.node.begin_command(plan, *words)
        if starts and not had_plugin:
            self.restart(None, doomed=False)
        status, output, steps = self.node.end_command()
        self.counts["commands"] += 1
        if had_plugin and self.node.is_running():
            assert not [step for step in steps if " published" in step or " trash" in step]
        elif had_plugin:
            self.counts["plugins killed during one"] += 1
        if status == signal.SIGKILL:
            self.counts["commands killed"] += 1
            return None
        return os.waitstatus_to_exitcode(status), output

    def _call(self, method: str, request: object) -> None:
        """Make a CSI call that must succeed, first starting the plugin if it is not running."""

        def answer() -> str:
            if not self.node.is_running():
                self.restart(None, doomed=False)
            return self.node.call(method, request).replace("UNAVAILABLE", "")

        assert eventually(answer, method) == "OK"

    def _mount(self, model: SoakModel, pod: str) -> None:
        target = self.node.target(pod)
        target.parent.mkdir(parents=True, exist_ok=True)
        self._call("NodePublishVolume", publish_request(model, pod, target))
        self.node.state.check_mount(target)

    def _unmount(self, pod: str) -> None:
        target = str(self.node.target(pod))
        request = csi_pb2.NodeUnpublishVolumeRequest(volume_id=pod, target_path=target)
        self._call("NodeUnpublishVolume", request)

    def _configure(self, *, high: int, pinned: list[str]) -> None:
        """Set the node's watermarks and pins, and wait until a running plugin has applied them."""
        spec = {
            "watermarks": {"highPercent": high, "lowPercent": high - 1},
            "pinned": pinned,
            "download": {"concurrency": 4 + self._store()["metadata"]["generation"] % 2},
        }
        store = self.cluster.cluster.client.patch(VERSION, "NodeModelStore", NODE, {"spec": spec})
        generation = store["metadata"]["generation"]
        self._while_running(
            lambda: self._store().get("status", {}).get("observedGeneration") == generation,
            "the spec",
        )

    def _while_running(self, condition: Callable[[], bool], what: str) -> None:
        eventually(lambda: not self.node.is_running() or condition(), what)

    def _store(self) -> dict:
        return self.cluster.cluster.client.get(VERSION, "NodeModelStore", NODE)

    def _ready(self) -> set[str]:
        models = self._store()["status"].get("models", ())
        return {model["digest"] for model in models if model["state"] == "Ready"}

    def _read_by_pods(self) -> dict[str, dict[str, bytes]]:
        return {pod: read_files(self.node.state.inside(self.node.target(pod))) for pod in self.pods}

    def _found_intact(self) -> set[str]:
        found = set()
        for model in self.node.models:
            top = self.cache / "published" / model.hex
            with suppress(FileNotFoundError):  # the plugin is discarding it
                records = read_marker(top, model.digest) and read_listing(top, model.digest)
                plain = len([*top.glob("tree/d/*")]) == len(model.files)
                if records and plain and read_files(top / "tree") == model.files:
                    found.add(model.digest)
        return found


def histories(time_is_up: Callable[[], bool], rng: random.Random) -> str:
    """Run random sequences of commands until the time is up, and at least one."""
    counts: Counter[str] = Counter()
    with SoakCluster(models=3, files=_revision) as cluster, SoakNode(cluster) as node:
        while not (counts and time_is_up()):
            history = History(cluster, node, rng)
            try:
                history.run()
            except AssertionError as error:
                raise AssertionError(f"{error}\nafter {history.done}\n{node.log_tail()}") from error
            assert not cluster.requested_bytes(), "a file came from the hub"
            counts += history.counts + Counter(histories=1)
    return ", ".join(f"{count} {name}" for name, count in sorted(counts.items()))
