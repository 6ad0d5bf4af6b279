"""Captures directories at one instant: copies them live, then once more with the writers paused."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from dray.clock import Clock
from dray.errors import DeadlineExceeded, DrayError, ErrorCode, FailedPrecondition
from dray.node.runtime.interface import Container, ContainerMounts, Runtime
from dray.node.system.signals import cancel_and_discard
from dray.node.volumes.capture.freezer import GUARD_EXIT_TIMEOUT_S, Freezer, start_freezer
from dray.node.volumes.capture.mounts import is_within
from dray.node.volumes.capture.pauses import PauseRegistry
from dray.units import format_duration
from dray.utils.processes import Worker

FINAL_PASSES_MAX: Final = 3  # a final pass is repeated if a writer was not paused throughout
_WORKER_COMMAND: Final = (
    *(sys.executable, "-P", "-X", "utf8"),
    *("-m", "dray.node.volumes.capture.worker"),
)
_MESSAGE_BYTES_MAX: Final = 1_048_576

# Monitoring agents and log collectors mount these. They do not write to applications' data.
_SYSTEM_DIRECTORIES: Final = frozenset({"/", "/var", "/var/lib"})

PausedStep: TypeAlias = Callable[[], Awaitable[None]]
"""Completes the directories that are being copied, while their writers are paused."""


@dataclass(frozen=True, slots=True)
class CaptureSource:
    """A directory to capture.

    Attributes:
        directory: The real path of a volume's data, or of a bind mount's directory.
        copy: Becomes the copy. It does not exist yet; its parent does, and only root may enter it.
            The caller removes the copy, also after a failure.
    """

    directory: str
    copy: str


@dataclass(frozen=True, slots=True)
class CaptureResult:
    """A finished capture.

    Attributes:
        paused_s: The longest pause; 0: no container had to be paused.
        size_bytes: The size of all files, without holes, and with hard links counted once.
    """

    paused_s: float
    size_bytes: int


@dataclass(frozen=True, slots=True)
class _FinalPass:
    """The result of a final pass; `disturbance` says why the copy is inconsistent, if it is."""

    paused_s: float = 0.0
    size_bytes: int = 0
    disturbance: str = ""


async def capture_directories(
    sources: Sequence[CaptureSource],
    *,
    runtime: Runtime,
    pauses: PauseRegistry,
    clock: Clock,
    pause_timeout_s: float,
    on_progress: Callable[[int, int], None],
    while_paused: PausedStep | None = None,
) -> CaptureResult:
    """Copy directories as they all were at one instant, as if the power had failed then.

    Args:
        runtime: Lists the containers that can write to them.
        pauses: The agent's registry.
        pause_timeout_s: The longest that a container stays paused.
        on_progress: Gets the bytes done and their total; a total of 0 is unknown.

    Raises:
        DrayError: There is no consistent copy. No container is left paused.
    """
    directories = [source.directory for source in sources]
    data_root = (await runtime.info()).data_root
    paused_s = 0.0
    async with _start_worker(sources, on_progress) as worker:
        capture = _Capture(
            worker, runtime, pauses, directories, data_root, pause_timeout_s, while_paused
        )
        for attempt in range(FINAL_PASSES_MAX):
            await clock.sleep(0.2 * attempt)
            await worker.request("live")
            async with pauses.lock:
                result = await capture.run_final_pass()
            paused_s = max(paused_s, result.paused_s)
            if not result.disturbance:
                return CaptureResult(paused_s, result.size_bytes)
    raise FailedPrecondition(
        f"no consistent copy in {FINAL_PASSES_MAX} attempts: {result.disturbance}",
        hint="retry when no container is restarting and no process of the host writes there, "
        "or set `consistent: false`",
    )


async def locate_writers(
    runtime: Runtime, pauses: PauseRegistry, directories: Sequence[str], data_root: str
) -> tuple[list[Container], dict[str, str]]:
    """Return the containers that can write to a directory, and their cgroups by name."""
    users = await find_users(runtime, directories, data_root, writers_only=True)
    writers, cgroups = [], {}
    for user in users:
        container = await runtime.inspect(user.container_id)
        if container is None or not container.pid:
            continue
        if cgroup := await asyncio.to_thread(pauses.find_cgroup, container):
            writers.append(container)
            cgroups[container.name] = cgroup
    return writers, cgroups


@dataclass(frozen=True, slots=True)
class _Capture:
    """What the final passes of one capture share."""

    worker: _Copier
    runtime: Runtime
    pauses: PauseRegistry
    directories: Sequence[str]
    data_root: str
    pause_timeout_s: float
    while_paused: PausedStep | None

    async def run_final_pass(self) -> _FinalPass:
        """Pause the writers, finish the copy, and check that no other writer has appeared."""
        writers, cgroups = await self._locate_writers()
        if writers:
            async with (
                self.pauses.register(writers) as pause,
                start_freezer(pause.record, self.pause_timeout_s) as freezer,
            ):
                result = await self._copy_while_frozen(freezer, cgroups, pause.to_json())
        else:
            if self.while_paused:
                await self.while_paused()
            result = _FinalPass(0.0, **await self.worker.request("final"))
        # The worker notices a new writer by the timestamps of files, but not all of its writes
        # through a memory mapping.
        known = {(writer.container_id, writer.pid) for writer in writers}
        for writer in (await self._locate_writers())[0]:
            if (writer.container_id, writer.pid) not in known:
                return _FinalPass(result.paused_s, 0, f"{writer.name} started during the copy")
        return result

    async def _locate_writers(self) -> tuple[list[Container], dict[str, str]]:
        return await locate_writers(self.runtime, self.pauses, self.directories, self.data_root)

    async def _copy_while_frozen(
        self, freezer: Freezer, cgroups: dict[str, str], details: dict[str, object]
    ) -> _FinalPass:
        response = None
        with contextlib.suppress(TimeoutError):  # the guard is stopped or stuck
            async with asyncio.timeout(self.pause_timeout_s + GUARD_EXIT_TIMEOUT_S):
                if await freezer.freeze(cgroups, details):
                    if self.while_paused:
                        await self.while_paused()
                    response = await self._copy_until_thawed(freezer)
        report = await freezer.thaw()
        if report.thawed_container:
            disturbance = f"{report.thawed_container} exited or was resumed during the pause"
            return _FinalPass(report.paused_s, 0, disturbance)
        if report.has_timed_out or response is None:
            raise DeadlineExceeded(
                f"the copy did not finish within the pause of "
                f"{format_duration(self.pause_timeout_s)}; resumed {', '.join(cgroups)}",
                retryable=False,
                hint="raise `x-dray.backup.pause`, use a file system with reflinks (XFS, btrfs), "
                "or back up a dump with `before` and `consistent: false`",
            )
        return _FinalPass(report.paused_s, **response)

    async def _copy_until_thawed(self, freezer: Freezer) -> dict[str, Any] | None:
        """Return the response to a final pass; None: the pause ended first."""
        copying = asyncio.create_task(self.worker.request("final"), name="final pass")
        watching = asyncio.create_task(freezer.wait_until_ended(), name="pause")
        try:
            await asyncio.wait((copying, watching), return_when=asyncio.FIRST_COMPLETED)
            return copying.result() if copying.done() else None
        finally:
            await cancel_and_discard(copying, watching)


class _Copier:
    """The process that copies the files; see `worker` for its messages."""

    def __init__(self, worker: Worker, on_progress: Callable[[int, int], None]) -> None:
        self._worker = worker
        self._on_progress = on_progress
        self._pending_count = 0  # requests without a response, also those that were cancelled

    async def request(self, command: str) -> dict[str, Any]:
        """Have a command executed, and return the response.

        Raises:
            DrayError: The worker failed.
        """
        stdin, stdout = self._worker.stdin, self._worker.stdout
        stdin.write(f"{command}\n".encode())
        self._pending_count += 1
        while (line := await stdout.readline()).endswith(b"\n"):
            kind, body = json.loads(line)
            if kind == "progress":
                self._on_progress(*body)
            elif kind == "error":
                raise DrayError(body["message"], code=ErrorCode(body["code"]), hint=body["hint"])
            else:
                self._pending_count -= 1
                if not self._pending_count:
                    return dict(body)
        raise FailedPrecondition(
            f"the volume copy process failed with exit status {await self._worker.process.wait()}",
            hint="see the node daemon's log",
        )


@contextlib.asynccontextmanager
async def _start_worker(
    sources: Sequence[CaptureSource], on_progress: Callable[[int, int], None]
) -> AsyncIterator[_Copier]:
    """Run a worker, which is gone when the block has ended."""
    paths = [path for source in sources for path in (source.directory, source.copy)]
    try:
        worker = await Worker.start(
            (*_WORKER_COMMAND, *paths), stderr=None, line_bytes_max=_MESSAGE_BYTES_MAX
        )
    except OSError as error:
        raise FailedPrecondition(f"cannot start the volume copy process: {error}") from error
    async with worker:
        yield _Copier(worker, on_progress)


@dataclass(frozen=True, slots=True)
class DirectoryUser:
    """A running or paused container that mounts a directory, whether dray's or not."""

    container_id: str
    name: str


