"""Gives tasks a server's read-only directory or file: itself there, and a mirror elsewhere."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from dray.clock import SystemClock
from dray.cluster.mirrors import name_mirror
from dray.daemon.log import Logger
from dray.errors import FailedPrecondition, InvalidRequest, Unavailable
from dray.model import BindOptions, Mount, MountKind, ServerDirectory
from dray.names import ClusterId, TaskId
from dray.node.runtime.interface import Container, Runtime
from dray.node.system.file_identity import read_birth_unix_s
from dray.node.system.signals import ChangeSignal, wait_at_most
from dray.node.volumes.local.directories import LocalDirectories
from dray.node.volumes.local.mirror_files import MirrorFiles, can_be_mirrored
from dray.node.volumes.local.replaced_files import has_replaced_file
from dray.node.volumes.local.store import CONTENT_TTL_S, VersionStore
from dray.node.volumes.pool.blocking import run_to_end
from dray.node.volumes.tree import remove_tree
from dray.utils import strict_path
from dray.views import DirectoryAction, DirectoryCommand, MirrorState

_REFRESH_TIMEOUT_S: Final = 10.0  # then a task starts on the version that the node has


@dataclass(slots=True)
class _Mirror:
    """One mirror; `task_ids` are the tasks for which the leader has refreshed it."""

    files: MirrorFiles
    task_ids: Sequence[TaskId] = ()
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def call[T](self, function: Callable[..., T], *arguments: object) -> T:
        async with self.lock:
            try:
                return await run_to_end(asyncio.to_thread(function, *arguments))
            except OSError as error:
                text = f"cannot access {error.filename or 'a file'}: {error.strerror}"
                raise FailedPrecondition(text) from error


class Mirrors:
    """The servers' directories that this node has, or mirrors."""

    def __init__(self, runtime: Runtime, root: Path, node_name: str, log: Logger) -> None:
        """Keep their versions below `root`."""
        self._runtime, self._root, self._node_name = runtime, root, node_name
        self.versions = LocalDirectories(runtime, root, log)  # sends and receives them
        self._mirrors: dict[str, _Mirror] = {}
        self._updated = ChangeSignal()
        self._clock = SystemClock()  # that of the files and of the engine

    async def prepare_mounts(self, mounts: Sequence[Mount], task_id: TaskId) -> tuple[Mount, ...]:
        """Return a task's mounts, with bind mounts in place of the servers' directories.

        Raises:
            Unavailable: The files have not arrived yet.
        """
        return tuple([await self._prepare_mount(mount, task_id) for mount in mounts])

    async def _prepare_mount(self, mount: Mount, task_id: TaskId) -> Mount:
        if mount.server_directory is None:
            return mount
        path = await self._find_files(mount.server_directory, task_id)
        selinux = mount.bind.selinux if mount.bind else ""
        options = BindOptions(create_host_path=bool(selinux), selinux=selinux)
        return Mount(MountKind.BIND, path, mount.target, read_only=True, bind=options)

    async def _find_files(self, directory: ServerDirectory, task_id: TaskId) -> str:
        is_here = directory.node == self._node_name and directory.path.startswith("/")
        if is_here and await asyncio.to_thread(can_be_mirrored, directory.path):
            return directory.path
        mirror = self._get(name_mirror(directory))

        async def wait_for_refresh() -> None:
            while task_id not in mirror.task_ids:
                await self._updated.wait(self._updated.version)

        # Most programs read their configuration only when they start.
        await wait_at_most(wait_for_refresh(), _REFRESH_TIMEOUT_S)
        if not await mirror.call(mirror.files.has_files):
            raise Unavailable(f"waits for the files of {directory.path} on {directory.node}")
        return str(await mirror.call(mirror.files.locate_mount_source))

    async def execute(
        self, command: DirectoryCommand, state: MirrorState, cluster_id: ClusterId
    ) -> MirrorState:
        """Execute a command of the leader that transfers no files."""
        mirror = self._get(command.project)
        if command.action is DirectoryAction.LOCATE and state.finds_outdated:
            if state.digest:
                return await self._check_mirrored_file(mirror, state, cluster_id)
            return await self._check_own_file(command.path, state.task_ids, cluster_id)
        if command.action is DirectoryAction.LOCATE:
            return await mirror.call(mirror.files.read_state)
        if command.action is DirectoryAction.UPDATE:
            await mirror.call(mirror.files.update, state)
            mirror.task_ids = state.task_ids
            self._updated.notify()
            return state
        if not command.path.startswith("/") or "\0" in command.path:
            raise InvalidRequest("a server's directory needs an absolute path")
        if command.action is DirectoryAction.CHECK:
            return await mirror.call(mirror.files.inspect, command.path)
        return await mirror.call(mirror.files.capture, command.path, state.sequence)

    async def _check_own_file(
        self, path: str, task_ids: Sequence[TaskId], cluster_id: ClusterId
    ) -> MirrorState:
        """Report the age of this server's file, and the tasks that still have an earlier one."""
        if not await asyncio.to_thread(strict_path.isfile, path):
            return MirrorState()
        outdated = [
            task_id
            for task_id, container in await self._list_running(task_ids, cluster_id)
            if await asyncio.to_thread(has_replaced_file, container, path)
        ]
        born_unix_s = await asyncio.to_thread(read_birth_unix_s, path)
        age_s = self._clock.unix_s() - born_unix_s if born_unix_s else 0.0
        return MirrorState(task_ids=tuple(outdated), file_age_s=age_s)

    async def _check_mirrored_file(
        self, mirror: _Mirror, server: MirrorState, cluster_id: ClusterId
    ) -> MirrorState:
        """Report the tasks that started before the server replaced its file, with other content.

        A mirror's file changes in place, but on the server these would get new containers.
        """
        born_unix_s = self._clock.unix_s() - server.file_age_s  # the clocks may differ

        def read_change_unix_s() -> float:
            if mirror.files.read_state().digest != server.digest:
                return math.inf  # the change has not arrived yet
            return mirror.files.locate_mount_source().stat().st_ctime

        changed_unix_s = min(born_unix_s, await mirror.call(read_change_unix_s))
        running = await self._list_running(server.task_ids, cluster_id)
        outdated = (task_id for task_id, one in running if one.started_unix_s < changed_unix_s)
        return MirrorState(task_ids=tuple(outdated))

    async def _list_running(
        self, task_ids: Sequence[TaskId], cluster_id: ClusterId
    ) -> list[tuple[TaskId, Container]]:
        return [
            (task_id, container)
            for task_id in task_ids
            for container in await self._runtime.list_containers(cluster_id, task_id=task_id)
            if container.is_alive
        ]

    async def sweep(self, now_unix_s: float) -> None:
        """Remove the mirrors that no container has, and that the leader no longer refreshes."""

        def is_expired(path: Path) -> bool:
            return now_unix_s - path.stat().st_mtime > CONTENT_TTL_S

        mirrors = await asyncio.to_thread(strict_path.glob, self._root, "*")
        paths = await asyncio.to_thread(lambda: list(filter(is_expired, mirrors)))
        containers = await self._runtime.list_mounts() if paths else ()
        mounted = {path for container in containers for path in container.read_only_paths}
        for path in paths:
            mirror = self._get(path.name)
            if not any(Path(source).is_relative_to(mirror.files.path) for source in mounted):
                await mirror.call(remove_tree, str(path))
                del self._mirrors[path.name]

    def _get(self, name: str) -> _Mirror:
        if name not in self._mirrors:
            self._mirrors[name] = _Mirror(MirrorFiles(VersionStore(self._root, name)))
        return self._mirrors[name]
