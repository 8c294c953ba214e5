"""The container's memory limit, under both versions of cgroups."""

from pathlib import Path

import pytest

from gpustack_delivery.host.memory import memory_limit_bytes

V1 = "memory.limit_in_bytes"


@pytest.mark.parametrize(
    ("groups", "files", "limit"),
    [
        ("0::/", {"memory.max": "512\n"}, 512),
        ("0::/", {"memory.max": "max\n"}, None),
        ("0::/pods/pod/box", {"pods/memory.max": "900", "pods/pod/box/memory.max": "300"}, 300),
        ("0::/pods/pod/box", {"pods/pod/memory.max": "700", "pods/pod/box/memory.max": "max"}, 700),
        ("5:cpu:/other\n4:memory:/pods/box", {f"memory/{V1}": "256"}, 256),
        ("4:memory:/", {f"memory/{V1}": "9223372036854771712"}, None),
        (None, {"memory.max": "512"}, None),
    ],
)
def test_the_memory_limit_is_the_lowest_of_the_cgroup_and_its_parents(
    tmp_path: Path, groups: str | None, files: dict[str, str], limit: int | None
) -> None:
    written = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    if groups:
        written["proc/self/cgroup"] = groups
    for name, text in written.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert memory_limit_bytes(tmp_path) == limit
