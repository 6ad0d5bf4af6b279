"""Calls the ioctls of btrfs, as `linux/btrfs.h` defines them. All functions block."""

from __future__ import annotations

import contextlib
import fcntl
import os
import struct
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dray.node.volumes.staging import sync_file_system

_RESIZE: Final = 0x50009403
_SYNC: Final = 0x9408
_SUBVOL_CREATE: Final = 0x5000940E
_SNAP_DESTROY: Final = 0x5000940F
_TREE_SEARCH: Final = 0xD0009411
_TREE_SEARCH_V2: Final = 0xC0709411
_SNAP_CREATE_V2: Final = 0x50009417
_DEV_INFO: Final = 0xD000941E
_FS_INFO: Final = 0x8400941F
_GET_SUBVOL_INFO: Final = 0x81F8943C
_SUBVOL_RDONLY: Final = 2  # of `_SNAP_CREATE_V2`
_ROOT_SUBVOL_RDONLY: Final = 1  # of `_GET_SUBVOL_INFO`
_VOL_ARGS: Final = struct.Struct("=q4088s")
_VOL_ARGS_V2: Final = struct.Struct("=q8xQ32x4040s")
_DEV_INFO_ARGS: Final = struct.Struct("=Q24xQ4056x")  # its id and size
_SUBVOL_INFO: Final = struct.Struct("=Q272xQQ16s16s16sQ152x")
# The tree; the ranges of object ids, offsets, transactions and types; and the number of items.
_SEARCH_ARGS: Final = struct.Struct("=7Q3I4028x")
_SEARCH_ARGS_V2: Final = struct.Struct("=7Q3I36xQ")  # the same, and the size of the result
_SEARCH_RESULT_BYTES: Final = 1024**2
_ITEM_HEADER: Final = struct.Struct("=8xQQII")  # object id, offset, type and size
_EXTENT_DATA: Final = 108
_EXTENT_START: Final = struct.Struct("<Q12xB")  # its transaction; 0 if the data follows inline
_EXTENT_PLACE: Final = struct.Struct("<21xQQ")  # its address and size on the disk
_INODE_BYTES: Final = 512  # about, with its names
_U64_MAX: Final = 2**64 - 1
_ITEM_TYPE_MAX: Final = 255
_SEND_HEADER_BYTES: Final = 17
_SEND_COMMAND: Final = struct.Struct("<IH4x")
_SEND_SNAPSHOT: Final = 2
_SEND_END: Final = 21


@dataclass(frozen=True, slots=True)
class Subvolume:
    """The identity and state of a subvolume.

    Attributes:
        number: Its id; one that is created later has a higher one.
        parent_uuid: That of the subvolume that it is a snapshot of.
        is_received: A `btrfs receive` has completed it, and it is read-only.
        ctransid: The transaction that last changed a file; a snapshot inherits it.
        generation: The transaction that last changed its tree, as taking a snapshot does.
    """

    number: int
    uuid: str
    parent_uuid: str
    is_received: bool
    ctransid: int
    generation: int

    @property
    def is_clone(self) -> bool:
        """Whether it began as a snapshot of another subvolume."""
        return bool(self.parent_uuid.strip("0"))


def create_subvolume(path: Path) -> None:
    """Create an empty subvolume."""
    _ioctl(path.parent, _SUBVOL_CREATE, _VOL_ARGS.pack(0, os.fsencode(path.name)))


def create_snapshot(source: Path, path: Path, *, is_read_only: bool) -> None:
    """Create a snapshot, which includes all earlier writes and is on the disk afterwards."""
    with _open_directory(source) as descriptor:
        flags = _SUBVOL_RDONLY if is_read_only else 0
        arguments = _VOL_ARGS_V2.pack(descriptor, flags, os.fsencode(path.name))
        _ioctl(path.parent, _SNAP_CREATE_V2, arguments)


