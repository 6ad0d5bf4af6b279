"""Backs up to a restic repository, and lists, restores and removes its snapshots.

restic saves a snapshot even if it could not read some files, and removing one needs an exclusive
lock, which any running backup prevents. So each snapshot has a unique run tag. If an incomplete one
cannot be removed, a marker snapshot with the same run tag hides it until the next prune.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import datetime
import os
import re
import secrets
import tempfile
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from pathlib import Path
from typing import IO, Any, Final

from dray.errors import DrayError, FailedPrecondition, InvalidRequest, NotFound
from dray.restic.access import RepositoryAccess
from dray.restic.failures import Failure, find_failure, has_failure
from dray.restic.location import LocationKind
from dray.restic.output import Output, Progress
from dray.restic.repair import REPAIR_VERSION, list_damaged_snapshots, repair_repository
from dray.restic.runner import Call, Runner
from dray.restic.snapshots import SNAPSHOT_ID_PATTERN, BackupSummary, Snapshot
from dray.restic.streams import read_output, run_with_input
from dray.restic.tree_check import refuse_duplicate_names
from dray.utils import strict_path
from dray.utils.chunks import prepend_chunk

# Both are stored in repositories.
_RUN_TAG_PREFIX: Final = "dray-run="
_MARKER_TAG: Final = "dray-incomplete"

_DISCARD_TIMEOUT_S: Final = 60.0
_FORGET_BATCH_MAX: Final = 1_000
_FULL_ID_DIGITS: Final = 64
_SPARSE_VERSION: Final = (0, 15)
_RESTORE_PROGRESS_VERSION: Final = (0, 16)
_CONFINED_RESTORE_VERSION: Final = (0, 20)
_REPOSITORY_DIRECTORIES: Final = frozenset({"data", "index", "keys", "locks", "snapshots"})


class Repository:
    """A restic repository. Methods may run concurrently, and cancelling one stops its restic.

    They raise `DrayError`, with the value of a `Failure` in `context["reason"]` if restic failed.
    """

    def __init__(self, access: RepositoryAccess, work_directory: Path) -> None:
        """Check the URL. `work_directory` is private, for restic's cache and temporary files."""
        self._runner = Runner(access, work_directory)

    async def initialize(self, extra_password: str) -> bool:
        """Create the repository unless it exists, and make sure that both passwords open it.

        Returns:
            Whether the repository was created.
        """
        runner, is_new = self._runner, False
        try:
            await runner.run(Call(("cat", "config")))  # its lock proves that we can write
        except DrayError as error:
            if not has_failure(error, Failure.NO_REPOSITORY):
                raise
            await self._check_directory_empty()
            await runner.run(Call(("init",)))
            is_new = True
        try:
            await runner.run(Call(("--no-lock", "cat", "config"), password=extra_password))
        except DrayError as error:
            if not has_failure(error, Failure.WRONG_PASSPHRASE):
                raise
            await runner.run(Call(("key", "add"), new_password=extra_password))
        return is_new

    async def back_up(
        self,
        directory: str,
        *,
        tags: Sequence[str],
        host: str,
        unix_s: float,
        on_progress: Progress,
        may_change: bool = False,
    ) -> BackupSummary:
        """Back up a directory as a snapshot's only top-level entry, reading every file.

        Args:
            directory: If it is a symbolic link, its target is backed up, under the target's name.
            tags: The snapshot's tags, without commas.
            on_progress: Called about once a second.
            may_change: Files that vanish meanwhile are not an error.
        """
        path = await self._runner.call_file_system(_resolve_directory, directory)
        call = Call(
            ("--force", "--", path.name),  # an absolute path would add its parents
            directory=str(path.parent),
            on_progress=on_progress,
            may_change=may_change,
        )
        summary = await self._save_snapshot(call, tags, host, unix_s)
        on_progress(summary.size_bytes, summary.size_bytes)
        return summary

    async def back_up_stream(
        self,
        chunks: AsyncIterator[bytes],
        name: str,
        *,
        tags: Sequence[str],
        host: str,
        unix_s: float,
    ) -> BackupSummary:
        """Back up a stream as a snapshot with one file; there is none if the stream fails."""
        # Before restic starts: the source may need minutes, and restic would seem stalled.
        while (first := await anext(chunks, None)) == b"":
            continue
        if first is None:
            raise InvalidRequest(f"{name} is empty, so there is nothing to back up")
        return await run_with_input(
            lambda call: self._save_snapshot(call, tags, host, unix_s),
            Call(("--stdin", f"--stdin-filename={name}")),
            prepend_chunk(first, chunks),
        )

    def read_stream(self, snapshot_id: str, name: str) -> AsyncGenerator[bytes]:
        """Yield the file of a snapshot that `back_up_stream` has made. Takes no lock."""
        _check_snapshot_ids([snapshot_id])
        call = Call(("--no-lock", "--quiet", "dump", snapshot_id, f"/{name}"))
        return read_output(self._runner.run_once, call)

    async def list_snapshots(self, tags: Sequence[str]) -> list[Snapshot]:
        """Return the complete snapshots that have all the tags, oldest first. Takes no lock."""
        filters = (",".join(tags), _MARKER_TAG) if tags else ()
        complete, _ = _split_incomplete(await self._read_snapshots(*filters))
        return [_drop_run_tag(snapshot) for snapshot in complete]

    async def measure(self, snapshot_id: str, cache_directory: str = "") -> int:
        """Return the size of a snapshot's files in bytes. Takes no lock."""
        _check_snapshot_ids([snapshot_id])
        statistics, _ = await self._runner.read_json(
            "stats", snapshot_id, cache_directory=cache_directory
        )
        return int(statistics["total_size"])

    async def read_through(
        self, snapshot_id: str, cache_directory: str, *, on_progress: Progress
    ) -> None:
        """Download a snapshot and check its checksums, without storing it. Takes no lock.

        Args:
            cache_directory: An empty one: the usual cache would hide damaged metadata.
        """
        # This also reads every directory; an older `dump` silently ends at one that is damaged.
        total_bytes = await self.measure(snapshot_id, cache_directory)
        with await asyncio.to_thread(open, os.devnull, "wb") as nowhere:
            call = Call(
                ("--no-lock", "dump", snapshot_id, "/"),
                stdout=nowhere,
                on_written=lambda done: on_progress(min(done, total_bytes), total_bytes),
                cache_directory=cache_directory,
            )
            try:
                await self._runner.run_once(call)
            except DrayError as error:
                if "archive/tar" not in error.message:
                    raise
                # tar cannot hold every extended attribute. zip has none, but takes more CPU time.
                arguments = (*call.arguments, "--archive=zip")
                await self._runner.run_once(dataclasses.replace(call, arguments=arguments))

    async def repair(self, cache_directory: str) -> None:
        """Make sure that no new backup can reuse damaged data; see `repair_repository`."""
        await repair_repository(self._runner, cache_directory)

    async def list_damaged(self) -> list[str] | None:
        """Return the snapshots that lack data after a repair; None: restic is too old to tell."""
        if await self._runner.read_version() < REPAIR_VERSION:
            return None
        snapshot_ids = [snapshot.snapshot_id for snapshot in await self._read_snapshots()]
        damaged = await list_damaged_snapshots(self._runner, snapshot_ids)
        return [snapshot_id for snapshot_id in snapshot_ids if snapshot_id in damaged]

    async def restore(self, snapshot_id: str, parent: str, *, on_progress: Progress) -> str:
        """Restore and verify a snapshot in an empty directory. Takes no lock.

        After a failure, the caller removes what has been restored.

        Returns:
            The path of the snapshot's top-level entry.
        """
        runner = self._runner
        _check_snapshot_ids([snapshot_id])
        if await runner.call_file_system(os.listdir, parent):
            raise FailedPrecondition(f"cannot restore into {parent}: it is not empty")
        version = await runner.read_version()
        if version < _CONFINED_RESTORE_VERSION:
            await refuse_duplicate_names(runner, snapshot_id)
        target = await runner.call_file_system(os.path.abspath, parent)
        arguments = ["--no-lock", "restore", snapshot_id, "--verify", f"--target={target}"]
        if version >= _SPARSE_VERSION:
            arguments.append("--sparse")
        if version >= _RESTORE_PROGRESS_VERSION:
            call = Call((*arguments, "--json"), on_progress=on_progress)
        else:
            call = Call(arguments, on_written=lambda done_bytes: on_progress(done_bytes, 0))
        output = await runner.run_once(call)
        if total_bytes := output.summary.get("total_bytes"):
            on_progress(total_bytes, total_bytes)
        names: list[str] = await runner.call_file_system(os.listdir, parent)
        if len(names) != 1:
            raise FailedPrecondition(
                f"snapshot {snapshot_id[:8]} has {len(names)} top-level entries instead of one",
                hint="dray did not make it; restore it with `restic restore`",
            )
        return os.path.join(parent, names[0])

    async def forget(self, snapshot_ids: Sequence[str]) -> None:
        """Remove snapshots, ignoring unknown ids. Their data stays until `prune`."""
        _check_snapshot_ids(snapshot_ids)
        # Since 0.20, an unknown id fails the command.
        listing = await self._runner.run_once(
            Call(("--no-lock", "list", "snapshots"), collects_output=True)
        )
        stored = listing.data.decode(errors="replace").split()
        prefixes = tuple(snapshot_ids)
        present = [snapshot_id for snapshot_id in stored if snapshot_id.startswith(prefixes)]
        for start in range(0, len(present), _FORGET_BATCH_MAX):
            batch = present[start : start + _FORGET_BATCH_MAX]
            await self._runner.run(Call(("forget", *batch)))

    async def prune(self) -> None:
        """Delete the data that no complete snapshot needs. Backups cannot run meanwhile."""
        if await self._read_snapshots(_MARKER_TAG):
            _, incomplete = _split_incomplete(await self._read_snapshots())
            for is_marker in (False, True):  # a marker must outlast the snapshot that it hides
                group = [item for item in incomplete if (_MARKER_TAG in item.tags) == is_marker]
                await self.forget([snapshot.snapshot_id for snapshot in group])
        try:
            await self._runner.run(Call(("prune", "--cleanup-cache")))
        except DrayError as error:
            if not has_failure(error, Failure.TARGET_FULL):
                raise
            await self._runner.run(Call(("prune", "--max-repack-size=0")))  # repacking needs space

    async def _check_directory_empty(self) -> None:
        runner, location = self._runner, self._runner.location
        names: list[str] = []
        if location.kind is LocationKind.SFTP:
            names = await runner.list_sftp_directory()
        elif location.path and not (location.node and runner.access.tunnel_command):
            names = await runner.call_file_system(_list_foreign_entries, Path(location.path))
        if set(names) - {"lost+found"}:
            raise FailedPrecondition(
                f"{runner.access.url} is not empty, and is not a backup repository",
                hint="name a new or empty directory",
            )

    async def _save_snapshot(
        self, call: Call, tags: Sequence[str], host: str, unix_s: float
    ) -> BackupSummary:
        run_tag = f"{_RUN_TAG_PREFIX}{secrets.token_hex(6)}"
        moment = datetime.datetime.fromtimestamp(unix_s, datetime.UTC)
        arguments = (
            *("backup", "--json", f"--host={host}", f"--time={moment:%Y-%m-%d %H:%M:%S.%f}"),
            *(f"--tag={tag}" for tag in (*tags, run_tag)),
            *call.arguments,
        )
        outputs: list[Output] = []
        try:
            call = dataclasses.replace(call, arguments=arguments, on_output=outputs.append)
            summary = (await self._runner.run(call)).summary
        finally:
            if any(output.file_error for output in outputs):
                await self._discard_snapshot(run_tag)
        snapshot_id = str(summary.get("snapshot_id", ""))
        if len(snapshot_id) != _FULL_ID_DIGITS:  # 0.14 abbreviates it
            if not (snapshots := await self._read_snapshots(run_tag)):
                raise self._runner.build_error(Failure.OTHER, "it saved no snapshot")
            snapshot_id = snapshots[0].snapshot_id
        return BackupSummary(
            snapshot_id, summary.get("total_bytes_processed", 0), summary.get("data_added", 0)
        )

    async def _discard_snapshot(self, run_tag: str) -> None:
        """Remove or hide an incomplete snapshot, if restic saved it before it was stopped."""
        try:
            async with asyncio.timeout(_DISCARD_TIMEOUT_S):
                with contextlib.suppress(DrayError):  # it is hidden below instead
                    if snapshots := await self._read_snapshots(run_tag):
                        await self._runner.run_once(Call(("forget", snapshots[0].snapshot_id)))
                    return
                async with self._open_spool() as spool:
                    await self._runner.call_file_system(_write_fully, spool, run_tag.encode())
                    arguments = ("backup", "--stdin", f"--tag={_MARKER_TAG},{run_tag}")
                    await self._runner.run(Call(arguments, stdin=spool))
        except (DrayError, TimeoutError) as error:
            raise FailedPrecondition(
                "a file cannot be read, and the incomplete backup could not be removed",
                hint=f"find it with `restic snapshots --tag {run_tag}`, and run `restic forget ID`",
                context={"reason": Failure.UNREADABLE.value},
            ) from error

    async def _read_snapshots(self, *tag_lists: str) -> list[Snapshot]:
        """Return the snapshots that have all tags of any of the comma-separated lists."""
        options = (f"--tag={tags}" for tags in tag_lists)
        records, output = await self._runner.read_json("snapshots", *options)
        # restic exits with 0 after these. A snapshot that is damaged or was just removed is left
        # out, so that the others can be restored.
        for line in output.errors:
            if re.match("could not load snapshot|Ignoring", line):
                failure, _ = find_failure([line], ())
                is_unavailable = failure in {Failure.UNREACHABLE, Failure.ACCESS_DENIED}
                if is_unavailable or line.startswith("could not load snapshots"):
                    raise self._runner.build_error(failure, line)
        return await asyncio.to_thread(_parse_snapshots, records or ())

    @contextlib.asynccontextmanager
    async def _open_spool(self) -> AsyncIterator[IO[bytes]]:
        spool = await self._runner.call_file_system(_create_spool, self._runner.work_directory)
        with spool:
            yield spool


