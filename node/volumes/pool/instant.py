"""Takes snapshots of several subvolumes at one instant, by pausing the containers that write."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from dray.errors import FailedPrecondition
from dray.node.runtime.interface import Runtime
from dray.node.volumes.capture import PauseRegistry
from dray.node.volumes.capture.coordinator import locate_writers
from dray.node.volumes.capture.freezer import start_freezer
from dray.node.volumes.pool import btrfs
from dray.node.volumes.pool.blocking import call

__all__ = ["snapshot_together"]

PAUSE_TIMEOUT_S: Final = 5.0


async def snapshot_together(
    targets: Mapping[Path, Path], runtime: Runtime, pauses: PauseRegistry
) -> float:
    """Create a read-only snapshot of each subvolume at its target; return the pause in seconds.

    Raises:
        DrayError: The snapshots may be missing or inconsistent. No container is left paused.
    """
    if len(targets) == 1:
        await _create_snapshots(targets)
        return 0.0
    directories = [str(subvolume / "data") for subvolume in targets]
    data_root = (await runtime.info()).data_root
    paused_s, problem = 0.0, ""
    async with pauses.lock:
        writers, cgroups = await locate_writers(runtime, pauses, directories, data_root)
        if writers:
            async with (
                pauses.register(writers) as pause,
                start_freezer(pause.record, PAUSE_TIMEOUT_S) as freezer,
            ):
                await call(btrfs.sync, next(iter(targets)))  # leaves little for the pause
                is_frozen = False
                with contextlib.suppress(TimeoutError):  # the guard is stopped or stuck
                    async with asyncio.timeout(2 * PAUSE_TIMEOUT_S):
                        is_frozen = await freezer.freeze(cgroups, pause.to_json())
                if is_frozen:
                    await _create_snapshots(targets)
                report = await freezer.thaw()
            paused_s = report.paused_s
            if report.thawed_container:
                problem = f"{report.thawed_container} exited or was resumed during the pause"
            elif report.has_timed_out or not is_frozen:
                problem = f"they did not finish within a pause of {PAUSE_TIMEOUT_S:g} s"
        else:
            await _create_snapshots(targets)
        known = {(writer.container_id, writer.pid) for writer in writers}
        for writer in (await locate_writers(runtime, pauses, directories, data_root))[0]:
            if (writer.container_id, writer.pid) not in known:
                problem = f"{writer.name} started meanwhile"
    if problem:
        raise FailedPrecondition(f"no consistent snapshots: {problem}", retryable=True)
    return paused_s


async def _create_snapshots(targets: Mapping[Path, Path]) -> None:
    def create_all() -> None:
        for source, target in targets.items():
            btrfs.create_snapshot(source, target, is_read_only=True)

    await call(create_all)
