"""Preallocates a pool's file, and mounts it through a loop device. All functions block."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import os
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from dray.errors import FailedPrecondition
from dray.machine.os_release import describe_remedy
from dray.node.volumes.pool import btrfs
from dray.utils.polling import poll_blocking

RELEASE_TIMEOUT_S: Final = 10.0  # for a loop device that is being detached
_RETRY_INTERVAL_S: Final = 0.05
_LOOP_GET_STATUS64: Final = 0x4C05
_LOOP_SET_CAPACITY: Final = 0x4C07
_LOOP_SET_DIRECT_IO: Final = 0x4C08
_LOOP_CONFIGURE: Final = 0x4C0A
_LOOP_CTL_GET_FREE: Final = 0x4C82
_LO_FLAGS_AUTOCLEAR: Final = 4
_LOOP_CONFIG: Final = struct.Struct("=II52xI240x")  # file, block size, flags
_LOOP_INFO: Final = struct.Struct("=QQ216x")  # device and inode of the file
_BLOCK_BYTES: Final = 4096
_MS_NOATIME: Final = 1024
_FS_IOC_SETFLAGS: Final = 0x40006602 | struct.calcsize("l") << 16
_FS_NOCOW_FL: Final = 0x00800000
_STATFS_BYTES_MAX: Final = 256
_COSTLY_FILE_SYSTEMS: Final = (0x01021994, 0x6969, 0x65735546)  # tmpfs, NFS and FUSE


def create_file(path: Path) -> None:
    """Create an empty file in place of any other."""
    path.parent.mkdir(0o700, parents=True, exist_ok=True)
    path.unlink(missing_ok=True)
    descriptor = os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600)
    try:
        if btrfs.is_btrfs(path.parent):  # copy-on-write would undo the preallocation
            fcntl.ioctl(descriptor, _FS_IOC_SETFLAGS, struct.pack("I4x", _FS_NOCOW_FL))
    finally:
        os.close(descriptor)


def allocate(path: Path, start_bytes: int, end_bytes: int) -> None:
    """Reserve disk space for a part of a file, which gets longer only by what is reserved.

    A failure is not undone: another process may have let btrfs use the new part meanwhile.
    """
    with path.open("r+b") as file:
        try:
            os.posix_fallocate(file.fileno(), start_bytes, end_bytes - start_bytes)
            os.fsync(file.fileno())
        except OSError as error:
            raise OSError(error.errno, error.strerror, str(path)) from error


def is_allocation_costly(path: Path) -> bool:
    """Return whether space that is reserved in a file takes memory, or may have to be written."""
    status = ctypes.create_string_buffer(_STATFS_BYTES_MAX)
    if ctypes.CDLL(None, use_errno=True).statfs(bytes(path), status):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), str(path))
    return ctypes.c_long.from_buffer(status).value in _COSTLY_FILE_SYSTEMS


def mount(path: Path, mount_point: Path) -> None:
    """Mount a file. Its loop device is detached when its last mount has gone.

    Raises:
        FailedPrecondition: The kernel lacks btrfs or loop devices, or the file is damaged.
    """
    mount_point.mkdir(0o700, exist_ok=True)
    device, descriptor = _open_device(path)
    try:
        # `fstrim` would punch holes into the file, even with the mount option `nodiscard`.
        Path("/sys/block", device.name, "queue/discard_max_bytes").write_text("0")
        libc = ctypes.CDLL(None, use_errno=True)
        flags = ctypes.c_ulong(_MS_NOATIME)
        if not libc.mount(bytes(device), bytes(mount_point), b"btrfs", flags, b"nodiscard"):
            return
        if (code := ctypes.get_errno()) == errno.ENODEV:
            raise FailedPrecondition(
                "replicated volumes need btrfs, which this node's kernel lacks",
                hint=describe_remedy("the module btrfs"),
            )
        raise FailedPrecondition(
            f"cannot mount the storage pool {path}: {os.strerror(code)}", hint="see `dmesg`"
        )
    finally:
        os.close(descriptor)


def expand(path: Path, mount_point: Path) -> None:
    """Let a mounted pool use its whole file."""
    with _open_mounted_device(path, mount_point) as device:
        fcntl.ioctl(device, _LOOP_SET_CAPACITY)
    btrfs.grow_to_device(mount_point)


def shrink(path: Path, mount_point: Path, size_bytes: int) -> None:
    """Shorten a mounted pool's file, once btrfs has durably left its end."""
    with _open_mounted_device(path, mount_point) as device, path.open("r+b") as file:
        if btrfs.list_devices(mount_point) != [os.fstat(device).st_rdev]:
            raise FailedPrecondition(f"{mount_point} is not stored in {path} alone")
        btrfs.shrink(mount_point, size_bytes)
        if btrfs.read_device_size(mount_point) != size_bytes:  # a balance runs, for example
            raise OSError(errno.EBUSY, os.strerror(errno.EBUSY), str(mount_point))
        file.truncate(size_bytes)
        fcntl.ioctl(device, _LOOP_SET_CAPACITY)
        os.fsync(file.fileno())


