"""Our values files and the manual's snippets combine with a user's own values, in any order."""

import json
import re
from collections.abc import Iterator, Mapping
from functools import reduce
from itertools import permutations
from typing import Any, Final

import pytest
import yaml

from emulator.chart.values import merge_values
from gpustack_delivery.cli.processes.model_manager import add_arguments
from gpustack_delivery.decisions.kept_settings import KeptSettings, StoredSettings, in_force
from gpustack_delivery.decisions.settings import DOWNLOAD_CONCURRENCY
from gpustack_delivery.terminal import Parser
from tests.chart.charts import CHART, DEFAULTS, LARGE_NODES, LEAST_PRIVILEGE, MODE, RELEASE
from tests.chart.test_chart_in_production import ENGINES, container, pod
from tests.repository.tree import ROOT

STREAMS: Final = DOWNLOAD_CONCURRENCY.seed_variable
OWN: Final = {
    "worker": {"env": [{"name": "GPUSTACK_MODEL_ARTIFACT_HTTPS_PROXY", "value": "http://proxy"}]},
    "modelManager": {"extraArgs": ["--log-level=debug"]},
}
# The manual shows a user's whole list of rules or of scrapers.
REPLACED_ON_PURPOSE: Final = {
    "modelManager.networkPolicy.scrapers",
    "networkPolicy.workerIngress",
    "networkPolicy.egress",
}
PAGES: Final = (ROOT / "README.md", *sorted((ROOT / "docs").glob("*.md")))


def lists_in(values: Mapping[str, Any], path: str = "") -> Iterator[str]:
    for key, value in values.items():
        if isinstance(value, list):
            yield path + key
        elif isinstance(value, dict):
            yield from lists_in(value, f"{path}{key}.")


def is_ours(values: Any) -> bool:
    """Return whether YAML is values of this chart, and not of another or a Kubernetes object."""
    if not isinstance(values, dict) or not values.keys() <= DEFAULTS.keys():
        return False
    parts = [values[part].keys() - DEFAULTS[part].keys() for part in values.keys() & {"worker"}]
    return not any(parts)


def values_within(body: Any) -> Iterator[Any]:
    """Yield the chart's values at any depth, as in a HelmRelease or under a parent chart."""
    if is_ours(body):
        yield body
    elif isinstance(body, dict):
        for inner in body.values():
            yield from values_within(inner)


def test_no_values_file_of_ours_has_a_list() -> None:
    """No chart/values-*.yaml contains a list, because Helm would not merge it with the user's."""
    found = {
        file.name: list(lists_in(yaml.safe_load(file.read_text("utf-8"))))
        for file in CHART.glob("values-*.yaml")
    }
    assert len(found) >= 2
    assert found == {name: [] for name in found}


def test_no_snippet_of_the_manual_replaces_a_list() -> None:
    found: set[str] = set()
    for page in PAGES:
        text = page.read_text("utf-8")
        for block in re.findall(r"(?s)```yaml\n(.*?)```", text):
            for body in yaml.safe_load_all(block):
                found.update(*map(lists_in, values_within(body)))
        for key, value in re.findall(r"--set-json[ =]'([\w.]+)=(.*?)'", text):
            found.update(lists_in({key: json.loads(value)}))
        for flag in re.findall(r"--set(?:-string)?[ =](\S+)", text):
            found.update(re.findall(r"([\w.]+)(?:\[\d+\]|=\{)", flag))
    assert found == REPLACED_ON_PURPOSE


def test_our_files_and_a_users_own_combine_in_any_order() -> None:
    orders = permutations([LARGE_NODES, LEAST_PRIVILEGE, OWN])
    values, *others = (reduce(merge_values, files) for files in orders)
    assert others == [values] * 5
    worker = container(pod(values, "Deployment"), "main")
    assert OWN["worker"]["env"][0] in worker["env"]
    assert {"name": STREAMS, "value": "64"} in worker["env"]
    assert "--watch-own-secrets" in worker["args"]
    plugin = container(pod(values, "DaemonSet"), "main")
    assert {"--log-level=debug", "--download-buffer-mib=8"} <= set(plugin["args"])


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize(
    "below",
    [
        LARGE_NODES,
        {"worker": {"downloadConcurrency": None}, "modelManager": {"downloadBufferMiB": None}},
    ],
    ids=["beside the file for large nodes", "as after --reuse-values"],
)
def test_a_users_own_seed_and_flag_win(engine: Any, below: dict[str, Any]) -> None:
    """A user's `env` and `extraArgs` override the chart's download concurrency and buffer size.

    Users who copied 0.4.0's values file set both. The variable must be rendered only once, because
    server-side apply refuses duplicates.
    """
    own = {
        "worker": {"env": [{"name": STREAMS, "value": "32"}]},
        "modelManager": {"extraArgs": ["--download-buffer-mib=4"]},
    }
    found = engine(merge_values(below, own))
    worker = container(found[f"Deployment {RELEASE}-worker"]["spec"]["template"]["spec"], "main")
    assert [one["value"] for one in worker["env"] if one["name"] == STREAMS] == ["32"]
    plugin = found[f"DaemonSet {RELEASE}-model-manager"]["spec"]["template"]["spec"]
    parser = Parser(prog="plugin")
    add_arguments(parser)
    flags = [*container(plugin, "main")["args"][1:], "--node-name=node", "--namespace=system"]
    assert parser.parse_args(flags).download_buffer_mib == 4


@pytest.mark.parametrize(
    ("values", "stored", "expected"),
    [
        ({}, {}, "64"),
        ({"downloadConcurrency": 16}, {}, "16"),
        ({"downloadConcurrency": 0}, {}, "8"),
        ({"env": [{"name": STREAMS, "value": "8"}]}, {}, "8"),
        ({}, {DOWNLOAD_CONCURRENCY.name: "8"}, "8"),
    ],
    ids=["the default", "a value", "no seed", "a variable", "a stored Setting"],
)
def test_the_chart_seeds_64_streams_unless_the_user_has_chosen(
    values: dict[str, Any], stored: dict[str, str], expected: str
) -> None:
    worker = container(pod({"worker": values}, "Deployment"), "main")
    seeds = {one["name"]: one["value"] for one in worker["env"] if "value" in one}
    settings = in_force(StoredSettings("uid", stored), KeptSettings(), seeds)
    assert settings.values[DOWNLOAD_CONCURRENCY.name] == expected


def test_a_variable_with_a_longer_name_does_not_replace_a_seed() -> None:
    values = {"worker": {"env": [{"name": f"{MODE}_NOTE", "value": "x"}]}}
    assert {"name": MODE, "value": "Node"} in container(pod(values, "Deployment"), "main")["env"]
