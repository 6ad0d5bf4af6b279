"""Verifies volume backup files, and atomically moves a complete one to its final name."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO

from dray.errors import FailedPrecondition
from dray.volume_archive.entries import FileEntry, FileKind, digest_content
from dray.volume_archive.layout import checksum_block
from dray.volume_archive.reader import ArchiveReader

__all__ = [
    "BackupInfo",
    "finalize_backup",
    "move_to_final_path",
    "read_backup_info",
    "read_manifest_entries",
]


@dataclass(frozen=True, slots=True)
class BackupInfo:
    """A backup that was read to its end.

    Attributes:
        content_bytes: The size of its files.
        has_full_metadata: It has all metadata; otherwise it has what the engine's archives hold.
        has_checksum: Its checksum matches; earlier releases wrote none.
        sha256: The digest of its bytes, without the checksum.
    """

    content_bytes: int
    has_full_metadata: bool
    has_checksum: bool
    sha256: str


def read_backup_info(path: Path) -> BackupInfo:
    """Read a backup to its end.

    Raises:
        InvalidRequest: It is damaged or truncated.
    """
    with path.open("rb") as file:
        reader = ArchiveReader(file)
        size_bytes = sum(entry.size_bytes for entry, _ in reader.entries())
    return BackupInfo(size_bytes, reader.is_written_by_dray, reader.has_checksum, reader.sha256)


def read_manifest_entries(path: Path) -> Iterator[FileEntry]:
    """Yield the manifest of the files that a backup would restore."""
    with path.open("rb") as file:
        for entry, chunks in ArchiveReader(file).entries():
            yield (
                replace(entry, digest=digest_content(chunks))
                if entry.kind is FileKind.FILE
                else entry
            )


def finalize_backup(file: IO[bytes], path: Path) -> BackupInfo:
    """Flush a new backup and read it back; add a checksum if the node has sent none."""
    file.flush()
    backup = read_backup_info(path)
    if not backup.has_checksum:
        file.write(checksum_block(backup.sha256))
        file.flush()
    os.fsync(file.fileno())
    return backup


def move_to_final_path(partial: Path, path: Path) -> None:
    """Durably give a complete file its final name, without replacing another file.

    Raises:
        FailedPrecondition: A file of that name has appeared meanwhile.
    """
    try:
        os.link(partial, path)
    except OSError as error:
        if os.path.lexists(path):
            raise FailedPrecondition(
                f"{path} was created during the backup, and is not replaced",
                hint="choose another name",
            ) from error
        partial.rename(path)  # FAT and some network shares have no hard links
    try:
        directory = os.open(path.parent, os.O_RDONLY)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.EACCES):  # not every directory can be flushed
            raise