def delete_subvolume(path: Path) -> None:
    """Delete a subvolume; the kernel frees its space in the background."""
    _ioctl(path.parent, _SNAP_DESTROY, _VOL_ARGS.pack(0, os.fsencode(path.name)))


def read_subvolume(path: Path) -> Subvolume | None:
    """Return a subvolume as of the last transaction commit; None: there is none."""
    try:
        info = _ioctl(path, _GET_SUBVOL_INFO, bytes(_SUBVOL_INFO.size))
    except FileNotFoundError:
        return None
    number, generation, flags, own, parent, received, ctransid = _SUBVOL_INFO.unpack(info)
    is_received = any(received) and bool(flags & _ROOT_SUBVOL_RDONLY)
    return Subvolume(number, own.hex(), parent.hex(), is_received, ctransid, generation)


def may_be_unchanged(writable: Path, snapshot: Path) -> bool:
    """Return whether one subvolume was made from the other, and may still equal it. `sync` first.

    This proves no equality: writes that the kernel replays from its log after a power cut leave
    `ctransid` as it was.
    """
    first, second = read_subvolume(writable), read_subvolume(snapshot)
    if first is None or second is None:
        return False
    is_related = first.uuid == second.parent_uuid or second.uuid == first.parent_uuid
    return is_related and first.ctransid == second.ctransid


def has_changed(writable: Path, snapshot: Path) -> bool:
    """Return whether a subvolume was written to since a snapshot of this boot. Writes nothing.

    It sees new and removed files, and all that was flushed. Other writes count after a `sync`.
    """
    committed = read_subvolume(writable)
    if committed is None or not may_be_unchanged(writable, snapshot):
        return True
    # An fsync commits no transaction, so its changes show only as newer blocks in the tree.
    transactions = (committed.generation + 1, _U64_MAX)
    query = _SEARCH_ARGS.pack(0, 0, _U64_MAX, 0, _U64_MAX, *transactions, 0, _ITEM_TYPE_MAX, 1)
    *_, item_count = _SEARCH_ARGS.unpack(_ioctl(writable, _TREE_SEARCH, query))
    return bool(item_count)


def list_extents(subvolume: Path) -> Iterator[tuple[int, int]]:
    """Yield an identity and the size on the disk of each piece of a subvolume's files.

    Subvolumes that share a piece yield the same identity for it.
    """
    buffer = bytearray(_SEARCH_ARGS_V2.size + _SEARCH_RESULT_BYTES)
    inode = kind = offset = 0
    with _open_directory(subvolume) as descriptor:
        while True:
            ranges = (inode, _U64_MAX, offset, _U64_MAX, 0, _U64_MAX, kind, _ITEM_TYPE_MAX)
            _SEARCH_ARGS_V2.pack_into(buffer, 0, 0, *ranges, 2**32 - 1, _SEARCH_RESULT_BYTES)
            fcntl.ioctl(descriptor, _TREE_SEARCH_V2, buffer)
            *_, item_count, _ = _SEARCH_ARGS_V2.unpack_from(buffer)
            position = _SEARCH_ARGS_V2.size
            for _ in range(item_count):
                inode, offset, kind, item_bytes = _ITEM_HEADER.unpack_from(buffer, position)
                position += _ITEM_HEADER.size
                if kind == _EXTENT_DATA:
                    transaction, is_outside = _EXTENT_START.unpack_from(buffer, position)
                    if is_outside:
                        yield _EXTENT_PLACE.unpack_from(buffer, position)
                    else:  # a small file is in the tree itself, and has no address
                        yield -(transaction << 32 ^ inode), item_bytes + _INODE_BYTES
                position += item_bytes
            if not item_count:
                return
            kind, offset = (kind + 1, 0) if offset == _U64_MAX else (kind, offset + 1)


