"""Messages about a full disk say how much of it is used by data outside the cache."""

import pytest

from gpustack_delivery.decisions.node.reporting import other_data_note
from gpustack_delivery.ports import FilesystemUsage
from spec_tests.waiting import eventually
from tests.unit.node.harness import NodeHarness
from tests.unit.node.mount_namespace import run_in_mount_namespace

GIB = 1 << 30


def test_the_condition_and_the_refusal_mention_data_outside_the_cache(node: NodeHarness) -> None:
    node.disk.total_bytes = 100 * GIB
    node.disk.used_bytes = 90 * GIB
    digest = node.add_artifact()
    node.start()
    other_data = "about 90.0 GiB of the 100.0 GiB are other data"
    eventually(lambda: other_data in node.publish(digest)[1], "the refusal")
    # Until its attempt has failed, the requested model counts as one that is here.
    eventually(lambda: "no model is here" in node.condition("CapacityLow").get("message", ""))
    assert other_data in node.condition("CapacityLow")["message"]


_ON_A_DISK_WITHOUT_A_FREE_BLOCK = """
import subprocess
from gpustack_delivery.host.linux import KernelDisk
from spec_tests.waiting import eventually
from tests.unit.node.harness import NodeHarness

node = NodeHarness()
node.configure()
node.cache.mkdir()
subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4m", "none", node.cache], check=True)
node.disk.usage = KernelDisk().usage
digest = node.add_artifact()
node.start()
try:
    subprocess.run(["dd", "if=/dev/zero", f"of={node.cache}/other", "status=none"], check=False)
    other_data = "MiB of the 4.0 MiB are other data"
    for said in (lambda: node.publish(digest)[1], lambda: str(node.condition("CapacityLow"))):
        eventually(lambda: other_data in said(), instead=said)
finally:
    node.stop()
    subprocess.run(["umount", node.cache], check=True)
    node.close()
"""


@pytest.mark.needs("kernel-mounts")
def test_a_disk_without_a_free_block_names_other_data() -> None:
    """Errors mention data outside the cache even if the attempt fails before it reserves space."""
    run_in_mount_namespace(_ON_A_DISK_WITHOUT_A_FREE_BLOCK)


@pytest.mark.parametrize(("other_gib", "advised"), [(5, False), (30, True)])
def test_reserved_blocks_alone_get_no_advice(node: NodeHarness, other_gib: int, advised) -> None:
    """CapacityLow advises a dedicated disk if other data takes 30% of it, but not for 5%.

    A dedicated ext4 disk has five percent for root, which nobody can remove.
    """
    node.disk.total_bytes = 100 * GIB
    node.disk.used_bytes = other_gib * GIB
    node.configure(watermarks={"highPercent": 4, "lowPercent": 3})
    node.start()
    message = eventually(lambda: node.condition("CapacityLow").get("message"), "the condition")
    assert f"about {other_gib}.0 GiB of the 100.0 GiB are other data or reserved" in message
    assert ("a disk of its own" in message) == advised


@pytest.mark.parametrize("stored_gib", [90, 89.5, 91])
def test_a_disk_full_of_models_gets_no_note_about_other_data(stored_gib: float) -> None:
    """The note is empty if disk usage is about the cache's size, or less due to compression."""
    assert other_data_note(FilesystemUsage(100 * GIB, 90 * GIB), int(stored_gib * GIB)) is None


def test_a_growing_log_does_not_change_the_note_about_other_data() -> None:
    """The size of other data is rounded, so that slight growth causes no write of the status."""
    notes = {other_data_note(FilesystemUsage(100 * GIB, 90 * GIB + n), 0) for n in (0, GIB // 2)}
    assert len(notes) == 1
