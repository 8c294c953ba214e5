"""node-store#the-resource: the CustomResourceDefinition of NodeModelStore."""

import pytest

from spec_tests import contract
from spec_tests.scenario import World
from spec_tests.stash import MANIFEST
from spec_tests.strict_dict import only
from spec_tests.targets import Inapplicable
from spec_tests.targets.objects import CRDS


@pytest.fixture(autouse=True)
def own_crds(pytestconfig: pytest.Config) -> None:
    """Skip the test if the implementation uses the suite's CRDs instead of its own."""
    manifest = pytestconfig.stash.get(MANIFEST, None)
    if manifest and CRDS in manifest.objects and pytestconfig.getoption("--target") != "cluster":
        raise Inapplicable("the implementation has no CRDs to test, and uses those of the suite")


@pytest.mark.rule("NS-RES-01")
def test_the_resource_is_cluster_scoped_and_named(world: World) -> None:
    """The CRD of NodeModelStore is installed. It is cluster-scoped, with the short name nms and the
    category gpustack.
    """
    name = f"nodemodelstores.{contract.GROUP}"
    spec = world.api.get("apiextensions.k8s.io/v1", "CustomResourceDefinition", name)["spec"]
    assert spec["scope"] == "Cluster", "the CRD's scope"
    assert "nms" in spec["names"]["shortNames"], "the CRD's short names"
    assert "gpustack" in spec["names"]["categories"], "the CRD's categories"
    assert world.node.store()["metadata"]["name"] == world.node.name, (
        "the name of a node's NodeModelStore"
    )


@pytest.mark.rule("NS-RES-12")
def test_printer_columns_are_ready_used_and_age(world: World) -> None:
    """A ready node's disk is 42% full, and NodeModelStores are listed as a table. The columns are
    Name, Ready, Used and Age, and the node's row says True and 40.
    """
    world.until(
        lambda: world.node.condition("Ready").get("status") == "True",
        "Ready is True",
        within_seconds=30,
    )
    world.node.fill_disk(42)
    table = world.admin.table(f"/apis/{contract.API}/nodemodelstores")
    names = [column["name"] for column in table["columnDefinitions"]]
    assert names == ["Name", "Ready", "Used", "Age"], "the table's columns"
    row = only((row for row in table["rows"] if row["cells"][0] == world.node.name), "row")
    assert row["cells"][:-1] == [world.node.name, "True", 40], "Name, Ready and Used at 42% usage"
