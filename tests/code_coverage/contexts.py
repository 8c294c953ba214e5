"""A pytest plugin that records under which rules each line of the product was executed.

The root conftest.py loads it while coverage is measured.
"""

from collections.abc import Generator

import pytest
from coverage import Coverage


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Make a test's rules the coverage context of its set-up, body and teardown."""
    rules = {rule for marker in item.iter_markers("rule") for rule in marker.args}
    if measurement := Coverage.current():
        measurement.switch_context(" ".join(sorted(rules)))
    return (yield)
