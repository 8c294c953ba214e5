"""Linux system calls that Python does not provide. Failures raise OSError.

A model's mount must be read-only in kubelet's mount namespace too. `mount(2)` can only make a bind
mount read-only by remounting it, and a remount does not propagate to other namespaces, so kubelet's
copy would stay writable. The flags must therefore be set before the mount appears at its target. On
Linux 5.12 and later, they are set on a detached clone, which is then attached. On older kernels,
they are set on a temporary mount, which is then bound to the target and passes them on.
"""

import ctypes
import errno
import fcntl
import os
import struct
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final

_MS_RDONLY: Final = 0x1
_MS_NOSUID: Final = 0x2
_MS_NODEV: Final = 0x4
_MS_REMOUNT: Final = 0x20
_MS_BIND: Final = 0x1000
_KEPT_FLAGS: Final = 0x8 | 0x400 | 0x800  # noexec, noatime, nodiratime: a remount would drop them
_UMOUNT_NOFOLLOW: Final = 0x8
_MNT_DETACH: Final = 0x2

# These system call numbers are the same on every architecture that Kubernetes runs on.
_SYS_OPEN_TREE: Final = 428
_SYS_MOVE_MOUNT: Final = 429
_SYS_MOUNT_SETATTR: Final = 442
_AT_FDCWD: Final = -100
_AT_EMPTY_PATH: Final = 0x1000
_OPEN_TREE_CLONE: Final = 0x1
_MOVE_MOUNT_EMPTY_PATH: Final = 0x4
_MOUNT_ATTR_RDONLY_NOSUID_NODEV: Final = 0x1 | 0x2 | 0x4

_FALLOC_FL_KEEP_SIZE: Final = 1
_SYNC_FILE_RANGE_WRITE: Final = 0x2
_RENAME_NOREPLACE: Final = 1
_FICLONE: Final = 0x40049409
_FS_IOC_FIEMAP: Final = 0xC020660B
_FIEMAP: Final = struct.Struct("=QQIIII" + "QQQ16xI12x")  # a request with room for one extent
_EXTENT_WITHOUT_ADDRESS: Final = 0x2 | 0x100  # unknown, or not aligned to blocks

# ctypes passes an `int` as a C int and `bytes` as a pointer, so only wider numbers need a type.
_libc: Final = ctypes.CDLL(None, use_errno=True)


class _MountAttributes(ctypes.Structure):
    _fields_ = (
        ("set", ctypes.c_uint64),
        ("clear", ctypes.c_uint64),
        ("propagation", ctypes.c_uint64),
        ("userns_fd", ctypes.c_uint64),
    )


def attach_read_only(source: Path, target: Path) -> None:
    """Bind a folder atomically as read-only, nosuid and nodev.

    Raises:
        OSError: the mount failed; ENOSYS on a kernel before 5.12.
    """
    tree = _syscall(_SYS_OPEN_TREE, _AT_FDCWD, os.fsencode(source), _OPEN_TREE_CLONE | os.O_CLOEXEC)
    try:
        wanted = _MountAttributes(set=_MOUNT_ATTR_RDONLY_NOSUID_NODEV)
        size = ctypes.c_size_t(ctypes.sizeof(wanted))
        _syscall(_SYS_MOUNT_SETATTR, tree, b"", _AT_EMPTY_PATH, ctypes.byref(wanted), size)
        _syscall(_SYS_MOVE_MOUNT, tree, b"", _AT_FDCWD, os.fsencode(target), _MOVE_MOUNT_EMPTY_PATH)
    finally:
        os.close(tree)


def attach_via_temporary_mount(source: Path, target: Path) -> None:
    """Do the work of `attach_read_only` on an older kernel, using a temporary mount.

    Raises:
        OSError: the mount failed; nothing is mounted at the target.
    """
    kept = os.statvfs(source).f_flag & _KEPT_FLAGS
    stage = Path(tempfile.mkdtemp(prefix="gpustack-mount-"))
    try:
        _mount(source, stage, _MS_BIND)
        try:
            read_only = _MS_RDONLY | _MS_NOSUID | _MS_NODEV
            _mount(source, stage, _MS_BIND | _MS_REMOUNT | read_only | kept)
            _mount(stage, target, _MS_BIND)
        finally:
            unmount(stage, detach=True)
    finally:
        stage.rmdir()  # not recursive, in case the source is still mounted there


def unmount(target: Path, *, detach: bool = False) -> None:
    """Unmount the topmost mount of a target, without following a symlink.

    Raises:
        OSError: EINVAL when nothing is mounted there; EBUSY while it is in use, unless `detach`.
    """
    flags = _UMOUNT_NOFOLLOW
    if detach:
        flags |= _MNT_DETACH
    _call("umount2", os.fsencode(target), flags)


def allocate(descriptor: int, offset: int, size: int) -> None:
    """Preallocate blocks for a range of a file with `fallocate(2)`, without changing its length.

    `os.posix_fallocate` would change the length, and on a filesystem that cannot preallocate it
    would write to every block.

    Raises:
        OSError: EOPNOTSUPP or ENOSYS if it cannot be done here, ENOSPC if the disk is full.
    """
    span = ctypes.c_int64(offset), ctypes.c_int64(size)
    _call("fallocate", descriptor, _FALLOC_FL_KEEP_SIZE, *span)


def start_writeback(descriptor: int, offset: int, size: int) -> None:
    """Ask the kernel to begin writing a range of a file, without waiting for it.

    Errors are ignored, since fsync reports them later.
    """
    span = ctypes.c_int64(offset), ctypes.c_int64(size)
    with suppress(OSError):
        _call("sync_file_range", descriptor, *span, _SYNC_FILE_RANGE_WRITE)


def rename_no_replace(source: Path, target: Path) -> None:
    """Rename atomically, unless the target exists.

    Raises:
        OSError: EEXIST if the target exists; EINVAL or ENOSYS if the filesystem or the C library
            does not support this kind of rename.
    """
    old = os.fsencode(source)
    new = os.fsencode(target)
    _call("renameat2", _AT_FDCWD, old, _AT_FDCWD, new, _RENAME_NOREPLACE)


def reflink(source: int, destination: int) -> None:
    """Make the empty file `destination` a copy-on-write clone of `source`.

    Raises:
        OSError: the filesystem does not support reflinks.
    """
    fcntl.ioctl(destination, _FICLONE, source)


def first_extent(descriptor: int) -> int:
    """Return the offset of a file's first block on its device, or 0 if it is not reported."""
    answer = bytearray(_FIEMAP.pack(0, 1, 0, 0, 1, 0, 0, 0, 0, 0))
    try:
        fcntl.ioctl(descriptor, _FS_IOC_FIEMAP, answer)
    except OSError:
        return 0
    *_, address, _, flags = _FIEMAP.unpack(answer)
    if flags & _EXTENT_WITHOUT_ADDRESS:
        return 0
    return int(address)


def _mount(source: Path, target: Path, flags: int) -> None:
    _call("mount", os.fsencode(source), os.fsencode(target), None, ctypes.c_ulong(flags), None)


def _call(name: str, *arguments: object) -> None:
    """Call a libc function by name; raise OSError if it fails, with ENOSYS if libc lacks it."""
    function = getattr(_libc, name, None)
    if function is None:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    _check(function(*arguments))


def _syscall(number: int, *arguments: object) -> int:
    _libc.syscall.restype = ctypes.c_long
    return _check(_libc.syscall(ctypes.c_long(number), *arguments))


def _check(result: int) -> int:
    if result < 0:
        code = ctypes.get_errno() or errno.EIO
        raise OSError(code, os.strerror(code))
    return result
