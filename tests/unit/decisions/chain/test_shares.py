"""Tests how far a helper may run ahead of the root that reads from it."""

import pytest

from gpustack_delivery.decisions.chain.shares import Lease, may_fetch

MIB = 1 << 20


@pytest.mark.parametrize(
    ("lead_mib", "burst_mib", "fetches"),
    [(39, 0, True), (40, 0, False), (159, 120, True), (160, 120, False), (1024, 2000, False)],
)
def test_a_burst_of_read_ahead_does_not_pause_a_helper(lead_mib, burst_mib, fetches):
    lease = Lease(0, lead_mib * MIB)
    assert may_fetch(lease, [0, 0, 0, 0], 1280 * MIB, burst_mib * MIB) is fetches