def _parse_snapshots(records: Sequence[dict[str, Any]]) -> list[Snapshot]:
    snapshots = (
        Snapshot(
            record["id"],
            datetime.datetime.fromisoformat(record["time"]).timestamp(),
            record.get("hostname", ""),
            tuple(record.get("tags") or ()),
        )
        for record in records
    )
    return sorted(snapshots, key=lambda snapshot: (snapshot.unix_s, snapshot.snapshot_id))


def _split_incomplete(snapshots: Sequence[Snapshot]) -> tuple[list[Snapshot], list[Snapshot]]:
    """Return the complete snapshots, and the incomplete ones together with their markers."""
    marked_tags = {
        tag
        for snapshot in snapshots
        if _MARKER_TAG in snapshot.tags
        for tag in snapshot.tags
        if tag.startswith(_RUN_TAG_PREFIX)
    }
    return (
        [snapshot for snapshot in snapshots if marked_tags.isdisjoint(snapshot.tags)],
        [snapshot for snapshot in snapshots if not marked_tags.isdisjoint(snapshot.tags)],
    )


def _drop_run_tag(snapshot: Snapshot) -> Snapshot:
    tags = tuple(tag for tag in snapshot.tags if not tag.startswith(_RUN_TAG_PREFIX))
    return dataclasses.replace(snapshot, tags=tags)


