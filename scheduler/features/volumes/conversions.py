"""Starts the conversions that are due, those of one project together, and retries failed ones."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from dray.scheduler.features.volumes.core.intents import (
    explain_busy_conversion,
    explain_failed_conversion,
    is_conversion_due,
)
from dray.scheduler.features.volumes.core.operations import Kind
from dray.scheduler.features.volumes.runner import Runner
from dray.scheduler.planning.replication.groups import VolumeGroup
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.store.core.volume_records import VolumeOperation
from dray.utils.backoff import Backoff

START_INTERVAL_S: Final = 5.0
BACKOFF: Final = Backoff(first_s=15.0, max_s=900.0)
BACKOFF_AFTER_STOP: Final = Backoff(first_s=60.0, max_s=6 * 3_600.0)
_VOLUMES_MAX: Final = 64  # that are converted together; a transaction has at most 128 writes


@dataclass(slots=True)
class _Timers:
    """When a project's next conversions start; times are monotonic.

    Attributes:
        start_at_s: Any of them.
        retry_at_s: Those that have failed; None: that is yet to be chosen.
        delay_s: The last back-off.
    """

    start_at_s: float = 0.0
    retry_at_s: float | None = None
    delay_s: float = 0.0


class Conversions:
    """The conversions of one term."""

    def __init__(self, runner: Runner) -> None:
        self._runner = runner
        self._clock = runner.term.clock
        self._timers: dict[str, _Timers] = {}

    def list_due(
        self, view: ReplicationView, groups: Sequence[VolumeGroup]
    ) -> Iterator[list[VolumeGroup]]:
        """Yield the groups of each project whose conversions can start now."""
        by_project = defaultdict(list)
        for group in groups:
            if group.needs_conversion:
                by_project[group.key.project].append(group)
        self._timers = {name: self._timers.get(name, _Timers()) for name in by_project}
        # The project that has waited longest comes first.
        for name in sorted(by_project, key=lambda name: self._timers[name].start_at_s):
            if due := self._choose(view, by_project[name], self._timers[name]):
                yield due

    def _choose(
        self, view: ReplicationView, groups: Sequence[VolumeGroup], timers: _Timers
    ) -> list[VolumeGroup]:
        now_s = self._clock.monotonic_s()
        groups = [group for group in groups if is_conversion_due(view, group)]
        if any(group.is_held or _has_operation(group) for group in groups):
            return []  # the project waits for a backup too, rather than pause twice
        failed = list(filter(explain_failed_conversion, groups))
        if not failed:
            timers.retry_at_s, timers.delay_s = None, 0.0
        elif timers.retry_at_s is None:
            has_held = any(item.has_held for g in failed for item in _list_last_conversions(g))
            backoff = BACKOFF_AFTER_STOP if has_held else BACKOFF
            timers.delay_s = backoff.step_after_s(timers.delay_s)
            timers.retry_at_s = now_s + timers.delay_s
        if timers.retry_at_s is not None and now_s < timers.retry_at_s:
            groups = [group for group in groups if group not in failed]
        # One attempt is made beside a job or an update: a volume that its node has created in the
        # pool only needs to be recorded.
        if explain_busy_conversion(view, groups):
            groups = [
                g for g in groups if not any(item.error for item in _list_last_conversions(g))
            ]
        due: list[VolumeGroup] = []
        for group in groups if now_s >= timers.start_at_s else ():
            if not due or sum(len(g.volumes) for g in (*due, group)) <= _VOLUMES_MAX:
                due.append(group)
        return due

    async def start(self, groups: Sequence[VolumeGroup]) -> None:
        """Store the conversions of one project's groups; they stop their services together."""
        timers = self._timers.setdefault(groups[0].key.project, _Timers())
        timers.start_at_s = self._clock.monotonic_s() + START_INTERVAL_S
        intent = VolumeOperation(kind=Kind.CONVERT, is_automatic=True)
        await self._runner.start_together([(group.keys, intent) for group in groups])
        if any(map(explain_failed_conversion, groups)):
            timers.retry_at_s = None


def _has_operation(group: VolumeGroup) -> bool:
    return any(volume.pin.running_operation for volume in group.volumes)


def _list_last_conversions(group: VolumeGroup) -> list[VolumeOperation]:
    operations = filter(None, (volume.pin.operation for volume in group.volumes))
    return [operation for operation in operations if operation.kind == Kind.CONVERT]