async def list_directory_users(
    runtime: Runtime, directory: str, *, writers_only: bool
) -> tuple[DirectoryUser, ...]:
    """Return the containers that mount a directory, a part of it or an ancestor, sorted by name.

    Ancestors of Docker volumes do not count, nor do system-wide mounts such as `/`.
    """
    data_root = (await runtime.info()).data_root
    return await find_users(runtime, (directory,), data_root, writers_only=writers_only)


async def find_users(
    runtime: Runtime, directories: Sequence[str], data_root: str, *, writers_only: bool
) -> tuple[DirectoryUser, ...]:
    """Return the users of any of several directories; `data_root` is the engine's."""
    containers = await runtime.list_mounts()
    return await asyncio.to_thread(_select_users, containers, directories, data_root, writers_only)


def _select_users(
    containers: Sequence[ContainerMounts],
    directories: Sequence[str],
    data_root: str,
    writers_only: bool,
) -> tuple[DirectoryUser, ...]:
    data_root = os.path.realpath(data_root)
    directories = [os.path.realpath(directory) for directory in directories]
    users = []
    for container in containers:
        paths = container.writable_paths + (() if writers_only else container.read_only_paths)
        if any(
            _gives_access(source, directory, data_root)
            for source in map(os.path.realpath, paths)
            for directory in directories
        ):
            users.append(DirectoryUser(container.container_id, container.name))
    return tuple(users)


def _gives_access(source: str, directory: str, data_root: str) -> bool:
    if is_within(source, directory):
        return True
    is_system_wide = source in _SYSTEM_DIRECTORIES or is_within(data_root, source)
    return is_within(directory, source) and not (is_system_wide or is_within(directory, data_root))
