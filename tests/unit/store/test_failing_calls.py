"""Failing system calls publish no wrong bytes and lose no tree; a short form of `make soak`."""

import random

import pytest

from tests.soak import failing_checks
from tests.soak.failing_calls import CASES, from_a_hub_in_parts, injections, run
from tests.soak.failing_disk import Injection


def test_no_failure_of_a_call_that_changes_content_publishes_wrong_bytes():
    for injection in injections(from_a_hub_in_parts):
        changes = injection.call in {"os.write", "os.pwrite", "os.fsync", "kernel.allocate"}
        alike = injection.failure in {"EDQUOT", "EROFS", "EIO", "EINVAL"}
        if changes and not (alike or injection.lasting):
            run(from_a_hub_in_parts, injection)


@pytest.mark.parametrize("case", CASES)
def test_a_sample_of_all_failures_publishes_no_wrong_bytes(case):
    for injection in random.Random(1).sample(injections(case), 8):  # noqa: S311 - repeatable
        run(case, injection)


@pytest.mark.parametrize("check", failing_checks.CHECKS)
def test_no_failure_of_a_read_costs_an_intact_tree(check):
    found = injections(check, failing_checks.run)
    reads = {"os.open", "os.read", "comparing._read"}
    chosen = [
        one for one in found if one.call in reads and one.failure == "EIO" and not one.lasting
    ]
    for injection in chosen + random.Random(1).sample(found, 8):  # noqa: S311 - repeatable
        failing_checks.run(check, injection)


def test_a_lost_write_of_a_marker_costs_no_tree():
    """A cached model survives if the disk loses the write that updates its `marker` file.

    The first mount of an earlier release's tree rewrites its marker.
    """
    calls = failing_checks.run(failing_checks.mount, Injection("os.write", 1, "lost"))
    assert calls["os.write"] >= 1
