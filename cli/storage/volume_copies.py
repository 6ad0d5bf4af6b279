"""Backs up a volume to a local file, restores it from one, and copies it between nodes.

A copy is verified against manifests, which nodes read from their file systems and not from the
archive that carries the files.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import secrets
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import IO, TYPE_CHECKING, Final

from dray.cli.exit_status import UsageError
from dray.cli.storage.backup_files import (
    BackupInfo,
    finalize_backup,
    move_to_final_path,
    read_backup_info,
    read_manifest_entries,
)
from dray.errors import DrayError, ErrorCode, FailedPrecondition, InvalidRequest
from dray.views import CopyOptions, StorageRemoval, TaskTarget, TransferProgress
from dray.volume_archive.entries import (
    MANIFEST_HEADER,
    FileEntry,
    describe_manifest_difference,
    display_path,
)

if TYPE_CHECKING:
    from dray.client import Client
    from dray.views import VolumeTarget

__all__ = [
    "back_up_volume",
    "check_node_supports_manifests",
    "copy_volume",
    "remove_volume_copy",
    "restore_volume",
    "verify_backup_file",
]

CHUNK_BYTES: Final = 1_048_576
_VOLUME_CONTENT_PATH: Final = "/."  # of the volume, without a directory around it
_UNDELETABLE_FILE_FLAGS: Final = frozenset({"schg", "sappnd"})  # immutable, append only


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


async def check_node_supports_manifests(client: Client, volume: VolumeTarget) -> None:
    """Check that a node can read and replace a volume exactly; it need not exist there.

    Raises:
        FailedPrecondition: It cannot. Earlier releases empty a volume before they restore it.
    """
    head = b""
    try:
        async with contextlib.aclosing(
            client.copy_from_task(_manifest_copy_options(volume))
        ) as pieces:
            async for piece in pieces:
                head += piece
                if len(head) > len(MANIFEST_HEADER):
                    break
    except DrayError as error:
        if error.code is not ErrorCode.NOT_FOUND:
            raise
    _check_manifest_header(head, volume)


async def back_up_volume(
    client: Client, volume: VolumeTarget, path: Path, *, is_in_use: bool = False
) -> tuple[int, str]:
    """Write a volume into a new file, which appears once it is complete and verified.

    Args:
        client: The cluster.
        volume: What to save.
        path: The file.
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
    """Replace an unused volume's content from a file; needs `check_node_supports_manifests`.

    Raises:
        DrayError: The volume has its old content, or all of the new if the response was lost.
    """

    async def pieces() -> AsyncIterator[bytes]:
        with await asyncio.to_thread(path.open, "rb") as file:
            while piece := await asyncio.to_thread(file.read, CHUNK_BYTES):
                yield piece

    await client.copy_to_task(_replace_copy_options(volume), pieces())


async def copy_volume(
    client: Client,
    source: VolumeTarget,
    target: VolumeTarget,
    on_progress: Callable[[TransferProgress], None] = lambda _: None,
) -> None:
    """Copy a volume that nothing uses to a node that lacks it, and compare both.

    Raises:
        DrayError: It broke off, or the copy differs. The source is not changed.
    """
    await check_node_supports_manifests(client, source)
    await check_node_supports_manifests(client, target)
    hint = f"if a copy is left, run `dray volume rm {target.name} --node {target.node}`"
    # After a failure here the node removes what it has created. What else is there may be the copy
    # of another move, whose source is about to go.
    try:
        await _transfer_volume(client, source, target, on_progress)
    except DrayError as error:
        error.hint = f"the volume stays on {source.node}; {hint if error.retryable else error.hint}"
        error.hint = error.hint.removesuffix("; ")
        raise
    try:
        on_progress(TransferProgress("comparing both copies"))
        await _verify_copy(client, source, target)
    except BaseException as error:
        if await remove_volume_copy(client, target) and isinstance(error, DrayError):
            error.hint = f"the volume stays on {source.node}; {hint}"
        raise


