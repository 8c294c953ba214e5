"""The demo's checks of the files that it reads through a mount."""

from pathlib import Path

from conformance.demo.weights import WEIGHTS, generate_model, has_digest, tensor_sizes
from gpustack_delivery.api_types.patterns import Patterns
from gpustack_delivery.sources.folders import read_folder


def test_a_changed_byte_is_noticed(tmp_path: Path) -> None:
    for name in ("config.json", WEIGHTS):
        (tmp_path / name).write_bytes(b"right")
    entries = list(read_folder(tmp_path, Patterns()))
    assert {entry.digest.partition(":")[0] for entry in entries} == {"gitsha1", "sha256"}
    for entry in entries:
        assert has_digest(tmp_path / entry.path, entry, lambda _count: None)
        (tmp_path / entry.path).write_bytes(b"might")
        assert not has_digest(tmp_path / entry.path, entry, lambda _count: None)


def test_tensors_are_counted_from_the_header(tmp_path: Path) -> None:
    generate_model(tmp_path)
    assert tensor_sizes(tmp_path / WEIGHTS) == [2048 * 2048] * 16
    assert tensor_sizes(tmp_path / "config.json") == []
