"""Copies files between the local file system and containers or volumes, as tar archives."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import dataclasses
import io
import os
import posixpath
import secrets
import tarfile
import tempfile
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from queue import Queue
from typing import IO, TYPE_CHECKING, Final, TypeAlias

from dray.errors import DrayError, ErrorCode, FailedPrecondition, UsageError

if TYPE_CHECKING:
    from dray.client import Client
    from dray.views import CopyOptions


CHUNK_BYTES: Final = 65_536
QUEUED_CHUNKS_MAX: Final = 16  # packed ahead of the network
TAR_HEADER_BYTES_MAX: Final = 1_048_576  # of one entry's headers, with long names and attributes
SYMLINK_DEPTH_MAX: Final = 40  # symbolic links in a row, as Linux limits them
_PERMISSION_BITS_MASK: Final = 0o777  # drops the setuid, setgid and sticky bits

_ChunkQueue: TypeAlias = "Queue[bytes | BaseException | None]"


async def copy_from_container(
    client: Client, options: CopyOptions, place: Path
) -> tuple[int, Path]:
    """Copy from a container or volume to a local path, by the rules of `docker cp`.

    Returns:
        The bytes of its files, and where they are.
    """
    with tempfile.TemporaryFile() as spool:
        async for chunk in client.copy_from_task(options):
            await asyncio.to_thread(spool.write, chunk)
        spool.seek(0)
        name = ""
        if options.follow_links and await asyncio.to_thread(place.is_dir):
            # The link's name, not that of its target.
            name = posixpath.basename(options.path.rstrip("/"))
        copied = await asyncio.to_thread(
            unpack_archive, spool, place, keep_owner=options.keep_owner, name=name
        )
    return copied, place / name


async def copy_to_container(client: Client, source: str, options: CopyOptions) -> int:
    """Copy a local path into a container or volume, by the rules of `docker cp`.

    Args:
        source: A path here; of a directory that ends in `/.`, what is in it.
        options: Where to; `follow_links` is about the source.

    Returns:
        The bytes of its files.
    """
    local_path, is_directory = await asyncio.to_thread(
        _resolve_source, source, options.follow_links
    )
    name = "." if _means_directory_contents(source) else local_path.name
    directory, entry = await _resolve_destination(client, options, name, is_directory=is_directory)
    archive = TarStream(local_path, entry, follow_links=options.follow_links)
    destination = dataclasses.replace(options, path=directory, follow_links=False)
    await client.copy_to_task(destination, archive.iter_chunks())
    return archive.content_bytes


def _means_directory_contents(source: str) -> bool:
    return source.rstrip("/").rpartition("/")[2] in (".", "..")


def _resolve_source(source: str, follow_links: bool) -> tuple[Path, bool]:
    """Return the path to pack, and whether it is packed as a directory."""
    path = Path(source).absolute()
    if not path.exists():
        raise UsageError(f"{path} does not exist")
    if _means_directory_contents(source):
        path = path.resolve()  # `LINK/.` is the directory that the link points to
    return path, path.is_dir() and (follow_links or not path.is_symlink())


async def _resolve_destination(
    client: Client, options: CopyOptions, name: str, *, is_directory: bool
) -> tuple[str, str]:
    """Return the directory to unpack into and the name of the entry.

    In an existing directory the entry keeps its own name; otherwise it gets the path's name.

    Raises:
        FailedPrecondition: A directory would replace a file, or the path is a dangling link.
    """
    path = options.path
    if path.endswith("/"):
        return path, name
    existing = await _stat_remote_path(client, options, path, follow_links=True)
    if existing is not None and existing.isdir():
        return path, name
    if existing is not None and is_directory:
        raise FailedPrecondition(
            f"cannot replace the file {path} with a directory", hint="choose another name"
        )
    path = await _resolve_remote_symlink(client, options, existing)
    return posixpath.dirname(path) or "/", posixpath.basename(path)


async def _resolve_remote_symlink(
    client: Client, options: CopyOptions, target: tarfile.TarInfo | None
) -> str:
    """Return the path that a copy writes: a symbolic link stays, and its target is replaced.

    Args:
        options: The destination.
        target: What the engine finds at the end of all links; None: nothing.
    """
    path = options.path
    for _ in range(SYMLINK_DEPTH_MAX):
        entry = await _stat_remote_path(client, options, path, follow_links=False)
        if entry is not None and entry.issym():
            path = posixpath.normpath(posixpath.join(posixpath.dirname(path), entry.linkname))
        elif path == options.path or (entry and target and entry.get_info() == target.get_info()):
            return path
        else:
            break
    raise FailedPrecondition(
        f"{options.path} is a symbolic link whose target cannot be found",
        hint="name the target itself",
    )


async def _stat_remote_path(
    client: Client, options: CopyOptions, path: str, *, follow_links: bool
) -> tarfile.TarInfo | None:
    """Return the first entry of a path's archive; None: the path does not exist.

    A long or non-ASCII name puts extension headers before the entry's own.
    """
    head = b""
    wanted = dataclasses.replace(options, path=path, follow_links=follow_links)
    try:
        async with contextlib.aclosing(client.copy_from_task(wanted)) as chunks:
            async for chunk in chunks:
                head += chunk
                with (
                    contextlib.suppress(tarfile.TarError),  # the headers are not complete yet
                    tarfile.open(fileobj=io.BytesIO(head), mode="r:") as archive,
                ):
                    if (entry := archive.next()) is not None:
                        return entry
                if len(head) > TAR_HEADER_BYTES_MAX:
                    break
    except DrayError as error:
        if error.code is not ErrorCode.NOT_FOUND:
            raise
        return None
    raise FailedPrecondition(f"cannot tell whether {path} is a directory; nothing was copied")


class _QueueWriter(io.RawIOBase):
    """A writable file that passes its content to a reader through a bounded queue."""

    def __init__(
        self, queue: Queue[bytes | BaseException | None], is_over: threading.Event
    ) -> None:
        super().__init__()
        self._queue = queue
        self._is_cancelled = is_over

    def writable(self) -> bool:
        return True

    def write(self, data: object) -> int:
        chunk = bytes(data)  # type: ignore[call-overload]
        if self._is_cancelled.is_set():
            raise BrokenPipeError
        self._queue.put(chunk)
        return len(chunk)


class TarStream:
    """A tar archive of a file or directory, created as it is read.

    Attributes:
        content_bytes: The size of the files packed so far, without tar's overhead.
    """

    def __init__(self, source: Path, entry: str, *, follow_links: bool) -> None:
        """Prepare the archive; packing starts when it is read.

        Args:
            entry: Its name in the archive.
        """
        self.content_bytes = 0
        self._source_path = source
        self._entry_name = entry
        self._follow_links = follow_links

    async def iter_chunks(self) -> AsyncIterator[bytes]:
        """Yield the archive.

        Raises:
            OSError: It cannot be read.
        """
        queue: _ChunkQueue = Queue(maxsize=QUEUED_CHUNKS_MAX)
        is_cancelled = threading.Event()
        packing = asyncio.create_task(
            asyncio.to_thread(self._pack, queue, is_cancelled), name="packing"
        )
        try:
            while (chunk := await asyncio.to_thread(queue.get)) is not None:
                if isinstance(chunk, BaseException):
                    raise chunk
                yield chunk
        finally:
            is_cancelled.set()
            while not packing.done():
                while not queue.empty():
                    queue.get_nowait()
                await asyncio.wait({packing}, timeout=0.05)

    def _pack(self, queue: _ChunkQueue, is_cancelled: threading.Event) -> None:
        try:
            with (
                io.BufferedWriter(_QueueWriter(queue, is_cancelled), CHUNK_BYTES) as file,
                tarfile.open(fileobj=file, mode="w|") as archive,
            ):
                # Links inside a directory stay links, as with `docker cp -L`.
                path = self._source_path.resolve() if self._follow_links else self._source_path
                archive.add(path, self._entry_name, filter=self._count_content_bytes)
            queue.put(None)
        except (OSError, tarfile.TarError) as error:
            queue.put(error)

    def _count_content_bytes(self, member: tarfile.TarInfo) -> tarfile.TarInfo:
        self.content_bytes += member.size if member.isfile() else 0
        return member


def unpack_archive(file: IO[bytes], place: Path, *, keep_owner: bool, name: str = "") -> int:
    """Unpack the archive of one path by the rules of `docker cp`; return the bytes written.

    Nothing outside of `place` is written: an archive from a container is not trusted.

    Args:
        place: An existing directory to put it into, or the new name of what is unpacked.
        keep_owner: Keep owner and group, as root.
        name: Its name in an existing directory; empty: the one in the archive.

    Raises:
        FailedPrecondition: A directory would replace a file or the reverse; nothing is written.
    """
    place = place.resolve()
    with tarfile.open(fileobj=file, mode="r") as archive:
        members = archive.getmembers()
        if not members:
            raise UsageError("nothing was copied: the archive is empty")
        top = members[0].name.split("/")[0]
        directory, name = (place, name or top) if place.is_dir() else (place.parent, place.name)
        if not directory.is_dir():
            raise UsageError(f"the directory {directory} does not exist")
        for member in members:
            member.name = _rename_top_directory(member.name, top, name)
            if member.islnk():
                member.linkname = _rename_top_directory(member.linkname, top, name)
            if not keep_owner:
                member.uid, member.gid = os.getuid(), os.getgid()
                member.uname = member.gname = ""
                member.mode &= _PERMISSION_BITS_MASK
            _check_same_file_type(member, directory / member.name)
        for member in members:
            _extract_member(archive, member, directory)
    return sum(member.size for member in members if member.isfile())


def _check_same_file_type(member: tarfile.TarInfo, path: Path) -> None:
    """Refuse an entry that would replace a directory with a file, or the reverse."""
    if not os.path.lexists(path):
        return
    is_directory = path.is_dir() and not path.is_symlink()
    if is_directory != member.isdir():
        old, new = ("directory", "file") if is_directory else ("file", "directory")
        old = "symbolic link" if path.is_symlink() else old
        raise FailedPrecondition(
            f"cannot replace the {old} {path} with a {new}; nothing was copied",
            hint="choose another destination",
        )


def _extract_member(archive: tarfile.TarFile, member: tarfile.TarInfo, directory: Path) -> None:
    """Extract one entry below a directory, skipping devices and other special files.

    tarfile's extraction filters are not used, because they change modes and refuse some links.

    Raises:
        FailedPrecondition: The entry would be written outside the directory, directly or through a
            link.
    """
    if not (member.isfile() or member.isdir() or member.issym() or member.islnk()):
        return
    path = directory / member.name
    if path == directory:  # the root of `DIRECTORY/.` already exists
        return
    for place in (path, directory / member.linkname) if member.islnk() else (path,):
        if ".." in place.parts or not place.parent.resolve().is_relative_to(directory):
            raise FailedPrecondition(
                f"the archive from the container contains {member.name}, which is outside of "
                f"{directory}",
                hint="copy the files that you need one by one",
            )
    set_attrs = not member.islnk()  # a hard link shares them
    if member.isdir():
        _check_same_file_type(member, path)  # an earlier entry may have put a link there
    if member.isdir() or not os.path.lexists(path):
        archive.extract(member, directory, set_attrs=set_attrs, filter="fully_trusted")
        return
    # The old file stays until the new one is complete, and a link is not written through.
    partial = path.with_name(f".dray-{secrets.token_hex(8)}.part")
    renamed = copy.copy(member)
    renamed.name = str(partial.relative_to(directory))
    try:
        archive.extract(renamed, directory, set_attrs=set_attrs, filter="fully_trusted")
        partial.replace(path)
    finally:
        partial.unlink(missing_ok=True)


def _rename_top_directory(path: str, top: str, name: str) -> str:
    return name + path.removeprefix(top) if path.split("/")[0] == top else path
