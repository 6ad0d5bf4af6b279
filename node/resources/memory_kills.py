"""Finds out which tasks the kernel killed for memory, and whether their limit was the cause.

Docker does not tell a container's limit from a full host, and may miss a kill altogether. The
kernel's log names the victim's cgroup and the one that was full.
"""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from dray.clock import Clock
from dray.model import MemoryKill
from dray.names import TaskId

KILL_TTL_S: Final = 60.0
_RECORD_BYTES_MAX: Final = 8_192  # the kernel's limit
_RECORDS_MAX: Final = 200_000  # more than a log buffer of 16 MiB holds
_VICTIM: Final = re.compile(
    r"\d+,(?P<sequence>\d+),[^;]*;oom-kill:.*?(?:oom_memcg=(?P<full>[^,]*),)?"
    r"task_memcg=[^,]*?(?P<container>[0-9a-f]{64}).*,pid=(?P<pid>\d+),"
)
_SIZE: Final = re.compile(r"Killed process (\d+) .* anon-rss:(\d+)kB.* shmem-rss:(\d+)kB")


class KernelKill(NamedTuple):
    """A kill in a container, with its number in the kernel's log."""

    sequence: int
    container_id: str
    is_over_limit: bool
    used_bytes: int = 0


def parse_kills(records: Iterable[str]) -> list[KernelKill]:
    """Return the kills in containers from records of /dev/kmsg."""
    kills: list[KernelKill] = []
    pid = ""
    for record in records:
        if victim := _VICTIM.match(record):
            container_id, pid = victim["container"], victim["pid"]
            is_over_limit = container_id in (victim["full"] or "")
            kills.append(KernelKill(int(victim["sequence"]), container_id, is_over_limit))
        elif (size := _SIZE.search(record)) and size[1] == pid:
            kills[-1] = kills[-1]._replace(used_bytes=1024 * (int(size[2]) + int(size[3])))
    return kills


class KernelLog:
    """Reads the log only after the kernel's count of kills has changed."""

    def __init__(self) -> None:
        self._counter: list[str] = []
        self._sequence: int | None = None

    def read_new_kills(self) -> list[KernelKill]:
        """Return the kills since the last call; none at the first. Blocks."""
        try:
            counter = re.findall(r"oom_kill \d+", Path("/proc/vmstat").read_text("ascii"))
            if counter == self._counter:
                return []
            self._counter = counter
            kills = parse_kills(_read_records())
        except OSError:  # as in a system container; Docker's reports remain
            return []
        seen, self._sequence = self._sequence, kills[-1].sequence if kills else 0
        return [kill for kill in kills if seen is not None and kill.sequence > seen]


def _read_records() -> Iterator[str]:
    descriptor = os.open("/dev/kmsg", os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        for _ in range(_RECORDS_MAX):
            try:
                record = os.read(descriptor, _RECORD_BYTES_MAX)
            except BrokenPipeError:  # records were overwritten; the next read continues
                continue
            except BlockingIOError:
                return
            if not record:
                return
            yield record.decode(errors="replace")
    finally:
        os.close(descriptor)


class MemoryKills:
    """The kills of the last `KILL_TTL_S`."""

    def __init__(
        self, clock: Clock, read_new_kills: Callable[[], Sequence[KernelKill]] | None = None
    ) -> None:
        """Start with none; without `read_new_kills`, only Docker's reports count."""
        self._clock = clock
        self._read_new_kills = read_new_kills
        self._lock = asyncio.Lock()
        self._by_container: dict[str, tuple[float, KernelKill]] = {}
        self._by_task: dict[TaskId, tuple[float, MemoryKill]] = {}

    async def explain_exit(
        self, task_id: TaskId, container_id: str, presumed: MemoryKill | None
    ) -> MemoryKill | None:
        """Record and return the kill behind a container's exit: the logged one, or `presumed`."""
        await self.list_recent({task_id: container_id})
        if self._by_container.pop(container_id, None):  # it explains no exit of a later run
            return self._by_task[task_id][1]
        if presumed is not None:
            self._by_task[task_id] = (self._clock.monotonic_s(), presumed)
        return presumed

    async def list_recent(self, containers: Mapping[TaskId, str]) -> list[MemoryKill]:
        """Return the recent kills, including those that these containers have survived."""
        if self._read_new_kills is not None:
            async with self._lock:
                for kill in await asyncio.to_thread(self._read_new_kills):
                    self._by_container[kill.container_id] = (self._clock.monotonic_s(), kill)
        since_s = self._clock.monotonic_s() - KILL_TTL_S
        self._by_container = {
            k: item for k, item in self._by_container.items() if item[0] > since_s
        }
        self._by_task = {k: item for k, item in self._by_task.items() if item[0] > since_s}
        for task_id, container_id in containers.items():
            if container_id in self._by_container:
                at_s, kill = self._by_container[container_id]
                self._by_task[task_id] = (
                    at_s,
                    MemoryKill(task_id, kill.used_bytes, kill.is_over_limit),
                )
        return [kill for _, kill in self._by_task.values()]
