"""Time to download, verify and read a model once.

The baseline is aria2c with 8 connections, `sha256sum --check`, and the same reader on the same kind
of filesystem.
"""

import shutil
from collections.abc import Callable
from pathlib import Path

from tests.performance.bench import OURS, Bench
from tests.performance.contenders import HubRepository, aria2_command, timed, timed_download
from tests.performance.rows import FIRST_READ, MeasuredRow
from tests.performance.scenarios import ONE_FILE, serve_scenario
from tests.performance.testbed import PluginProcess, ServedModel, start_testbed


def first_read(bench: Bench) -> list[MeasuredRow]:
    """Compare the time to download, verify and read a model with that of aria2c and sha256sum."""
    if not bench.other_tools:
        return []
    if shutil.which("aria2c") is None:
        bench.not_run("not installed: aria2c")
        return []
    with bench.scratch() as folder, start_testbed(bench.build) as testbed:
        model = serve_scenario(testbed, ONE_FILE, folder / "source", bench.scale)
        clients: dict[str, Callable[[], float]] = {
            OURS: lambda: _ours(testbed.plugin, model),
            "aria2c": lambda: _theirs(model.source, folder / "destination"),
        }
        seconds = bench.compare("first read", clients)
    return [FIRST_READ.compare(seconds[OURS], seconds["aria2c"])]


def _ours(plugin: PluginProcess, model: ServedModel) -> float:
    seconds = 0.0

    def read(target: Path) -> None:
        nonlocal seconds
        seconds = _read(target, model.source)

    return plugin.deliver(model, then=read).seconds + seconds


def _theirs(source: HubRepository, destination: Path) -> float:
    destination.mkdir()
    seconds = timed_download(source, aria2_command(source, destination, verify=False)).seconds
    sums = destination / "sums"
    sums.write_text("".join(f"{sha}  {destination / n}\n" for n, (_, sha) in source.files.items()))
    seconds += timed(["sha256sum", "--check", "--quiet", str(sums)]).seconds
    seconds += _read(destination, source)
    shutil.rmtree(destination)
    return seconds


def _read(folder: Path, source: HubRepository) -> float:
    """Return the seconds that a process takes to read every file once."""
    return timed(["cat", *(str(folder / name) for name in source.files)]).seconds
