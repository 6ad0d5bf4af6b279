"""Marks, seals, sets aside and returns the files at a server's path. Functions block.

Nothing here deletes a file, except for dray's own notes.
"""

from __future__ import annotations

import contextlib
import filecmp
import glob
import os
import secrets
import shutil
import stat
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from dray.cluster.directories import RETIRED_NOTE
from dray.data.catalogue import FILE_HEAD_BYTES, is_data_file
from dray.errors import ResourceExhausted
from dray.machine.disk_space import free_bytes_min
from dray.node.volumes.capture.mounts import is_within
from dray.node.volumes.pool import seals
from dray.node.volumes.pool.btrfs import sync_directory
from dray.node.volumes.pool.host_mounts import (
    is_mount_point,
    is_same_mount,
    list_disks_below,
    open_real_path,
)
from dray.node.volumes.pool.host_records import HostPathRecord
from dray.utils import strict_path

UNMOUNTED_NOTE: Final = "DRAY-NOT-MOUNTED.txt"
_OLD_INFIX: Final = ".dray-old-"
_COPY_SUFFIX: Final = ".dray-returning"
_CONFIG_FILE_BYTES_MAX: Final = 1_000_000
_UNMOUNTED_TEXT: Final = (
    b"The data of this path is in a dray volume, which the node daemon mounts here.\n"
    b'If your shell was in this directory before that, run: cd "$PWD"\n'
    b"Otherwise the volume is not mounted now: see `dray status`.\n"
)


def is_same_file(one: str, other: str) -> bool:
    """Return whether two paths exist, and lead to the same file or directory."""
    return strict_path.exists(one) and strict_path.exists(other) and os.path.samefile(one, other)


def looks_like_data_file(path: str) -> bool:
    """Return whether a file is a program's data, rather than one that editors and git replace."""
    if not strict_path.isfile(path):
        return False
    with open(path, "rb") as file:
        head = file.read(FILE_HEAD_BYTES)
    is_large = os.path.getsize(path) > _CONFIG_FILE_BYTES_MAX
    return not head or is_large or is_data_file(os.path.basename(path), head)


def locate_retired_note(record: HostPathRecord) -> str:
    """Return the path of the note that marks a retired directory or file."""
    return f"{record.real_path}{'.' if record.is_file else '/'}{RETIRED_NOTE}"


def mark_retired(record: HostPathRecord) -> None:
    """Leave a note that the data has moved, unless a user has removed the path."""
    text = (
        f"{record.path} is no longer in use.\n"
        f"The current data of volume {record.project}/{record.key} is elsewhere: "
        "see `dray volume ls`.\n"
        "Services see what you write here only after `dray up` has sent it.\n"
        "`dray status` says what to do.\n"
    )
    if strict_path.lexists(record.real_path):
        _write_note(locate_retired_note(record), os.fsencode(text))
        _remove_placeholder(record)


def locate_seal_note(record: HostPathRecord) -> str:
    """Return the path of the note beside a sealed path. Users remove it to lift the seal."""
    return f"{record.real_path}.{RETIRED_NOTE}"


def seal(record: HostPathRecord) -> None:
    """Make a retired path unreadable, unless that would hide a disk."""
    if list_disks_below(record.real_path):
        return
    text = (
        f"{record.path} cannot be read, so that no job takes it for the current data.\n"
        f"That is in volume {record.project}/{record.key} on another node: see `dray volume ls`.\n"
        f"`dray volume move {record.project} NODE` brings it back to this node.\n"
        "To use the path without that data, change its jobs first, then remove this file.\n"
    )
    _write_note(locate_seal_note(record), os.fsencode(text))
    if record.is_file:
        create_placeholder(record)
    seals.seal(record.real_path)


def unseal(record: HostPathRecord) -> None:
    """Undo `seal`. The note of `mark_retired` stays."""
    seals.unseal(record.real_path)
    if record.is_file:  # it has only one note
        _remove_placeholder(record)
    else:
        _remove_note(locate_seal_note(record))


def remove_retired_note(record: HostPathRecord) -> None:
    """Remove the note of `mark_retired`."""
    _remove_note(locate_retired_note(record))


def has_own_files(record: HostPathRecord) -> bool:
    """Return whether an unmounted path has anything but dray's notes and the host's disks."""
    if record.is_file:
        return strict_path.lexists(record.real_path) and not _is_placeholder(record.real_path)
    with contextlib.suppress(FileNotFoundError), open_real_path(record.real_path):
        return any(_list_own_entries(record.real_path))
    return False


