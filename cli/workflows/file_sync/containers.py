"""Syncs local files into running containers, including containers that start later."""

from __future__ import annotations

import asyncio
import os
import tarfile
import tempfile
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from pathlib import PurePosixPath
from typing import IO, TYPE_CHECKING, Final

from dray.cli.workflows.file_sync.core import WatchActions
from dray.errors import DrayError, FailedPrecondition
from dray.names import TaskId
from dray.views import CopyOptions, ExecStart, SlotState, TaskTarget

if TYPE_CHECKING:
    from dray.client import Client
    from dray.views import Task


CHUNK_BYTES: Final = 65_536
OUTPUT_TAIL_BYTES: Final = 300  # of a failed command's output
_RUNNING_STATES: Final = (SlotState.RUNNING, SlotState.UNHEALTHY)


class ContainerSync:
    """The changes synced to a project's containers since their images were built.

    A new container, after an update or a move, gets all of them.
    """

    def __init__(self, project: str, report: Callable[[str], None]) -> None:
        """Start without changes; `report` receives progress messages."""
        self._project = project
        self._report = report
        self._changes_since_build: dict[str, WatchActions] = {}
        self._synced_attempts: set[tuple[TaskId, int]] = set()  # up to date
        self._failed_attempts: set[tuple[TaskId, int]] = set()  # their failure was reported

    def clear_service_changes(self, service: str) -> None:
        """Forget the files of a service: its new image has them."""
        self._changes_since_build.pop(service, None)

    @property
    def has_no_changes(self) -> bool:
        """Whether a new container needs nothing."""
        return not self._changes_since_build

    def record_changes(self, works: Mapping[str, WatchActions]) -> None:
        """Add changes to those that new containers get."""
        for service, actions in works.items():
            total = self._changes_since_build.setdefault(service, WatchActions())
            total.paths_to_remove = (
                total.paths_to_remove - actions.files_to_copy.keys()
            ) | actions.paths_to_remove
            total.files_to_copy |= actions.files_to_copy
            total.user_by_command |= actions.user_by_command
            for path in actions.paths_to_remove:
                total.files_to_copy.pop(path, None)

    async def sync_containers(self, client: Client, works: Mapping[str, WatchActions]) -> None:
        """Sync the given changes to running containers, and all changes so far to new ones.

        Raises:
            DrayError: The cluster does not respond. The next call syncs everything again.
        """
        try:
            tasks = (
                await client.list_tasks(self._project, sorted(self._changes_since_build))
            ).tasks
        except DrayError:
            self._synced_attempts.clear()
            raise
        for task in tasks:
            if task.state in _RUNNING_STATES and task.task_id and task.observed:
                await self._sync_task(client, task, works.get(task.slot.service))

    async def _sync_task(self, client: Client, task: Task, latest: WatchActions | None) -> None:
        assert task.task_id is not None
        assert task.observed is not None
        key = (task.task_id, task.observed.attempt)
        actions = (
            latest if key in self._synced_attempts else self._changes_since_build[task.slot.service]
        )
        if actions is None:
            return
        where = f"{task.slot.service}.{task.slot.slot}"
        target = TaskTarget(task.task_id, task.slot.project)
        self._synced_attempts.discard(key)
        try:
            obstacles, removals = _split_removals_around_copy(actions)
            await _remove_in_container(client, target, obstacles)
            if actions.files_to_copy:
                await _copy_into_container(client, target, actions.files_to_copy)
            await _remove_in_container(client, target, removals)
            self._synced_attempts.add(key)
            for command, user in actions.user_by_command.items():
                await _exec_in_container(client, target, command, user)
        except DrayError as error:
            if (
                latest is not None or key not in self._failed_attempts
            ):  # do not repeat it on retries
                self._report(f"{where}: {error}")
            self._failed_attempts.add(key)
            if not error.retryable:  # such as an image without `rm`: wait for a change
                self._synced_attempts.add(key)
            return
        self._failed_attempts.discard(key)
        names = [
            os.path.basename(path)
            for path in (*actions.files_to_copy.values(), *actions.paths_to_remove)
        ]
        if names:
            what = names[0] if len(names) == 1 else f"{len(names)} files"
            self._report(f"{where}: {what} updated")


def _split_removals_around_copy(actions: WatchActions) -> tuple[set[str], set[str]]:
    """Return the paths to remove before the copy, and those to remove after it.

    A copy never replaces a directory with a file or the reverse, so what changed its kind on this
    host is removed first.
    """

    def parents(paths: Iterable[str]) -> set[str]:
        return {str(parent) for path in paths for parent in PurePosixPath(path).parents}

    obstacles = (parents(actions.paths_to_remove) & set(actions.files_to_copy)) | (
        parents(actions.files_to_copy) & actions.paths_to_remove
    )
    return obstacles, actions.paths_to_remove - obstacles


async def _remove_in_container(client: Client, target: TaskTarget, paths: set[str]) -> None:
    if paths:
        await _exec_in_container(client, target, ("rm", "-rf", "--", *sorted(paths)), "root")


async def _copy_into_container(
    client: Client, target: TaskTarget, files: Mapping[str, str]
) -> None:
    async def pieces(archive: IO[bytes]) -> AsyncIterator[bytes]:
        while piece := await asyncio.to_thread(archive.read, CHUNK_BYTES):
            yield piece

    with tempfile.TemporaryFile() as archive:
        await asyncio.to_thread(_write_tar_archive, archive, dict(files))
        await client.copy_to_task(CopyOptions(target, "/"), pieces(archive))


def _write_tar_archive(archive: IO[bytes], files: Mapping[str, str]) -> None:
    """Write files into an archive under the paths that they get; without those that are gone.

    Raises:
        FailedPrecondition: One cannot be read, or is being written.
    """
    with tarfile.open(fileobj=archive, mode="w") as packed:
        for target, source in sorted(files.items()):
            try:
                member = packed.gettarinfo(source, target.lstrip("/"))
                member.uid = member.gid = 0
                member.uname = member.gname = ""
                if member.isfile():
                    with open(source, "rb") as file:
                        packed.addfile(member, file)
                elif member.issym():
                    packed.addfile(member)
            except FileNotFoundError:
                continue
            except OSError as error:
                raise FailedPrecondition(f"cannot read {source}: {error}") from error
    archive.seek(0)


async def _exec_in_container(
    client: Client, target: TaskTarget, command: tuple[str, ...], user: str
) -> None:
    """Run a command in a container to its end.

    Raises:
        DrayError: It cannot be run, or fails.
    """
    output_tail = b""
    async with client.exec(ExecStart(target, command, user=user)) as session:
        async for output in session.output():
            output_tail = (output_tail + (output.stdout or b"") + (output.stderr or b""))[
                -OUTPUT_TAIL_BYTES:
            ]
            if output.exit_code:
                text = output_tail.decode(errors="replace").strip()
                raise DrayError(f"{command[0]} failed with status {output.exit_code}: {text}")
