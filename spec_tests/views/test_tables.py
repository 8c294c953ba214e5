"""views#table-columns: what `kubectl get` prints for the public API's resources."""

import re
from typing import Any, Final

import pytest

from spec_tests import contract
from spec_tests.conditions import served, wait_for_resolution
from spec_tests.judging import WITH_ADDITION
from spec_tests.scenario import Worlds
from spec_tests.strict_dict import only
from spec_tests.warming import PrefetchWorld, registered

pytestmark = pytest.mark.worker

ROOT: Final = f"/apis/{contract.GROUP}/v1"
NODES: Final = ("node-a", "node-b", "node-c")
NONE: Final = {0, "0", "", "<none>", None}
"""The ways in which a table's cell may show a count of zero."""


@pytest.fixture
def warming(worlds: Worlds) -> PrefetchWorld:
    """Give a worker that serves the public API, and nodes whose reports the test writes."""
    warming = registered(worlds, NODES)
    served(warming.world, ROOT)
    return warming


def row(warming: PrefetchWorld, path: str, name: str) -> dict[str, Any]:
    """Return an object's cells by column. The name of a wide column ends in " (wide)"."""
    table = warming.world.admin.table(f"{ROOT}/{path}")
    columns = []
    for column in table["columnDefinitions"]:
        suffix = " (wide)" if column["priority"] else ""
        columns.append(column["name"] + suffix)
    cells = only(
        (each["cells"] for each in table["rows"] if each["cells"][0] == name),
        f"row of {name} in {path}",
    )
    assert len(cells) == len(columns), f"the number of cells in {cells}, under {columns}"
    return dict(zip(columns, cells, strict=True))


def wait_for_cells(warming: PrefetchWorld, path: str, name: str, **expected: str) -> dict[str, Any]:
    """Wait until some cells of an object's row print as expected, and return the row."""

    def printed() -> dict[str, str]:
        return {key: str(cell) for key, cell in row(warming, path, name).items() if key in expected}

    warming.expect(f"the row of {name} in the table of {path}", printed, expected)
    return row(warming, path, name)


@pytest.mark.rule("VW-RES-02")
@WITH_ADDITION
def test_artifact_printer_columns(warming: PrefetchWorld, *, addition: bool) -> None:
    """One artifact is ready on two nodes and downloading on a third, and another is unresolved.
    Their rows must show that in the documented columns, with 12 characters of the commit.
    """
    world = warming.world
    path = "namespaces/team-a/modelartifacts"
    artifact = world.artifact()
    repository = world.default_repository()
    wait_for_resolution(world, warming.locked_model("unresolved"))
    cells = wait_for_cells(warming, path, "unresolved", Resolved="False")
    columns = ["Name", "Source", "Revision", "Size", "Ready", "Downloading", "Resolved"]
    assert list(cells) == [*columns, "Age (wide)"], "the columns of modelartifacts"
    zero = {0} if addition else NONE
    for column in ("Ready", "Downloading"):
        assert cells[column] in zero, f"{column} of an unresolved artifact"
    for node, state in zip(NODES, ("Ready", "Ready", "Downloading"), strict=True):
        warming.report(node, warming.entry(artifact, state))
    expected = {
        "Revision": repository.commit[:12],
        "Ready": "2",
        "Downloading": "1",
        "Resolved": "True",
    }
    wait_for_cells(warming, f"{path}/{artifact.name}", artifact.name, **expected)
    cells = wait_for_cells(warming, path, artifact.name, **expected)
    assert repository.name in cells["Source"], "the cell Source"
    figure, unit = only(
        re.findall(r"([\d.]+) ?(\w?i?)", str(cells["Size"])),
        f"number in the Size {cells['Size']!r}",
    )
    scale = {"Ki": 2**10, "Mi": 2**20, "k": 10**3, "K": 10**3, "M": 10**6}.get(unit, 1)
    assert float(figure) * scale == pytest.approx(artifact.tree.size_bytes, rel=0.05), (
        f"the bytes that the Size {cells['Size']!r} stands for"
    )


@pytest.mark.rule("VW-RES-02")
@WITH_ADDITION
def test_node_store_printer_columns(warming: PrefetchWorld, *, addition: bool) -> None:
    """A node at 35 % usage lists three ready models, two downloads and a failure. Its row must show
    that in the documented columns.
    """
    states = ("Ready", "Ready", "Ready", "Downloading", "Downloading", "Failed")
    models = [{"digest": f"sha256:{n:064x}", "state": state} for n, state in enumerate(states)]
    capacity = {"totalBytes": 10**12, "storedBytes": 10**11, "usedPercent": 35}
    warming.world.write_node_status(warming.world.node.store(), capacity=capacity, models=models)
    warming.did("node-a reported two downloads")
    cells = wait_for_cells(warming, "nodemodelstores", "node-a", Downloading="2")
    assert cells["Ready"] != "True", "the cell Ready of a node without that condition"
    assert list(cells) == ["Name", "Ready", "Used", "Models", "Downloading", "Age (wide)"], (
        "the columns of nodemodelstores"
    )
    assert cells["Used"] in {35, "35", "35%"}, "the cell Used at a usedPercent of 35"
    # The contract does not say whether Models counts all entries or only the ready ones.
    allowed = {3, 6} if addition else {3, "3", 6, "6"}
    assert cells["Models"] in allowed, "the cell Models with three ready entries of six"
    if addition:
        assert cells["Downloading"] == 2, "the cell Downloading, which must be a number"


@pytest.mark.rule("VW-RES-02")
def test_a_serving_node_is_printed_as_ready(worlds: Worlds) -> None:
    """A node's plugin runs with a valid configuration. The node's row must show it as Ready."""
    world = served(worlds(worker=True), ROOT)
    world.until(world.node.store, "the node has a NodeModelStore", within_seconds=60)
    wait_for_cells(PrefetchWorld(world), "nodemodelstores", world.node.name, Ready="True")


@pytest.mark.rule("VW-RES-02")
def test_public_prefetch_printer_columns(warming: PrefetchWorld) -> None:
    """A pinned prefetch is ready on one of three nodes. Its row must show its artifact, its binding
    and both counts, and then that it is pinned or that it is not available.
    """
    warming.store()
    warming.binding(allowPinned=True)
    artifact = warming.model("model")
    warming.prefetch(artifact, retention={"pinned": True})
    warming.report("node-a", warming.entry(artifact))
    expected = {
        "Name": "warm",
        "Artifact": "model",
        "Binding": "grant",
        "Ready": "1",
        "Desired": "3",
    }
    cells = wait_for_cells(warming, "namespaces/team-a/modelprefetches", "warm", **expected)
    assert list(cells)[:5] == list(expected), "the first columns of modelprefetches"
    sixth = [f"{column}={str(cell).lower()}" for column, cell in cells.items()][5:6]
    assert sixth in (["Pinned=true"], ["Available=false"]), "the sixth column of modelprefetches"