def find_later_write(record: HostPathRecord, source: str = "") -> str:
    """Return a file at an unmounted path that was written after the data had left; empty: none.

    What the volume's directory `source` has too does not count: `dray up` has sent it.
    """
    if record.is_file:  # its ctime changes when the volume's hard link is removed
        return record.real_path if os.lstat(record.real_path).st_mtime > record.left_unix_s else ""
    pending = [f"{record.real_path}/{name}" for name in _list_own_entries(record.real_path)]
    while pending:
        with contextlib.suppress(FileNotFoundError):
            status = os.lstat(path := pending.pop())
            twin = source and source + path.removeprefix(record.real_path)
            if status.st_ctime > record.left_unix_s and not _is_equal(path, status, twin):
                return path
            if stat.S_ISDIR(status.st_mode):
                pending += (f"{path}/{name}" for name in os.listdir(path))
    return ""


def is_unsent(record: HostPathRecord, path: str, source: str) -> bool:
    """Return whether an earlier result of `find_later_write` still holds."""
    twin = source and source + path.removeprefix(record.real_path)
    return strict_path.lexists(path) and (
        record.is_file or not _is_equal(path, os.lstat(path), twin)
    )


def _is_equal(path: str, status: os.stat_result, twin: str) -> bool:
    """Return whether two paths are directories, or regular files with the same content."""
    try:
        if stat.S_IFMT(os.lstat(twin).st_mode) != stat.S_IFMT(status.st_mode):
            return False
        is_file = stat.S_ISREG(status.st_mode)
        return filecmp.cmp(path, twin, shallow=False) if is_file else stat.S_ISDIR(status.st_mode)
    except OSError:  # what cannot be compared counts as an edit, and is kept
        return False


def is_open_for_writing(record: HostPathRecord) -> bool:
    """Return whether a process would go on writing to a file of the path once it is set aside."""
    for link in glob.iglob("/proc/[0-9]*/fd/*"):
        with contextlib.suppress(OSError):  # the process has closed the file
            is_below = f"{os.readlink(link)}/".startswith(f"{record.real_path}/")
            if is_below and os.lstat(link).st_mode & stat.S_IWUSR:
                return True
    return False


def name_old_files(record: HostPathRecord) -> str:
    """Return a path for the files that are set aside, in a new directory on the same mount.

    That lies beside the checkout if possible, since its ignore rules do not know the new name.
    """
    ending = f"{_OLD_INFIX}{time.strftime('%Y%m%d', time.gmtime())}-{secrets.token_hex(3)}"
    checkout, name = _find_checkout(record), os.path.basename(record.real_path)
    holder = os.path.dirname(record.real_path) if record.is_file else record.real_path
    if is_same_mount(os.path.dirname(checkout), holder):
        return f"{checkout}{ending}/{name}"
    return f"{_locate_beside(record, ending)}/{name}"


def _find_checkout(record: HostPathRecord) -> str:
    """Return the outermost repository, build context or project around a path; else the path."""
    candidates = [
        path
        for path in Path(record.real_path).parents
        if any(strict_path.lexists(path / name) for name in (".git", ".dockerignore"))
    ]
    parts, parents = Path(record.key).parts, Path(record.path).parents
    if ".." not in parts and 0 < len(parts) <= len(parents):
        candidates.append(parents[len(parts) - 1].resolve())
    around = (path for path in candidates if path.name and is_within(record.real_path, str(path)))
    return min(map(str, around), key=len, default=record.real_path)


def set_aside(record: HostPathRecord, old_path: str) -> None:
    """Move the files of an unmounted path to `old_path`.

    A directory itself stays, so that no shell that is in it goes on working with the old files.
    """
    _create_old_directory(record, os.path.dirname(old_path))
    with _open_entry(old_path) as old_entry:
        if record.is_file:
            with _open_entry(record.real_path) as entry:
                os.rename(entry, old_entry)
            return
        os.mkdir(old_entry, 0o700)
    with open_real_path(record.real_path) as directory, open_real_path(old_path) as old:
        for name in list(_list_own_entries(record.real_path)):
            os.makedirs(os.path.dirname(f"{old}/{name}"), exist_ok=True)
            with (
                _open_entry(f"{record.real_path}/{name}") as source,
                _open_entry(f"{old_path}/{name}") as target,
            ):
                os.rename(source, target)
        _copy_metadata(directory, old)