def _check_snapshot_ids(snapshot_ids: Sequence[str]) -> None:
    for snapshot_id in snapshot_ids:
        if not re.fullmatch(SNAPSHOT_ID_PATTERN, snapshot_id):
            raise InvalidRequest(f"{snapshot_id[:70]!r} is not the id of a backup")


def _resolve_directory(directory: str) -> Path:
    path = Path(directory).resolve()
    if not path.name or not strict_path.isdir(path):
        raise NotFound(f"cannot back up {directory}: there is no such directory")
    return path


def _list_foreign_entries(directory: Path) -> list[str]:
    """List a directory, except for the empty directories that an interrupted `init` leaves."""
    if not strict_path.exists(directory):
        return []
    return [
        path.name
        for path in directory.iterdir()
        if path.name not in _REPOSITORY_DIRECTORIES
        or not strict_path.isdir(path)
        or _has_files(path)
    ]


def _create_spool(directory: Path) -> IO[bytes]:
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    return tempfile.TemporaryFile(dir=directory, buffering=0)


def _write_fully(file: IO[bytes], data: bytes) -> None:
    rest = memoryview(data)
    while rest:
        rest = rest[file.write(rest) :]


def _has_files(directory: Path) -> bool:
    return any(not strict_path.isdir(path) or _has_files(path) for path in directory.iterdir())
