"""Waits until data has its replicas and a verified backup, or says what prevents that."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.workflows.storage.first_backups import secure_backup
from dray.cli.workflows.storage.unprotected import report_unprotected
from dray.client import Client
from dray.clock import Clock, SystemClock
from dray.cluster.protection_gaps import describe_gap, lacks_only_a_node
from dray.errors import DeadlineExceeded, Unavailable
from dray.model import ONLY_BY_HAND
from dray.utils.polling import poll
from dray.utils.terminal_text import escape_line, hides_progress
from dray.views import DataProtection, ReplicatedVolume

POLL_INTERVAL_S: Final = 1.0
PROGRESS_INTERVAL_MIN_S: Final = 15.0  # between a project's lines; it grows with the wait
PROGRESS_INTERVAL_MAX_S: Final = 600.0
OBSTACLE_AFTER_S: Final = 20.0  # without any progress; until then, a problem may be an old one


@dataclass(frozen=True, slots=True)
class _Result:
    """What a volume has or lacks, of its replicas or of its backup."""

    name: str
    text: str
    is_met: bool


class _Progress:
    """Prints a few lines for each project: the longer the wait, the fewer."""

    def __init__(self, context: Context, clock: Clock) -> None:
        self._stream, self._clock = context.err, clock
        self._began_s = clock.monotonic_s()
        self._due_at_s: dict[str, float] = {}

    def show(self, project: str, line: str) -> None:
        """Print a line, unless the project's last one is recent."""
        now_s = self._clock.monotonic_s()
        if now_s >= self._due_at_s.get(project, now_s) and not hides_progress(self._stream):
            interval_s = max(now_s - self._began_s, PROGRESS_INTERVAL_MIN_S)
            self._due_at_s[project] = now_s + min(interval_s, PROGRESS_INTERVAL_MAX_S)
            print(escape_line(line), file=self._stream, flush=True)


async def wait_until_protected(
    client: Client,
    context: Context,
    projects: Sequence[str],
    timeout_s: float,
    clock: Clock | None = None,
) -> ExitCode:
    """Wait for the replicas, then for verified backups, and print a line for each volume."""
    clock = clock or SystemClock()
    deadline_s, progress = clock.monotonic_s() + timeout_s, _Progress(context, clock)
    reply = await client.get_protection(projects)
    waits = [
        _VolumeWait(data)
        for data in reply.data
        if data.node and (data.copies > 1 or data.needs_conversion)
    ]
    is_settled = await _wait_for_replicas(client, projects, waits, progress, clock, timeout_s)
    results = [_Result(wait.name, wait.gap or wait.success, not wait.gap) for wait in waits]
    saved = {data.project for data in reply.data if data.backup_target}
    if saved and is_settled:
        backups, is_settled = await _wait_for_backups(client, saved, progress, clock, deadline_s)
        results += backups
    with contextlib.suppress(Unavailable, DeadlineExceeded):  # the earlier response stands
        reply = await client.get_protection(projects)  # a backup may have found a single file
    notes = [
        _Result(f"{data.project}/{data.volume}", "; ".join(data.gaps), is_met=True)
        for data in reply.data
        if data.copies == 1 and data.gaps
    ]
    _print_results(context, [*notes, *results])
    status = report_unprotected(context, reply)
    if reply.omitted:
        context.warn(f"warning: {reply.omitted} more were not awaited: choose projects with -p")
    if not is_settled:
        context.warn("the wait has timed out; run `dray cluster protect --wait` to continue it")
        return ExitCode.TIMED_OUT
    return status if all(result.is_met for result in results) else ExitCode.REFUSED


def _print_results(context: Context, results: Sequence[_Result]) -> None:
    texts: dict[str, list[str]] = {}
    for result in results:
        texts.setdefault(result.name, []).append(result.text)
    lines = [f"{name}: {'; '.join(parts)}" for name, parts in texts.items()]
    for line in lines or ["No volume is to be replicated or backed up."]:
        print(escape_line(line), file=context.out if context.is_table else context.err)


