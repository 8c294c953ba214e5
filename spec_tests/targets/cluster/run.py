"""Runs the suite on the kubeconfig's cluster, and puts the cluster back as it was.

    python -m spec_tests.targets.cluster.run MANIFEST [--privileged] [--part PART] [OPTION…]

Other options are those of the suite's pytest plugin. A privileged run has three parts, whose
reports add up to one: the plugin's tests side by side, the worker's long tests side by side, and
its other tests one after the other.
"""

import argparse
import os
import shlex
import signal
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from itertools import product
from pathlib import Path
from typing import Final

from emulator.errors import ApiError
from emulator.terminal import Parser, whole_number
from spec_tests.arguments import cluster_arguments, pytest_arguments
from spec_tests.report.merging import announce
from spec_tests.report.results import STOPPED
from spec_tests.report.run_info import COMMAND
from spec_tests.targets import ProgramExited, Unsupported
from spec_tests.targets.cluster.access import NodeAccess
from spec_tests.targets.cluster.hub_router import routers
from spec_tests.targets.cluster.installed import ClusterTimeout, Installed
from spec_tests.targets.cluster.kubectl import (
    PROXY,
    KubectlProxy,
    address_towards_server,
    cluster_fault,
    start_apart,
)
from spec_tests.targets.cluster.kubernetes_api import KubernetesClient
from spec_tests.targets.cluster.overlapping import SHARED_SETTINGS
from spec_tests.targets.cluster.plan import PARTS, PLUGIN, REAL_SECONDS, SLOTS, WAITS, count_file
from spec_tests.targets.cluster.signals import StopSignals
from spec_tests.targets.disks import SIZE_BYTES
from spec_tests.targets.manifest import ManifestError, load

_REFUSED: Final = 2
_REPORT_FILES: Final = ("report.json", "junit.xml", "index.html")
_ENDED: Final = {0, 1, 5}
"""The exit statuses with which pytest has run to its end: passed, failed, and no tests."""


def main(arguments: Sequence[str]) -> int:
    """Run the suite on a cluster; the exit status is pytest's."""
    parser = Parser(prog="python -m spec_tests.targets.cluster.run", description=main.__doc__)
    parser.add_argument("manifest", type=Path, metavar="MANIFEST")
    parser.add_argument("--report", type=Path, default=Path("build/spec-report/cluster"))
    parser.add_argument("--workers", type=whole_number(1, 64))
    cluster_arguments(parser)
    args, others = parser.parse_known_args(arguments)
    try:
        load(args.manifest)
    except ManifestError as error:
        parser.error(str(error))
    return run(args.manifest, args, others)


def run(manifest: Path, args: argparse.Namespace, others: Sequence[str]) -> int:
    """Run the suite on the cluster, restore the cluster, and return the exit status.

    `args` select the parts of the run, whose reports are merged. `others` are passed to pytest.
    """
    if args.part and not args.privileged:
        _say("--part needs --privileged")
        return _REFUSED
    fault = cluster_fault(running=False)
    if fault:
        _say(fault)
        return _REFUSED
    with closing(KubectlProxy()) as proxy, tempfile.TemporaryDirectory() as slots:
        parts = _Parts(manifest, args, others, {PROXY: proxy.url, SLOTS: slots})
        try:
            parts.restore()  # after a run that was killed
            status = 0
            if not args.restore:
                status = parts.run()
        except KeyboardInterrupt:
            status = STOPPED
        except (ApiError, ClusterTimeout, OSError, ProgramExited, Unsupported) as error:
            _say(str(error))
            status = _REFUSED
    reports = [folder for folder in parts.to_merge if (folder / "report.json").exists()]
    try:
        failed = announce(reports, args.report) if reports else status
    except ValueError as error:
        _say(f"the parts in {args.report} do not add up: {error}")
        return _REFUSED
    if status not in _ENDED:
        return status
    return failed or int(parts.any_failed)


