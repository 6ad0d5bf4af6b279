"""Tracks the pauses of backups, so that the agent does not mistake them for failures."""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
import secrets
from collections import deque
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from dray.clock import Clock
from dray.errors import FailedPrecondition
from dray.node.runtime.interface import Container
from dray.node.volumes.capture.freezer import find_cgroup
from dray.node.volumes.capture.guard import FROZEN_SUFFIX, THAWED_SUFFIX, thaw_recorded
from dray.utils.polling import poll

PAUSES_MAX: Final = 64  # that are remembered, in memory and on the disk
RECOVERY_S: Final = 1.0  # after a thaw, in which a container works off the requests that waited
SETTLE_TIMEOUT_S: Final = 30.0  # for tasks that are starting or stopping
_SETTLE_POLL_INTERVAL_S: Final = 0.1


@dataclass(slots=True)
class Pause:
    """One pause of some containers.

    Attributes:
        record: The path of its record, without the suffix; see `guard`.
        projects: Their projects, whose other health checks may depend on them.
        started_unix_s: When it began.
        ended_unix_s: When it ended; infinite until then.
        has_ended: Set at its end.
    """

    record: str
    container_ids: list[str]
    projects: list[str]
    started_unix_s: float
    ended_unix_s: float = math.inf
    has_ended: asyncio.Event = field(default_factory=asyncio.Event)

    def to_json(self) -> dict[str, object]:
        """Return what a later daemon needs to know of it."""
        return {
            "container_ids": self.container_ids,
            "projects": self.projects,
            "started_unix_s": self.started_unix_s,
        }


class PauseRegistry:
    """The current and the recent pauses of a node. Call `recover` first.

    Attributes:
        lock: Held for a pause; of two at a time, one would thaw the containers of the other.
        find_cgroup: Locates a container's freezer; tests without cgroups replace it.
    """

    def __init__(
        self,
        directory: Path,
        clock: Clock,
        is_in_transition: Callable[[str], bool] = lambda _: False,
    ) -> None:
        """Start without pauses.

        Args:
            directory: Holds the records of pauses; created when it is needed.
            is_in_transition: Returns whether the task of a container id is starting or stopping.
        """
        self.lock = asyncio.Lock()
        self.find_cgroup: Callable[[Container], str | None] = find_cgroup
        self._directory = directory
        self._clock = clock
        self._is_in_transition = is_in_transition
        self._pauses: deque[Pause] = deque(maxlen=PAUSES_MAX)

    async def recover(self) -> None:
        """Thaw what a killed daemon and its guard left frozen, and load the recent pauses.

        Raises:
            FailedPrecondition: The records cannot be read.
        """
        self._pauses.extend(await self._run_on_records(self._load_records))

    @contextlib.asynccontextmanager
    async def register(
        self, containers: Sequence[Container], *, settles: bool = True
    ) -> AsyncIterator[Pause]:
        """Treat containers as paused during a block; the caller holds `lock`.

        It first waits for their tasks to finish starting or stopping: a hook cannot be executed in
        a frozen container, and a stop's grace period would pass unused.

        Args:
            settles: False skips that wait, which a hung engine would make as long as it can be.
        """
        assert self.lock.locked()
        await self._run_on_records(self._prune_records)
        ids = [container.container_id for container in containers]
        async for _ in poll(self._clock, _SETTLE_POLL_INTERVAL_S, SETTLE_TIMEOUT_S):
            if not settles or not any(map(self._is_in_transition, ids)):
                break
        projects = {
            container.identity.slot.project for container in containers if container.identity
        }
        record = str(self._directory / secrets.token_hex(8))
        pause = Pause(record, ids, sorted(projects), self._clock.unix_s())
        self._pauses.append(pause)
        try:
            yield pause
        finally:
            pause.ended_unix_s = self._clock.unix_s()
            pause.has_ended.set()

    async def wait_until_thawed(self, container_ids: Collection[str]) -> None:
        """Wait for the end of the current pause, if it includes one of these containers."""
        for pause in tuple(self._pauses):
            if pause.ended_unix_s == math.inf and set(pause.container_ids) & set(container_ids):
                await pause.has_ended.wait()

    def explains_failed_checks(self, container: Container) -> bool:
        """Return whether a health check that makes a container unhealthy ran during a pause."""
        project = container.identity.slot.project if container.identity else None
        return any(
            started_unix_s <= pause.ended_unix_s + RECOVERY_S
            and ended_unix_s >= pause.started_unix_s
            for started_unix_s, ended_unix_s in container.failed_checks_unix_s
            for pause in self._pauses
            if container.container_id in pause.container_ids or project in pause.projects
        )

    async def _run_on_records(self, action: Callable[[], list[Pause] | None]) -> list[Pause]:
        try:
            return await asyncio.to_thread(action) or []
        except OSError as error:
            raise FailedPrecondition(f"cannot use {self._directory}: {error.strerror}") from error

    def _load_records(self) -> list[Pause]:
        for path in list(self._directory.glob(f"*{FROZEN_SUFFIX}")):
            thaw_recorded(str(path.with_suffix("")))
        pauses = []
        for path in self._list_thawed_records():
            with contextlib.suppress(ValueError, OSError):  # a power cut has damaged it
                stored = json.loads(path.read_bytes())
                details = (stored[key] for key in ("container_ids", "projects", "started_unix_s"))
                pause = Pause(str(path.with_suffix("")), *details)
                pause.ended_unix_s = path.stat().st_mtime
                pauses.append(pause)
        return pauses

    def _prune_records(self) -> None:
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        for path in self._list_thawed_records()[:-PAUSES_MAX]:
            path.unlink()

    def _list_thawed_records(self) -> list[Path]:
        paths = self._directory.glob(f"*{THAWED_SUFFIX}")
        return sorted(paths, key=lambda path: path.stat().st_mtime)
