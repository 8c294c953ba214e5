"""An end-to-end spec test against real processes, on the manual and the system clock."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
OURS = ROOT / "conformance" / "gpustack-delivery.toml"
END_TO_END = (
    "spec_tests/node_store/test_mounting_cached_weights.py"
    "::test_end_to_end_from_artifact_to_mounted_file"
)


def in_real_time(folder: Path) -> Path:
    """Write our conformance manifest without the manual clock, and return its path."""
    text = OURS.read_text(encoding="utf-8")
    for old, new in {
        '"clocked.py", "{clock_socket}"': '"-m", "gpustack_delivery"',
        '"clock", ': "",
        '"../gpustack_delivery/chart"': f'"{ROOT / "chart"}"',
        '"xfails.toml"': f'"{OURS.with_name("xfails.toml")}"',
    }.items():
        assert old in text
        text = text.replace(old, new)
    file = folder / "real-time.toml"
    file.write_text(text, encoding="utf-8")
    return file


@pytest.mark.needs("kernel-mounts")
@pytest.mark.parametrize("time", ["manual", "real"])
def test_the_real_processes_deliver_an_artifact_to_a_pod(tmp_path: Path, time: str) -> None:
    if time == "manual":
        manifest = OURS
    else:
        manifest = in_real_time(tmp_path)
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", END_TO_END]
    done = subprocess.run(  # noqa: S603 - ours
        [*command, "--target", "processes", "--manifest", str(manifest)],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
    )
    assert done.returncode == 0, done.stdout
    assert "1 passed" in done.stdout