class _Parts:
    """Runs pytest once for each part of a cluster run, and restores the cluster after each.

    A privileged run has the parts of `plan.PARTS`. An unprivileged run has one, named "".
    """

    def __init__(
        self,
        manifest: Path,
        args: argparse.Namespace,
        others: Sequence[str],
        shared: Mapping[str, str],
    ) -> None:
        self.to_merge: list[Path] = []
        self.any_failed = False
        """Whether pytest failed in any part. That part's report may not show it, or not exist."""
        self._args = args
        chosen = [part for part in PARTS if part.startswith(args.part or "")]
        self._names = chosen if args.privileged else [""]
        self._lanes = args.workers or 28
        self._address = args.hub_address or address_towards_server()
        self._common = [*pytest_arguments("cluster", manifest), *others]
        self._client = KubernetesClient(shared[PROXY])
        self._installed = Installed(self._client, load(manifest))
        self._signals = StopSignals()
        if sys.argv[1:2] == ["conformance"]:
            head = []
        else:
            head = ["conformance", "--cluster"]
        command = shlex.join(["gpustack-delivery", *head, *sys.argv[1:]])
        self._environment = {**os.environ, **shared, COMMAND: command}

    def run(self) -> int:
        fault = cluster_fault()
        if fault:
            raise Unsupported(fault)
        for part in self._names:
            status = self._pytest(part, "--estimate", "--collect-only")
            if status:
                return status
        self._names = [part for part in self._names if self._test_count(part)] or self._names[-1:]
        for part in self._names:
            with ExitStack() as stack:
                try:
                    nodes = self._reach_nodes(stack) if part else []
                    status = self._run_part(part, nodes)
                finally:
                    self.restore("putting the cluster back as it was")
            self.any_failed |= status == 1
            if status not in _ENDED:
                break
        return status

    def restore(self, notice: str = "") -> None:
        with self._signals.deferred():
            if notice:
                _say(notice)
            try:
                self._installed.restore()
            except BaseException:
                _say("the cluster is not back as it was: --restore, or the next run, does the rest")
                raise

    def _run_part(self, part: str, nodes: Sequence[NodeAccess]) -> int:
        folder = self._args.report.absolute()
        if len(self._names) > 1:
            folder /= part
            self.to_merge.append(folder)
        # An earlier run's report would pass for this one's.
        for each, name in product({folder, self._args.report}, _REPORT_FILES):
            (each / name).unlink(missing_ok=True)
        if part == PLUGIN:
            self._installed.stand_down()
            return self._pytest(part, f"--spec-report={folder}", "-n", self._lanes_of(part))
        if nodes:
            self._lend_disks(nodes)
        self._installed.keep_settings()
        if part == WAITS:
            with routers(self._address, Path(self._environment[SLOTS])) as endpoints:
                self._installed.point_at_hub(SHARED_SETTINGS | endpoints)
                return self._pytest(part, f"--spec-report={folder}", "-n", self._lanes_of(part))
        return self._pytest(part, f"--spec-report={folder}")

    def _test_count(self, part: str) -> int:
        """Return the number of tests in one part of the run, as `--estimate` stored it."""
        return int(count_file(Path(self._environment[SLOTS]), part).read_text("utf-8"))

    def _lanes_of(self, part: str) -> str:
        return str(max(1, min(self._lanes, self._test_count(part))))

    def _reach_nodes(self, stack: ExitStack) -> list[NodeAccess]:
        """Start a privileged Pod on each node, and check that it answers.

        A missing image or a wrong address then fails once, and not after minutes in each test.
        """
        where = self._address, self._installed.kubelet_dir
        names = self._installed.nodes()
        nodes = [stack.enter_context(closing(NodeAccess(self._client, n, *where))) for n in names]
        for node in nodes:
            node.call("usage", self._installed.kubelet_dir)
        return nodes

    def _lend_disks(self, nodes: Sequence[NodeAccess]) -> None:
        """Move each plugin's cache to a tmpfs, so that tests leave nothing in the real caches."""
        folder = self._installed.lent_disk
        for node in nodes:
            node.call("own", folder)
            node.call("mount", folder, SIZE_BYTES)
            node.call("path", f"{folder}/cache", "mkdir", [], {"exist_ok": True})
        self._installed.move_caches(f"{folder}/cache")

    def _pytest(self, part: str, *options: str) -> int:
        own = []
        if part:
            own += [f"--part={part}", f"--real-seconds={REAL_SECONDS}"]
        own += [f"--lanes={self._lanes}", f"--hub-address={self._address}"]
        command = [sys.executable, "-m", "pytest", *own, *self._common, *options]
        return _wait_for(command, self._environment)


def _say(line: str) -> None:
    with suppress(OSError):  # the terminal has hung up
        sys.stderr.write(f"{line}\n")


def _wait_for(command: Sequence[str], environment: dict[str, str]) -> int:
    """Run pytest and return its exit status.

    A first Ctrl-C is passed on, so that pytest writes its report. A second one kills it.
    """
    environment = {**environment, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    with start_apart(command, env=environment) as process:
        try:
            return process.wait()
        except KeyboardInterrupt:
            os.killpg(process.pid, signal.SIGINT)
            try:
                process.wait()
            except KeyboardInterrupt:
                os.killpg(process.pid, signal.SIGKILL)
            return STOPPED


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
