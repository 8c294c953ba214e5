"""Runs the product's command, and counts how often and how long it holds the GIL.

    LD_PRELOAD=FOLDER/gil.so python gil.py FOLDER gpustack-delivery model-manager ...

Receiving, writing, hashing, syncing and sending are counted separately, because they grow
with the bytes. The rest, such as polls and requests, mostly grows with time, so a slow machine
overstates what it costs per GiB.
"""

import ctypes
import mmap
import os
import struct
import subprocess
import sys
from pathlib import Path
from typing import Any, Final, NamedTuple

from gpustack_delivery.__main__ import main as run
from gpustack_delivery.download.range_reader import RangeReader
from gpustack_delivery.httpd import writing
from gpustack_delivery.store.workers import CHECKPOINT_BYTES, Pool, Workers

COMPILER: Final = "cc"
_ACCOUNTS: Final = struct.Struct("4q")
_OTHER, _BYTES = range(2)
_PROBES: Final = 1000


class Usage(NamedTuple):
    """How often and how long a process held the GIL: for other work, and for moving file data."""

    other_takes: float
    other_nanoseconds: float
    takes: float
    nanoseconds: float


def prefix(folder: Path) -> tuple[str, ...]:
    """Compile gil.c, and return a command prefix that runs a plugin with its GIL use counted."""
    library, source = folder / "gil.so", Path(__file__).with_suffix(".c")
    flags = ("-std=c23", "-O2", "-shared", "-fPIC")
    subprocess.run([COMPILER, *flags, "-o", library, source], check=True)  # noqa: S603 - our own source
    return ("env", f"LD_PRELOAD={library}", sys.executable, __file__, str(folder))


def usage(folder: Path, pid: int) -> Usage:
    """Return the GIL counters of a process that was started with `prefix`."""
    return Usage(*_ACCOUNTS.unpack((folder / f"{pid}.gil").read_bytes()))


def _charge_to_bytes(counter: ctypes.PyDLL, owner: object, name: str) -> None:
    function = getattr(owner, name)

    def charged(*arguments: Any) -> None:
        counter.gil_charge(_BYTES)
        try:
            function(*arguments)
        finally:
            counter.gil_charge(_OTHER)

    setattr(owner, name, charged)


def main() -> int:
    """Set up and check the GIL counters, then run the `gpustack-delivery` command in argv."""
    folder, counter = Path(sys.argv[1]), ctypes.PyDLL(None)
    with (folder / f"{os.getpid()}.gil").open("w+b") as file:
        file.truncate(_ACCOUNTS.size)
        memory = ctypes.c_char.from_buffer(mmap.mmap(file.fileno(), 0))
    accounts = ctypes.c_void_p.in_dll(counter, "gil_accounts")
    accounts.value = ctypes.addressof(memory)
    try:
        for _ in range(_PROBES):
            folder.stat()  # drops the GIL once
        probed = usage(folder, os.getpid())
        if not (_PROBES <= probed.other_takes < 1.1 * _PROBES and probed.other_nanoseconds):
            sys.exit("gil.c does not recognize this interpreter's GIL: use CPython 3.15")
        for owner, name in ((RangeReader, "_read_piece"), (Pool, "_work"), (writing, "_copy_file")):
            _charge_to_bytes(counter, owner, name)
        # Checkpoints are as far apart as in a shard of 5 GB.
        defaults: Any = Workers.__init__.__kwdefaults__
        defaults["checkpoint_bytes"] = 4 * CHECKPOINT_BYTES
        return run(sys.argv[3:])
    finally:
        accounts.value = None  # the memory is unmapped next


if __name__ == "__main__":
    sys.exit(main())
