"""In random histories, nobody gets what is not theirs, and everybody gets what is.

`SEEDS=1-50` runs other histories, and `SEEDS=7` repeats one. A seed fixes the steps, but not the
order in which the programs' threads run.
"""

import os

import pytest

from tests.tenants.history import history

pytestmark = pytest.mark.slow
STEPS = 80


def seeds() -> range:
    first, _, last = os.environ.get("SEEDS", "3-4").partition("-")
    return range(int(first), int(last or first) + 1)


@pytest.mark.parametrize("seed", seeds())
def test_every_tenant_gets_exactly_what_it_is_entitled_to(seed: int) -> None:
    with history(seed) as played:
        for fault in played.run(STEPS):
            raise AssertionError(f"{fault.kind}: {fault.what}")
