"""Starts a child process whose clocks are ahead of the system's by an offset that can grow.

Go reads the time through `clock_gettime` of the vDSO, which it looks up by name when it starts.
The launcher stops the child with ptrace before the program's first instruction, maps a page into
it that has a replacement for that function and the offset, and points the vDSO's symbol to that
page. Then it detaches. The symbol changes only in the child's private copy of the vDSO.
"""

import ctypes
import mmap
import os
import shutil
import signal
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from spec_tests.targets.go_clock.elf import symbol_value_position

_PAGE_NAME: Final = "suite-clock"
_MFD_CLOEXEC: Final = 1
_OFFSET_AT: Final = 0x100
_CLOCK_GETTIME: Final = bytes.fromhex(
    "b8 e4000000"  # mov eax, 228             Ask the kernel: clock_gettime(edi, rsi).
    "0f05"  # syscall
    "83ff 01"  # cmp edi, 1                   Leave all but CLOCK_REALTIME and CLOCK_MONOTONIC.
    "77 1e"  # ja done
    "488b05 ed000000"  # mov rax, [_OFFSET_AT]
    "480346 08"  # add rax, [rsi + 8]         Add the offset to the nanoseconds,
    "31d2"  # xor edx, edx
    "b9 00ca9a3b"  # mov ecx, 1000000000
    "48f7f1"  # div rcx
    "480106"  # add [rsi], rax                carry the whole seconds,
    "488956 08"  # mov [rsi + 8], rdx         and keep the remainder.
    "31c0"  # xor eax, eax
    "c3"  # done: ret
)
_HOLD: Final = ("/bin/sh", "-c", 'read -r _ && exec "$@" </dev/null', "launcher")
"""A shell wrapper that runs its arguments after reading a line, so that ptrace can attach first."""

_POKE = 5
_CONTINUE = 7
_STEP = 9
_GET_REGISTERS = 12
_SET_REGISTERS = 13
_DETACH = 17
_SEIZE = 0x4206
_TRACE_EXEC = 0x10
_KILL_WITH_TRACER = 0x100000
_STOPPED_AT_EXEC: Final = signal.SIGTRAP | 4 << 8
_SYS_CLOSE = 3
_SYS_MMAP = 9
_SYSCALL: Final = b"\x0f\x05"
_Registers = ctypes.c_ulong * 27
_RAX = 10
_RIP = 16
_ARGUMENTS: Final = (14, 13, 12, 7, 9, 8)
"""The places of rdi, rsi, rdx, r10, r8 and r9 in the kernel's `user_regs_struct`."""
_LARGEST_ERRNO: Final = 4095
_LIBC: Final = ctypes.CDLL(None, use_errno=True)


class LaunchError(Exception):
    """The child's clock could not be replaced; the child has been killed."""