@contextlib.contextmanager
def _open_mounted_device(path: Path, mount_point: Path) -> Iterator[int]:
    attached = _open_attached_device(path)
    try:
        if attached is None:
            raise FailedPrecondition(
                f"another file system than the storage pool is mounted at {mount_point}",
                hint="unmount it",
            )
        yield attached[1]
    finally:
        if attached is not None:
            os.close(attached[1])


def unmount(mount_point: Path) -> None:
    """Unmount a pool, if it is mounted."""
    libc = ctypes.CDLL(None, use_errno=True)
    if os.path.ismount(mount_point) and libc.umount2(bytes(mount_point), 0):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), str(mount_point))


def _open_device(path: Path) -> tuple[Path, int]:
    """Return the file's only loop device, and a descriptor that keeps it attached.

    Two devices would corrupt the file system; two mounts of one device share it. A device holds
    the open file, and with it the lock, for as long as it is attached.
    """
    for _ in poll_blocking(_RETRY_INTERVAL_S, RELEASE_TIMEOUT_S):
        if attached := _open_attached_device(path):
            return attached
        with path.open("r+b") as file, contextlib.suppress(BlockingIOError):
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if attached := _attach(file.fileno()):
                return attached
    raise FailedPrecondition(
        f"the storage pool {path} is in use by another process", hint="see `losetup --list`"
    )


def _attach(file: int) -> tuple[Path, int] | None:
    """Attach a file to a free device; None: another process took that first."""
    descriptor = -1
    try:
        with open("/dev/loop-control", "rb", buffering=0) as control:
            device = Path(f"/dev/loop{fcntl.ioctl(control, _LOOP_CTL_GET_FREE)}")
        descriptor = os.open(device, os.O_RDWR)
        config = _LOOP_CONFIG.pack(file, _BLOCK_BYTES, _LO_FLAGS_AUTOCLEAR)
        fcntl.ioctl(descriptor, _LOOP_CONFIGURE, config)
    except OSError as error:
        if descriptor >= 0:
            os.close(descriptor)
        if error.errno == errno.EBUSY:
            return None
        raise FailedPrecondition(
            f"cannot get a loop device for the storage pool: {error.strerror}",
            hint=describe_remedy("loop devices"),
        ) from error
    with contextlib.suppress(OSError):  # without it, data is cached twice
        fcntl.ioctl(descriptor, _LOOP_SET_DIRECT_IO, 1)
    return device, descriptor


def _open_attached_device(path: Path) -> tuple[Path, int] | None:
    status = path.stat()
    for entry in Path("/sys/block").glob("loop*"):
        with contextlib.suppress(OSError):  # it is not attached
            # The directory may differ: the path is that of another mount namespace.
            if (
                not (entry / "loop/backing_file")
                .read_bytes()
                .endswith(b"%s\n" % path.name.encode())
            ):
                continue
            device = Path("/dev", entry.name)
            with device.open("rb", buffering=0) as file:
                info = fcntl.ioctl(file, _LOOP_GET_STATUS64, bytes(_LOOP_INFO.size))
                if _LOOP_INFO.unpack(info) == (status.st_dev, status.st_ino):
                    return device, os.dup(file.fileno())
    return None