def _create_old_directory(record: HostPathRecord, path: str) -> None:
    """Create a directory that git ignores, for the owner of the files' parent alone."""
    with _open_entry(path) as entry:
        os.mkdir(entry, 0o700)
    _write_note(f"{path}/.gitignore", b"*\n")
    with open_real_path(os.path.dirname(record.real_path)) as parent, open_real_path(path) as new:
        owner = os.stat(parent)
        os.chown(new, owner.st_uid, owner.st_gid)


def create_placeholder(record: HostPathRecord) -> None:
    """Create the mount point, with a note that is visible whenever nothing is mounted on it."""
    if record.is_file:
        _write_note(record.real_path, _UNMOUNTED_TEXT)
        return
    with _open_entry(record.real_path) as entry, contextlib.suppress(FileExistsError):
        os.mkdir(entry, 0o755)
    _write_note(f"{record.real_path}/{UNMOUNTED_NOTE}", _UNMOUNTED_TEXT)


def locate_copy(record: HostPathRecord) -> str:
    """Return where the volume is copied to before its files return to the unmounted path."""
    return _locate_beside(record, _COPY_SUFFIX)


def check_space(record: HostPathRecord, size_bytes: int) -> None:
    """Raise `ResourceExhausted` unless the disk of an unmounted path can take that much."""
    with open_real_path(os.path.dirname(locate_copy(record))) as parent:
        disk = shutil.disk_usage(parent)
    if disk.free - size_bytes < free_bytes_min(disk.total):
        raise ResourceExhausted(
            f"{record.path} has no space for a copy of volume {record.project}/{record.key}",
            hint="free disk space on the node, or delete files at that path",
        )


def install_copy(record: HostPathRecord) -> None:
    """Move the files of a complete copy to the path, which has none of its own."""
    with open_real_path(locate_copy(record)) as copy:
        if record.is_file:
            with _open_entry(record.real_path) as entry:
                os.rename(f"{copy}/{os.path.basename(record.key)}", entry)
        else:
            with open_real_path(record.real_path) as directory:
                for name in os.listdir(copy):
                    os.rename(f"{copy}/{name}", f"{directory}/{name}")
                _copy_metadata(copy, directory)
                _remove_placeholder(record)
                sync_directory(Path(directory))
    sync_directory(Path(record.real_path).parent)


def _locate_beside(record: HostPathRecord, suffix: str) -> str:
    is_own_disk = not record.is_file and is_mount_point(record.real_path)
    return f"{record.real_path}{'/' if is_own_disk else ''}{suffix}"


def _list_own_entries(directory: str) -> Iterator[str]:
    """Yield the relative paths that can be renamed without taking a mounted disk along."""
    disks, pending = list_disks_below(directory), os.listdir(directory)
    while pending:
        name = pending.pop()
        path = f"{directory}/{name}"
        is_drays = name.startswith((RETIRED_NOTE, UNMOUNTED_NOTE, _OLD_INFIX, _COPY_SUFFIX))
        if any(disk.startswith(f"{path}/") for disk in disks):
            pending += (f"{name}/{inner}" for inner in os.listdir(path))
        elif not is_drays and path not in disks:
            yield name


@contextlib.contextmanager
def _open_entry(path: str) -> Iterator[str]:
    with open_real_path(os.path.dirname(path)) as parent:
        yield f"{parent}/{os.path.basename(path)}"


def _is_placeholder(path: str) -> bool:
    has_its_size = strict_path.isfile(path) and os.path.getsize(path) == len(_UNMOUNTED_TEXT)
    return has_its_size and Path(path).read_bytes() == _UNMOUNTED_TEXT


def _remove_placeholder(record: HostPathRecord) -> None:
    path = record.real_path if record.is_file else f"{record.real_path}/{UNMOUNTED_NOTE}"
    if _is_placeholder(path):
        _remove_note(path)


def _write_note(path: str, text: bytes) -> None:
    with _open_entry(path) as entry, contextlib.suppress(FileExistsError):
        with open(entry, "xb") as file:
            os.fchmod(file.fileno(), 0o644)
            file.write(text)
            file.flush()
            os.fsync(file.fileno())
        sync_directory(Path(entry).parent)


def _remove_note(path: str) -> None:
    with contextlib.suppress(FileNotFoundError), _open_entry(path) as entry:
        os.unlink(entry)


def _copy_metadata(source: str, target: str) -> None:
    status = os.stat(source)
    os.chown(target, status.st_uid, status.st_gid)
    shutil.copystat(source, target)
