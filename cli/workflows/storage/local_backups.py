"""Backs up a volume to a local file, and restores it from one.

A copy is verified against manifests, which nodes read from their file systems and not from the
archive that carries the files.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import errno
import os
import secrets
import tempfile
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO, TYPE_CHECKING, Final

from dray.errors import FailedPrecondition, InvalidRequest, PeerMisbehaved, UsageError
from dray.views import CopyOptions, TaskTarget, VolumeTarget
from dray.volume_archive.entries import (
    MANIFEST_HEADER,
    FileEntry,
    FileKind,
    describe_manifest_difference,
    digest_content,
)
from dray.volume_archive.layout import checksum_block
from dray.volume_archive.reader import ArchiveReader

if TYPE_CHECKING:
    from dray.client import Client


CHUNK_BYTES: Final = 1_048_576
_VOLUME_CONTENT_PATH: Final = "/."  # of the volume, without a directory around it


def verify_backup_file(path: Path) -> BackupInfo:
    """Read a backup to its end.

    Raises:
        UsageError: It is damaged or truncated.
    """
    try:
        return read_backup_info(path)
    except InvalidRequest as error:
        raise UsageError(
            f"{path} is not a complete archive of a volume: {error.message}",
            hint="nothing was changed; use another backup",
        ) from error


async def back_up_volume(
    client: Client, volume: VolumeTarget, path: Path, *, is_in_use: bool = False
) -> tuple[int, str]:
    """Write a volume into a new file, which appears once it is complete and verified.

    Args:
        is_in_use: Containers may write to the volume, so a difference is only a warning.

    Returns:
        The bytes of its files, and a warning or an empty text.

    Raises:
        DrayError: The copy broke off, or differs from the volume.
        OSError: The file cannot be written.
    """
    partial = path.with_name(f".dray-backup-{secrets.token_hex(8)}.part")
    try:
        await asyncio.to_thread(partial.touch, 0o600, exist_ok=False)
        with await asyncio.to_thread(partial.open, "wb") as file:
            await _download_to_file(client, _archive_copy_options(volume), file)
            backup = await asyncio.to_thread(finalize_backup, file, partial)
        warning = await _verify_backup(client, volume, partial, backup, is_in_use=is_in_use)
        await asyncio.to_thread(move_to_final_path, partial, path)
    finally:
        await asyncio.to_thread(partial.unlink, missing_ok=True)
    return backup.content_bytes, warning


async def _verify_backup(
    client: Client, volume: VolumeTarget, path: Path, backup: BackupInfo, *, is_in_use: bool
) -> str:
    """Compare a backup with its volume; return a warning or an empty text."""
    if not backup.has_full_metadata:
        return (
            f"{volume.node} could read {volume.name} only through Docker: the backup lacks ACLs, "
            "most extended attributes, holes and fractions of seconds, and was not compared with "
            "the volume"
        )
    with tempfile.TemporaryFile() as manifest:
        await _download_to_file(client, _manifest_copy_options(volume), manifest)
        entries = _read_manifest(manifest, volume)
        difference = await asyncio.to_thread(
            describe_manifest_difference, entries, read_manifest_entries(path)
        )
    if difference and not is_in_use:
        raise FailedPrecondition(
            f"the backup differs from the volume, and was not kept: {difference}",
            hint="stop what writes to the volume, then retry",
        )
    return difference and f"the volume changed during the backup: {difference}"


async def restore_volume(client: Client, volume: VolumeTarget, path: Path) -> None:
    """Replace an unused volume's content from a file.

    Raises:
        DrayError: The volume has its old content, or all of the new if the response was lost.
    """

    async def pieces() -> AsyncIterator[bytes]:
        with await asyncio.to_thread(path.open, "rb") as file:
            while piece := await asyncio.to_thread(file.read, CHUNK_BYTES):
                yield piece

    await client.copy_to_task(_replace_copy_options(volume), pieces())


async def _download_to_file(client: Client, options: CopyOptions, file: IO[bytes]) -> None:
    async with contextlib.aclosing(client.copy_from_task(options)) as pieces:
        async for piece in pieces:
            await asyncio.to_thread(file.write, piece)


def _read_manifest(manifest: IO[bytes], volume: VolumeTarget) -> Iterator[FileEntry]:
    manifest.seek(0)
    if manifest.read(len(MANIFEST_HEADER)) != MANIFEST_HEADER:
        raise PeerMisbehaved(f"{volume.node} sent no list of the files of {volume.name}")
    yield from map(FileEntry.decode, manifest)


def _archive_copy_options(volume: VolumeTarget) -> CopyOptions:
    return CopyOptions(TaskTarget(), _VOLUME_CONTENT_PATH, volume=volume, is_exact=True)


def _manifest_copy_options(volume: VolumeTarget) -> CopyOptions:
    return CopyOptions(TaskTarget(), _VOLUME_CONTENT_PATH, volume=volume, is_manifest=True)


def _replace_copy_options(volume: VolumeTarget) -> CopyOptions:
    replaced = dataclasses.replace(volume, is_emptied=True)
    return CopyOptions(TaskTarget(), _VOLUME_CONTENT_PATH, keep_owner=True, volume=replaced)


@dataclass(frozen=True, slots=True)
class BackupInfo:
    """A backup that was read to its end.

    Attributes:
        content_bytes: The size of its files.
        has_full_metadata: It has all metadata; otherwise it has what the engine's archives hold.
        has_checksum: Its checksum matches; a backup file of an earlier release has none.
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
