"""node-store#the-resource: the CustomResourceDefinition of NodeModelStore."""

from __future__ import annotations

import pytest

from spec_tests import contract
from spec_tests.scenario import World
from spec_tests.stash import MANIFEST
from spec_tests.strict_dict import only
from spec_tests.targets import Inapplicable
from spec_tests.targets.objects import CRDS


@pytest.fixture(autouse=True)
def own_crds(pytestconfig: pytest.Config) -> None:
    """Make a test of the CRDs unsupported if they are the suite's."""
    manifest = pytestconfig.stash.get(MANIFEST, None)
    if manifest and CRDS in manifest.objects and pytestconfig.getoption("--target") != "cluster":
        raise Inapplicable("the implementation has no CRDs to test, and uses those of the suite")


@pytest.mark.rule("NS-RES-01")
def test_the_resource_is_cluster_scoped_and_named(world: World) -> None:
    """The definition says cluster scope, nms and gpustack; the object bears the Node's name."""
    name = f"nodemodelstores.{contract.GROUP}"
    spec = world.api.get("apiextensions.k8s.io/v1", "CustomResourceDefinition", name)["spec"]
    assert spec["scope"] == "Cluster"
    assert spec["names"]["shortNames"] == ["nms"]
    assert "gpustack" in spec["names"]["categories"]
    assert world.node.store()["metadata"]["name"] == world.node.name


@pytest.mark.rule("NS-RES-12")
def test_printer_columns_are_ready_used_and_age(world: World) -> None:
    """The table has the node's Ready condition, its usedPercent and its age, and no more."""
    world.until(
        lambda: world.node.condition("Ready").get("status") == "True", "Ready", within_seconds=30
    )
    world.node.fill_disk(42)
    table = world.admin.table(f"/apis/{contract.API}/nodemodelstores")
    names = [column["name"] for column in table["columnDefinitions"]]
    assert names == ["Name", "Ready", "Used", "Age"]
    row = only((row for row in table["rows"] if row["cells"][0] == world.node.name), "row")
    assert row["cells"][:-1] == [world.node.name, "True", 40]
