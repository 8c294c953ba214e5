"""Runs `gpustack-delivery` on Linux as if on macOS, by hiding Linux-only calls and files.

    python -m tests.unit.cli.like_macos COMMAND [ARGUMENT...]

If FULLY_SYNCED names a file, the inode of everything that gets `F_FULLFSYNC` is appended to it.
With ON_SMB, the filesystem refuses that call, hard links and modes, and `fsync` is recorded.
NOW sets the time of day, which `doctor` compares with that of an emulated cluster.
"""

import errno
import fcntl
import importlib
import os
import re
import resource
import runpy
import sys
import time
from pathlib import Path
from unittest.mock import patch

# Typeshed lists these names under `sys.platform != "darwin"` or `== "linux"`.
LINUX_NAMES = {
    "os": r"sched_(?!yield|get_priority).*|SCHED_(BATCH|IDLE)|O_(DIRECT|PATH|NOATIME|TMPFILE)"
    r"|eventfd.*|EFD_.*|posix_fa.*|POSIX_FADV_.*|fdatasync|pipe2|memfd_create|pidfd_open|splice"
    r"|copy_file_range|getrandom|.*xattr|ST_(?!RDONLY|NOSUID).*",
    "errno": r"ENOMEDIUM|EREMOTEIO|EUCLEAN|EBADFD|ENONET|ENOKEY|EMEDIUMTYPE|ERESTART",
    "fcntl": r"F_[GS]ETPIPE_SZ|F_.*SEAL.*|FICLONE.*",
    "mmap": r"MADV_(NO)?HUGEPAGE|MADV_DONTDUMP|MAP_POPULATE",
    "select": r"epoll|EPOLL.*|POLLRDHUP",
    "signal": r"sigtimedwait|sigwaitinfo|pidfd_send_signal",
    # macOS has SO_RCVLOWAT, but refuses to set it once the connection has been reset.
    "socket": r"TCP_(CORK|KEEPIDLE|USER_TIMEOUT|QUICKACK)|SO_(PEERCRED|RCVLOWAT)|MSG_MORE",
}
LINUX_FUNCTIONS = {"fallocate", "sync_file_range", "renameat2", "umount2", "prctl", "memfd_create"}
F_FULLFSYNC = 51
ENOTSUP = 4500
"""A made-up error number, because on macOS ENOTSUP differs from EOPNOTSUPP."""


def hide_names():
    for name, pattern in LINUX_NAMES.items():
        module = importlib.import_module(name)
        for attribute in dir(module):
            if re.fullmatch(pattern, attribute):
                delattr(module, attribute)
    errno.ENOTSUP = ENOTSUP


def hide_files_and_libraries(event, arguments):
    if event == "open" and str(arguments[0]).startswith(("/proc/", "/sys/")):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
    if event == "ctypes.dlopen" and arguments[0] == "libcrypto.dylib":
        os.abort()
    if event == "ctypes.dlopen" and str(arguments[0]).startswith("lib"):
        raise OSError("no such library")
    if event == "ctypes.dlsym" and arguments[1] in LINUX_FUNCTIONS:
        raise AttributeError(arguments[1])


def refuse(*_, **__):
    raise OSError(ENOTSUP, "Operation not supported")


def record_syncs():
    real_fcntl = fcntl.fcntl
    real_fsync = os.fsync

    def sync(descriptor):
        real_fsync(descriptor)
        with Path(os.environ.get("FULLY_SYNCED", os.devnull)).open("a") as log:
            log.write(f"{os.fstat(descriptor).st_ino}\n")

    full_sync = sync
    if "ON_SMB" in os.environ:
        full_sync = os.link = os.chmod = refuse
        os.fsync = sync

    def control(descriptor, command, *rest):
        if command == F_FULLFSYNC:
            return full_sync(descriptor)
        return real_fcntl(descriptor, command, *rest)

    fcntl.F_FULLFSYNC = F_FULLFSYNC
    fcntl.fcntl = control


if __name__ == "__main__":
    hide_names()
    record_syncs()
    sys.addaudithook(hide_files_and_libraries)
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))
    if "NOW" in os.environ:
        time.time = lambda: float(os.environ["NOW"])  # noqa: TID251 - replaces the Clock's source
    # Only `host.platforms` sees "darwin", or the standard library would import macOS modules.
    importlib.import_module("gpustack_delivery.errors")
    with patch.object(sys, "platform", "darwin"):
        importlib.import_module("gpustack_delivery.host.platforms")
    runpy.run_module("gpustack_delivery", run_name="__main__")
