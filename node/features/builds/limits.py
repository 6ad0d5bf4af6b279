"""Runs a build within the memory and disk space that the node can spare."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Coroutine, Iterable
from pathlib import Path
from typing import Final

from dray.clock import Clock
from dray.cluster.memory import free_memory_target
from dray.errors import FailedPrecondition, ResourceExhausted
from dray.machine.disk_space import free_bytes_min
from dray.node.features.builds.cgroups import BuildCgroups
from dray.node.resources.core.capacity import INODES_FREE_MIN_FRACTION
from dray.node.resources.proc_files import find_containerd_root, read_disk, read_host_counters
from dray.node.runtime.interface import EngineInfo
from dray.node.settings import NodeSettings
from dray.units import format_size
from dray.utils.timeouts import cancel_and_wait

MEMORY_BYTES_MIN: Final = 128 * 1024**2
_CHECK_INTERVAL_S: Final = 0.1
_DISK_MARGIN_FACTOR: Final = 1.5  # a build stops before the node reports a full disk
_OOM_KILLS_PATTERN: Final = re.compile(r"^oom_kill (\d+)$", re.MULTILINE)


class DiskFull(ResourceExhausted):
    """A build was stopped because a disk is nearly full."""


class DiskGuard:
    """Watches the free space of the disks that a build writes to; Docker has no quota. Blocks."""

    def __init__(self, paths: Iterable[str], growth_bytes_max: int | None = None) -> None:
        self._initial = [disk for disk in map(read_disk, paths) if disk.total_bytes]
        self._growth_bytes_max = growth_bytes_max

    def check(self) -> None:
        """Raise ResourceExhausted if the build must stop."""
        for initial in self._initial:
            disk = read_disk(initial.path)
            if not disk.total_bytes:
                continue
            inodes_min = disk.inodes_total * INODES_FREE_MIN_FRACTION * _DISK_MARGIN_FACTOR
            bytes_min = free_bytes_min(disk.total_bytes) * _DISK_MARGIN_FACTOR
            if disk.free_bytes < bytes_min or disk.inodes_free < inodes_min:
                raise DiskFull(
                    f"the build was stopped: only {format_size(disk.free_bytes)} and "
                    f"{disk.inodes_free:,} inodes are free at {disk.path}",
                    hint="see `dray system df`, or use a larger disk",
                )
            limit = self._growth_bytes_max
            if limit is not None and initial.free_bytes - disk.free_bytes > limit:
                raise ResourceExhausted(
                    f"the build was stopped: it uses more than {format_size(limit)} at {disk.path}",
                    hint="to allow more, raise the node's setting build_disk",
                )


async def limit_build(
    settings: NodeSettings,
    engine: EngineInfo,
    clock: Clock,
    build: Callable[[str], Coroutine[None, None, None]],
    on_full_disk: Callable[[], None],
) -> None:
    """Run a build, which gets a description of its limits; none of its steps outlives the call.

    Raises:
        ResourceExhausted: It has exceeded a limit.
    """
    paths = [engine.data_root, str(settings.data_dir)]
    if engine.images_in_containerd:
        paths.append(await asyncio.to_thread(find_containerd_root))
    disk = await asyncio.to_thread(DiskGuard, paths, settings.build_disk)
    groups = await asyncio.to_thread(BuildCgroups)
    memory_bytes = settings.build_memory or await asyncio.to_thread(_measure_spare_memory)
    oom_kills = await asyncio.to_thread(_count_oom_kills)
    out_of_memory = ResourceExhausted(
        f"the build has probably run out of memory: it may use {format_size(memory_bytes)}",
        hint=f"free memory on {settings.name}, add swap, or raise its setting build_memory",
    )

    def check() -> None:
        disk.check()
        if not groups.apply_limits(memory_bytes):
            raise out_of_memory

    tasks = []
    try:
        is_limited = await asyncio.to_thread(groups.create)
        await asyncio.to_thread(check)
        memory = format_size(memory_bytes) if is_limited else "no limit (no cgroup controller)"
        tasks.append(asyncio.create_task(build(f"on {settings.name}; memory: {memory}")))
        while not (await asyncio.wait(tasks, timeout=_CHECK_INTERVAL_S))[0]:
            await asyncio.to_thread(check)
        tasks[0].result()
    except DiskFull:
        on_full_disk()
        raise
    except FailedPrecondition:
        # cgroup v1 counts a kill only in the step's own group, which is gone by now.
        if await asyncio.to_thread(_count_oom_kills) > oom_kills:
            raise out_of_memory from None
        raise
    finally:
        await cancel_and_wait(*tasks)
        await groups.release(clock)


def _measure_spare_memory() -> int:
    """Return how much memory can be taken before the node would stop a container."""
    host = read_host_counters("", 0.0)
    spare_bytes = host.memory_available_bytes - free_memory_target(host.memory_total_bytes)
    return max(spare_bytes, MEMORY_BYTES_MIN)


def _count_oom_kills() -> int:
    match = _OOM_KILLS_PATTERN.search(Path("/proc/vmstat").read_text())
    return int(match[1]) if match else 0