class SharedOffset:
    """A shared memory page with a replacement `clock_gettime` and the offset that it adds.

    All programs of a world map it, so that one write moves all their clocks.
    """

    def __init__(self) -> None:
        """Create the shared memory page with a clock offset of zero. Raises OSError."""
        # Pythons that were built for an old C library, as conda's are, lack `os.memfd_create`.
        self.descriptor: int = _LIBC.memfd_create(_PAGE_NAME.encode(), _MFD_CLOEXEC)
        if self.descriptor < 0:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        os.write(self.descriptor, _CLOCK_GETTIME.ljust(mmap.PAGESIZE, b"\0"))
        self._page = mmap.mmap(self.descriptor, mmap.PAGESIZE)

    def set(self, seconds: float) -> None:
        """Change the offset with one aligned store, so that no program reads half of it."""
        with memoryview(self._page).cast("q") as words:
            words[_OFFSET_AT // words.itemsize] = round(seconds * 1e9)

    def close(self) -> None:
        """Release the shared memory page; programs that still run keep their clock offset."""
        self._page.close()
        os.close(self.descriptor)


def has_offset(pid: int) -> bool:
    """Return whether a child still maps the `SharedOffset` page, which an exec removes."""
    return f"/memfd:{_PAGE_NAME}".encode() in Path(f"/proc/{pid}/maps").read_bytes()


def launch(
    command: Sequence[str],
    executable: Path,
    offset: SharedOffset,
    *,
    env: Mapping[str, str],
    pass_fds: Sequence[int] = (),
    **options: Any,
) -> subprocess.Popen[bytes]:
    """Start a command with its clocks shifted by `offset`, and with an empty standard input.

    Args:
        executable: the file whose clock is replaced. The command is that file, or a wrapper that
            executes it in the same process.

    Raises:
        LaunchError: the kernel has refused a step.
        OSError: no process could be started.
    """
    # The shell would add variables of its own, and drop those whose names it cannot parse.
    exactly = [shutil.which("env") or "env", "-i", "--", *map("=".join, env.items())]
    child = subprocess.Popen(  # noqa: S603 - the caller's own command
        [*_HOLD, *exactly, *command],
        stdin=subprocess.PIPE,
        env={},
        pass_fds=[*pass_fds, offset.descriptor],
        **options,
    )
    assert child.stdin is not None
    try:
        with child.stdin as release:
            _ptrace(_SEIZE, child.pid, 0, _TRACE_EXEC | _KILL_WITH_TRACER)
            release.write(b"\n")
        if _run_until_exec(child.pid, executable):
            _replace_clock(child.pid, offset.descriptor)
            _ptrace(_DETACH, child.pid)
    except BaseException as error:
        with child:  # closes its pipes and waits for it
            os.kill(child.pid, signal.SIGKILL)
            while _next_stop(child.pid) is not None:  # `Popen` would take a stop for the end.
                continue
        if isinstance(error, OSError | ValueError):
            raise LaunchError(str(error)) from error
        raise
    return child


def _run_until_exec(pid: int, executable: Path) -> bool:
    """Let a traced child run until it executes this file; return False if it exits before."""
    while (status := _next_stop(pid)) is not None:
        if status == _STOPPED_AT_EXEC and executable.samefile(f"/proc/{pid}/exe"):
            return True
        forwarded_signal = status if status < signal.NSIG else 0
        _ptrace(_CONTINUE, pid, 0, forwarded_signal)
    return False


def _replace_clock(pid: int, descriptor: int) -> None:
    """Map the `SharedOffset` page into a stopped child, and redirect `clock_gettime` to it."""
    _step(pid)  # The child is still inside execve, whose return would overwrite a register.
    base, image = _read_vdso(pid)
    syscall = base + image.index(_SYSCALL)
    protection = mmap.PROT_READ | mmap.PROT_EXEC
    arguments = (0, mmap.PAGESIZE, protection, mmap.MAP_SHARED, descriptor, 0)
    page = _call(pid, syscall, _SYS_MMAP, arguments)
    _call(pid, syscall, _SYS_CLOSE, (descriptor,))
    _ptrace(_POKE, pid, base + symbol_value_position(image, b"__vdso_clock_gettime"), page - base)


def _read_vdso(pid: int) -> tuple[int, bytes]:
    """Return the address and the content of a child's vDSO."""
    for line in Path(f"/proc/{pid}/maps").read_bytes().splitlines():
        if line.endswith(b" [vdso]"):
            start, end = (int(address, 16) for address in line.split()[0].split(b"-"))
            with Path(f"/proc/{pid}/mem").open("rb") as memory:
                return start, os.pread(memory.fileno(), end - start, start)
    raise ValueError("the kernel gives programs no vDSO")


def _call(pid: int, instruction: int, number: int, arguments: Sequence[int]) -> int:
    """Have a stopped child make a system call, restore its registers, and return the result."""
    saved = _Registers()
    _ptrace(_GET_REGISTERS, pid, 0, ctypes.addressof(saved))
    registers = _Registers(*saved)
    registers[_RIP] = instruction
    registers[_RAX] = number
    for place, value in zip(_ARGUMENTS, arguments, strict=False):
        registers[place] = value
    _ptrace(_SET_REGISTERS, pid, 0, ctypes.addressof(registers))
    _step(pid)
    _ptrace(_GET_REGISTERS, pid, 0, ctypes.addressof(registers))
    _ptrace(_SET_REGISTERS, pid, 0, ctypes.addressof(saved))
    result = ctypes.c_long(registers[_RAX]).value
    if -_LARGEST_ERRNO <= result < 0:
        raise OSError(f"system call {number} failed in the program: {os.strerror(-result)}")
    return result


def _step(pid: int) -> None:
    _ptrace(_STEP, pid)
    if _next_stop(pid) != signal.SIGTRAP:
        raise OSError("the program received a signal before it had started")


def _next_stop(pid: int) -> int | None:
    """Wait until a child stops, and return why; None if it has exited, which `Popen` collects."""
    found = os.waitid(os.P_PID, pid, os.WEXITED | os.WSTOPPED | os.WNOWAIT)
    if found and found.si_code == os.CLD_TRAPPED:
        return found.si_status
    return None


def _ptrace(request: int, pid: int, address: int = 0, data: int = 0) -> None:
    if _LIBC.ptrace(*map(ctypes.c_long, (request, pid, address, data))) == -1:
        raise OSError(f"ptrace was refused: {os.strerror(ctypes.get_errno())}")