def is_empty_difference(stream: bytes) -> bool:
    """Return whether the output of `btrfs send -p` ends right after naming its snapshot."""
    offset, commands = _SEND_HEADER_BYTES, []
    while offset + _SEND_COMMAND.size <= len(stream):
        size_bytes, command = _SEND_COMMAND.unpack_from(stream, offset)
        commands.append(command)
        offset += _SEND_COMMAND.size + size_bytes
    return commands == [_SEND_SNAPSHOT, _SEND_END]


def grow_to_device(mount_point: Path) -> None:
    """Let a file system use its whole device."""
    _ioctl(mount_point, _RESIZE, _VOL_ARGS.pack(0, b"max"))


def shrink(mount_point: Path, size_bytes: int) -> None:
    """Move a file system's data out of its device's end, and store its new size."""
    _ioctl(mount_point, _RESIZE, _VOL_ARGS.pack(0, b"%d" % size_bytes))
    sync(mount_point)


def read_device_size(mount_point: Path) -> int:
    """Return how much of its first device a file system may use."""
    _, size_bytes = _DEV_INFO_ARGS.unpack(_ioctl(mount_point, _DEV_INFO, _DEV_INFO_ARGS.pack(1, 0)))
    return int(size_bytes)


def list_devices(mount_point: Path) -> list[int]:
    """Return the numbers of a file system's devices."""
    files = _find_counters(mount_point).parent.glob("devices/*/dev")
    return [os.makedev(*map(int, file.read_text().split(":"))) for file in files]


def is_btrfs(directory: Path) -> bool:
    """Return whether a directory exists and is on btrfs."""
    try:
        _ioctl(directory, _FS_INFO, bytes(1024))
    except OSError:  # other file systems refuse this ioctl
        return False
    return True


def measure_space(directory: Path) -> tuple[int, int]:
    """Return the total and the free bytes; writes count at once.

    `statvfs` misses those in the page cache (`may_use`), and those that are on the disk while
    their transaction is open (`reserved`). Bytes pass through the three in this order, so
    reading them in the same order may count some twice, but misses none.
    """
    counters, pending_bytes = _find_counters(directory) / "data", 0
    with contextlib.suppress(OSError):  # mixed block groups have another name
        for name in ("bytes_may_use", "bytes_reserved"):
            pending_bytes += int((counters / name).read_text())
    status = os.statvfs(directory)
    free_bytes = status.f_bavail * status.f_frsize - pending_bytes
    return status.f_blocks * status.f_frsize, max(free_bytes, 0)


def measure_chunks(directory: Path) -> int:
    """Return the bytes of the device that are set aside for data or metadata; 0: unknown."""
    counters = _find_counters(directory)
    with contextlib.suppress(OSError):  # 0 means unknown
        kinds = ("data", "metadata", "system")
        return sum(int((counters / kind / "disk_total").read_text()) for kind in kinds)
    return 0


def _find_counters(directory: Path) -> Path:
    fsid = uuid.UUID(bytes=_ioctl(directory, _FS_INFO, bytes(1024))[16:32])
    return Path(f"/sys/fs/btrfs/{fsid}/allocation")


def sync(directory: Path) -> None:
    """Write everything in a directory's file system to the disk."""
    with _open_directory(directory) as descriptor:
        sync_file_system(descriptor)


def free_deleted(directory: Path) -> None:
    """Like `sync`, and have the kernel start on deleted subvolumes now instead of within 30 s."""
    _ioctl(directory, _SYNC, b"\0")


def sync_directory(directory: Path) -> None:
    """Write a directory's entries to the disk."""
    with _open_directory(directory) as descriptor:
        os.fsync(descriptor)


def _ioctl(directory: Path, request: int, arguments: bytes) -> bytes:
    buffer = bytearray(arguments)
    with _open_directory(directory) as descriptor:
        try:
            fcntl.ioctl(descriptor, request, buffer)
        except OSError as error:
            raise OSError(error.errno, error.strerror, str(directory)) from error
    return bytes(buffer)


@contextlib.contextmanager
def _open_directory(path: Path) -> Iterator[int]:
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)
