"""ctypes bindings for libcrypto, whose hash state can be saved and restored.

The library keeps a hash's state in a flat C structure, uses the CPU's SHA instructions, and runs
without the GIL. This module declares that structure itself, so `find` accepts a library only if
it passes a self-test against `hashlib`.
"""

import ctypes
import hashlib
import logging
from collections.abc import Callable
from functools import partial
from importlib.util import find_spec
from typing import Any, ClassVar, Final

from gpustack_delivery.host.hash_state import BLOCK_BYTES, WORDS, HashState

log = logging.getLogger(__name__)

type Open = Callable[[str], ctypes.CDLL]
_DIGEST_BYTES: Final = {"sha256": 32, "sha1": 20}
# Padding, in case a library's structure is larger than ours.
_SPARE: Final = ("spare", ctypes.c_ubyte * 128)


def _libcrypto_of_python() -> list[str]:
    """Return the file of Python's OpenSSL module, which leads to the libcrypto that it links.

    That module is private to CPython. If it is missing or built in, the list is empty.
    """
    module = find_spec("_hashlib")
    if module is None or module.origin is None or not module.has_location:
        return []
    return [module.origin]


def _crypto_context(words: int, after_block: tuple[str, ...]) -> type[ctypes.Structure]:
    class Context(ctypes.Structure):
        _fields_ = (
            ("words", ctypes.c_uint32 * words),
            ("bits_low", ctypes.c_uint32),
            ("bits_high", ctypes.c_uint32),
            ("block", ctypes.c_ubyte * BLOCK_BYTES),
            *((name, ctypes.c_uint) for name in after_block),
            _SPARE,
        )

    return Context


class Libcrypto:
    """A resumable hash that uses OpenSSL's low-level SHA functions."""

    # Never add `libcrypto.dylib`: macOS aborts a process that loads its copy by that name.
    NAMES: ClassVar = (
        "libcrypto.so.3",
        "libcrypto.so.4",
        "libcrypto.so.1.1",
        "libcrypto.so",
        *_libcrypto_of_python(),
    )
    _CONTEXTS: ClassVar = {
        "sha256": _crypto_context(WORDS["sha256"], ("held", "digest_bytes")),
        "sha1": _crypto_context(WORDS["sha1"], ("held",)),
    }

    def __init__(self, library: ctypes.CDLL, algorithm: str, state: HashState | None) -> None:
        self._algorithm = algorithm
        self._update = library[f"{algorithm.upper()}_Update"]
        self._final = library[f"{algorithm.upper()}_Final"]
        # Any: ctypes gives a structure's fields no types.
        self._context: Any = self._CONTEXTS[algorithm]()
        _check_result(library[f"{algorithm.upper()}_Init"](ctypes.byref(self._context)))
        if state is not None:
            bits = state.byte_count * 8
            self._context.bits_low = bits & 0xFFFFFFFF
            self._context.bits_high = bits >> 32
            self._context.words[:] = state.words
            self._context.block[: len(state.tail)] = state.tail
            self._context.held = len(state.tail)

    def update(self, data: bytes | memoryview) -> None:
        """Add bytes."""
        start, size = _memory(data)
        if size:
            _check_result(self._update(ctypes.byref(self._context), start, size))

    def hexdigest(self) -> str:
        """Return the digest."""
        digest = ctypes.create_string_buffer(_DIGEST_BYTES[self._algorithm])
        _check_result(self._final(digest, ctypes.byref(self._context)))
        return digest.raw.hex()

    def save(self) -> HashState:
        """Return the intermediate state from which the hash can be resumed."""
        context = self._context
        bits = context.bits_high << 32 | context.bits_low
        tail = bytes(context.block[: context.held])
        return HashState(self._algorithm, tuple(context.words), bits // 8, tail)


type HashFactory = Callable[[str, HashState | None], Libcrypto]
"""Creates a `sha256` or `sha1` hash, from a saved state or from None for a new one."""


def find(open_library: Open) -> HashFactory | None:
    """Return a factory for the first library that passes the self-test, or None."""
    for name in Libcrypto.NAMES:
        try:
            make = partial(Libcrypto, open_library(name))
            if all(_passes_self_test(make, algorithm) for algorithm in WORDS):
                log.debug("hashing by %s", name)
                return make
        except (OSError, AttributeError, RuntimeError, ValueError) as error:
            log.debug("library name=%s unusable: %s", name, error)
    return None


def _passes_self_test(make: HashFactory, algorithm: str) -> bool:
    """Hash a text in pieces, saving and restoring between them, and compare with `hashlib`."""
    text = bytes(range(251)) * 3
    hasher = make(algorithm, None)
    start = 0
    for end in (0, 1, 63, 64, 65, 128, 250, 511, len(text)):
        hasher.update(memoryview(bytearray(text[start:end])))
        hasher = make(algorithm, HashState.from_wire(hasher.save().to_wire()))
        start = end
    return hasher.hexdigest() == hashlib.new(algorithm, text, usedforsecurity=False).hexdigest()


def _memory(data: bytes | memoryview) -> tuple[Any, ctypes.c_size_t]:
    """Return a pointer to `data` and its length for a C call; a read-only view is copied."""
    if isinstance(data, memoryview) and (data.readonly or not data.nbytes):
        data = bytes(data)
    if isinstance(data, bytes):
        return data, ctypes.c_size_t(len(data))
    return ctypes.byref(ctypes.c_char.from_buffer(data)), ctypes.c_size_t(data.nbytes)


def _check_result(result: int) -> None:
    if result != 1:
        raise RuntimeError("libcrypto refused to hash")