async def _wait_for_replicas(
    client: Client,
    projects: Sequence[str],
    waits: Sequence[_VolumeWait],
    progress: _Progress,
    clock: Clock,
    timeout_s: float,
) -> bool:
    """Update the waits; return whether all have settled in time."""
    by_key = {(wait.data.project, wait.data.name): wait for wait in waits}
    async for elapsed_s in poll(clock, POLL_INTERVAL_S, timeout_s):
        try:
            listed = (await client.list_replicated_volumes("")).volumes
            if any(wait.data.copies == 1 for wait in waits):
                for data in (await client.get_protection(projects)).data:
                    if wait := by_key.get((data.project, data.name)):
                        wait.data = data
        except Unavailable, DeadlineExceeded:  # the leader changes
            continue
        volumes = {(volume.project, volume.name): volume for volume in listed}
        for key, wait in by_key.items():
            if text := wait.update(volumes.get(key), elapsed_s):
                progress.show(wait.data.project, f"{wait.name}: {text}")
        if all(wait.is_settled for wait in waits):
            return True
    return False


async def _wait_for_backups(
    client: Client, projects: set[str], progress: _Progress, clock: Clock, deadline_s: float
) -> tuple[list[_Result], bool]:
    """Return the result of each volume with a schedule, and whether all have one in time."""
    waiting = [
        volume
        for volume in (await client.list_protected_volumes("")).volumes
        if volume.project in projects and volume.node and volume.schedule != ONLY_BY_HAND
    ]
    results = []
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(deadline_s - clock.monotonic_s()):
            while waiting:
                project, label = waiting[0].project, waiting[0].volume
                name = f"{project}/{label}"
                progress.show(project, f"{name}: waiting for a verified backup")
                if (gap := await secure_backup(client, clock, project, label)) is not None:
                    results.append(_Result(name, gap or "backed up and verified", not gap))
                del waiting[0]
    for volume in waiting:
        name = f"{volume.project}/{volume.volume}"
        results.append(_Result(name, "it has no verified backup yet", is_met=False))
    return results, not waiting


class _VolumeWait:
    """What has been seen of one volume.

    Attributes:
        data: How it should be protected.
        gap: What it lacks; empty: nothing.
        success: What it has otherwise.
        is_settled: Further waiting would not change that.
    """

    def __init__(self, data: DataProtection) -> None:
        self.name = f"{data.project}/{data.volume}"
        self.gap, self.success, self.is_settled = "its state is not known", "", False
        self.data = data
        self._activity, self._active_at_s = "", 0.0

    def update(self, volume: ReplicatedVolume | None, elapsed_s: float) -> str:
        """Note its present state, and return what it waits for; empty: nothing."""
        is_plain = self.data.copies == 1
        if (is_plain or volume is None) and not self.data.needs_conversion:
            self.success = "it is a plain volume again" if is_plain else "it has no data yet"
            self.gap, self.is_settled = "", True
            return ""
        self.gap, activity = describe_gap(volume), volume.activity if volume else ""
        is_armed = volume is not None and volume.is_failover_armed
        if is_plain:
            self.gap = (volume and volume.problem) or "it has not left its storage pool yet"
        elif self.data.volume_loss_max_s and not is_armed:
            self.gap = self.gap or "it would not fail over yet"
        notes = "; ".join(self.data.gaps) or "its failover waits for `dray volume failover`"
        self.success = "failover ready" if is_armed else f"replicated; {notes}"
        has_problem = volume is not None and bool(volume.problem)
        if activity != self._activity or not has_problem:
            self._activity, self._active_at_s = activity, elapsed_s
        is_stuck = elapsed_s - self._active_at_s >= OBSTACLE_AFTER_S
        self.is_settled = not self.gap or is_stuck or (not is_plain and lacks_only_a_node(volume))
        return self.gap and (activity or self.gap)
