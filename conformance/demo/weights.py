"""Model files: generates a model, and reads one through a mount without holding it in memory."""

import hashlib
import json
import math
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Final

from gpustack_delivery.api_types.manifest import ManifestEntry

WEIGHTS: Final = "model.safetensors"
_LAYERS: Final = 16
_WIDTH: Final = 2048
_PIECE_BYTES: Final = 1 << 20
# A safetensors file begins with the length of a JSON header, which names each tensor's shape.
_LENGTH_BYTES: Final = 8
_MAX_HEADER_BYTES: Final = 100_000_000


def generate_model(folder: Path) -> None:
    """Write a model of 64 MiB with random weights, the same every time."""
    size = _WIDTH * _WIDTH
    tensors = {
        f"layers.{layer}.weight": {
            "dtype": "I8",
            "shape": [_WIDTH, _WIDTH],
            "data_offsets": [layer * size, (layer + 1) * size],
        }
        for layer in range(_LAYERS)
    }
    header = json.dumps(tensors).encode()
    random = Random(0)  # noqa: S311 - no secret
    folder.mkdir(parents=True, exist_ok=True)
    config = {"hidden_size": _WIDTH, "num_hidden_layers": _LAYERS}
    (folder / "config.json").write_text(json.dumps(config), encoding="utf-8")
    (folder / "vocab.txt").write_text("".join(f"{n}\n" for n in range(_WIDTH)), encoding="utf-8")
    with (folder / WEIGHTS).open("wb") as file:
        file.write(len(header).to_bytes(_LENGTH_BYTES, "little") + header)
        file.writelines(random.randbytes(size) for _ in tensors)


def has_digest(file: Path, entry: ManifestEntry, on_read: Callable[[int], None]) -> bool:
    """Return whether a file has the digest of its manifest entry.

    This uses hashlib directly, so that the product's own hashing does not vouch for itself.
    """
    algorithm, _, wanted = entry.digest.partition(":")
    hasher = hashlib.new(algorithm.removeprefix("git"), usedforsecurity=False)
    if algorithm == "gitsha1":
        hasher.update(b"blob %d\0" % entry.size_bytes)
    with file.open("rb") as content:
        while piece := content.read(_PIECE_BYTES):
            hasher.update(piece)
            on_read(len(piece))
    return hasher.hexdigest() == wanted


def tensor_sizes(file: Path) -> list[int]:
    """Return the number of parameters of each tensor; none if the file is not safetensors."""
    with file.open("rb") as content:
        length = int.from_bytes(content.read(_LENGTH_BYTES), "little")
        if length > _MAX_HEADER_BYTES:
            return []
        header = content.read(length)
    try:
        tensors = json.loads(header)
        return [
            math.prod(map(int, tensor["shape"]))
            for name, tensor in tensors.items()
            if name != "__metadata__"
        ]
    except ValueError, TypeError, KeyError, AttributeError:
        return []
