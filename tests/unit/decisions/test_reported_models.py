"""A node's report outlives its plugin, so nobody can read it without asking what it is worth."""

import pytest

from gpustack_delivery.api_types.node_store import NodeModelStore
from gpustack_delivery.decisions.health import NodeEvidence, judge_node

STORE = NodeModelStore.from_wire(
    {"metadata": {"name": "a"}, "status": {"models": [{"digest": "d", "state": "Ready"}]}}
)


@pytest.mark.parametrize(("node_ready", "digests"), [(True, ["d"]), (False, [])])
def test_only_an_available_node_has_the_models_that_it_reported(node_ready, digests) -> None:
    health = judge_node(NodeEvidence(STORE, node_ready=node_ready), now=0)
    assert [entry.digest for entry in health.believed(STORE.status.models)] == digests


def test_a_report_cannot_be_read_as_a_list_of_models() -> None:
    with pytest.raises(TypeError, match="not iterable"):
        list(STORE.status.models)