async def _transfer_volume(
    client: Client,
    source: VolumeTarget,
    target: VolumeTarget,
    on_progress: Callable[[TransferProgress], None],
) -> None:
    """Copy inside the cluster; with managers of an earlier release, through this process."""
    try:
        async for reply in client.copy_volume(
            source.project, source.name, source.node, target.node
        ):
            on_progress(reply.progress)
    except DrayError as error:
        if error.code is not ErrorCode.UNIMPLEMENTED:
            raise
        reading = client.copy_from_task(_archive_copy_options(source))
        async with contextlib.aclosing(reading) as archive:
            new = dataclasses.replace(target, is_new=True)
            await client.copy_to_task(_replace_copy_options(new), archive)


async def _verify_copy(client: Client, source: VolumeTarget, target: VolumeTarget) -> None:
    with tempfile.TemporaryFile() as original, tempfile.TemporaryFile() as copied:
        # The source last: the less time passes between its manifest and its removal, the better.
        await _download_to_file(client, _manifest_copy_options(target), copied)
        await _download_to_file(client, _manifest_copy_options(source), original)
        entries = map(_check_deletable, _read_manifest(original, source))
        difference = await asyncio.to_thread(
            describe_manifest_difference, entries, _read_manifest(copied, target)
        )
    if difference:
        raise FailedPrecondition(
            f"the copy on {target.node} is not exact, so the volume stays on {source.node}: "
            f"{difference}",
            hint="stop what writes to the volume, then retry",
        )


def _check_deletable(entry: FileEntry) -> FileEntry:
    """Refuse a file at which the engine would stop, halfway through removing the original."""
    if _UNDELETABLE_FILE_FLAGS.intersection(entry.flags):
        raise FailedPrecondition(
            f"{display_path(entry.path)} is immutable or append-only, so the volume is not moved",
            hint="clear the attribute on its node with `chattr -i -a`",
        )
    return entry


async def remove_volume_copy(client: Client, volume: VolumeTarget) -> str:
    """Remove a volume of which there is another copy; return why it stays, or an empty text."""
    removal = StorageRemoval(volumes=(volume.name,))
    try:
        problems = [result.problem async for result in client.remove_storage(volume.node, removal)]
    except DrayError as error:
        return error.message
    return "; ".join(filter(None, problems))


async def _download_to_file(client: Client, options: CopyOptions, file: IO[bytes]) -> None:
    async with contextlib.aclosing(client.copy_from_task(options)) as pieces:
        async for piece in pieces:
            await asyncio.to_thread(file.write, piece)


def _read_manifest(manifest: IO[bytes], volume: VolumeTarget) -> Iterator[FileEntry]:
    manifest.seek(0)
    _check_manifest_header(manifest.read(len(MANIFEST_HEADER)), volume)
    yield from map(FileEntry.decode, manifest)


def _check_manifest_header(head: bytes, volume: VolumeTarget) -> None:
    if not head.startswith(MANIFEST_HEADER):
        raise FailedPrecondition(
            f"{volume.node} or a manager runs an earlier release of dray, which cannot verify a "
            "copy of a volume",
            hint=f"upgrade the managers and {volume.node} first",
        )


def _archive_copy_options(volume: VolumeTarget) -> CopyOptions:
    return CopyOptions(TaskTarget(), _VOLUME_CONTENT_PATH, volume=volume, is_exact=True)


def _manifest_copy_options(volume: VolumeTarget) -> CopyOptions:
    return CopyOptions(TaskTarget(), _VOLUME_CONTENT_PATH, volume=volume, is_manifest=True)


def _replace_copy_options(volume: VolumeTarget) -> CopyOptions:
    replaced = dataclasses.replace(volume, is_emptied=True)
    return CopyOptions(TaskTarget(), _VOLUME_CONTENT_PATH, keep_owner=True, volume=replaced)
