"""Starts the backups, verifications, repairs and expiries that are due, during a leader term."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from dray.clock import sleep_in_step
from dray.compose.project.extensions.schedule import expand_shorthand
from dray.daemon.failures import log_failure
from dray.errors import DeadlineExceeded, DrayError, ErrorCode
from dray.model import ONLY_BY_HAND, NodeCondition
from dray.names import NodeId
from dray.scheduler.features.volumes.backups.cluster_state import ClusterStateBackups
from dray.scheduler.features.volumes.backups.operations import BackupOperations, expire_backups
from dray.scheduler.features.volumes.core.backups.damage import (
    has_damage,
    is_repair_due,
    needs_trial,
    resolve_verification_schedule,
)
from dray.scheduler.features.volumes.core.backups.first import is_first_backup_due
from dray.scheduler.features.volumes.core.backups.history import RunSlot, is_due, is_slow, may_start
from dray.scheduler.features.volumes.core.backups.images import are_images_due
from dray.scheduler.features.volumes.core.backups.status import (
    find_status,
    list_missing_target_events,
    list_unscheduled_statuses,
)
from dray.scheduler.features.volumes.core.backups.volumes import (
    PolicyVolume,
    list_policy_volumes,
    list_saved_together,
)
from dray.scheduler.features.volumes.core.operations import Kind, VolumeBusy, raise_if_failed
from dray.scheduler.features.volumes.runner import Runner
from dray.scheduler.planning.jobs.schedule import Schedule
from dray.scheduler.planning.reconcile.data.copies import is_node_lost
from dray.scheduler.planning.reconcile.data.member_sets import MemberSet, find_set
from dray.scheduler.planning.reconcile.data.users import list_services
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.events import EventDraft
from dray.scheduler.store.core.keys import backup_status_key
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.core.volume_records import (
    BackupStatus,
    BackupTargetRecord,
    VolumeOperation,
)
from dray.scheduler.store.interface import Delete, Operation, Put
from dray.views import BackupSelection, RunHistory

POLL_INTERVAL_S: Final = 2.0
RECONNECT_GRACE_S: Final = 30.0  # of a term: nodes that have not connected yet are no failure
EXPIRY_DELAY_MAX_S: Final = 3_600.0  # then backups wait, so that a busy target still expires
EXPIRY_OVERDUE_S: Final = 86_400.0  # then a target that is never free is reported
EXPIRY_RETRY_INTERVAL_S: Final = 3_600.0
VERIFICATION_RETRIES_MAX: Final = 2  # each downloads a whole backup
REPAIR_INTERVAL_MIN_S: Final = 300.0  # it stays due if its result cannot be stored
IMAGES_INTERVAL_MIN_S: Final = 30.0  # their run stays due if its result cannot be stored
_REMEMBERED_RUNS_MAX: Final = 10_000  # the latest ones; volumes come and go
_STATUS_WRITES_MAX: Final = 50  # in one poll


@dataclass(frozen=True, slots=True)
class _Run:
    """A run that is due; the one with the lowest `last_unix_s` has waited longest."""

    name: tuple[str, ...]
    target: str
    node_id: NodeId | None
    last_unix_s: float
    start: Callable[[], Awaitable[object]]
    volume: PolicyVolume | None = None
    began_s: float = 0.0  # monotonic; set when it starts
    sets: frozenset[MemberSet] = frozenset()
    is_background: bool = False  # see `RunSlot`; it has no `volume`

    def to_slot(self, now_s: float) -> RunSlot:
        """Return what it occupies."""
        project = self.volume.key.project if self.volume else ""
        age_s = now_s - self.began_s
        return RunSlot(project, self.target, self.node_id, age_s, self.sets, self.is_background)


class BackupLoop:
    """The schedule of one term."""

    def __init__(
        self, operations: BackupOperations, cluster: ClusterStateBackups, runner: Runner
    ) -> None:
        self._operations = operations
        self._cluster = cluster
        self._runner = runner
        self._clock = operations.environment.clock
        self._began_s = self._clock.monotonic_s()
        self._running: dict[tuple[str, ...], _Run] = {}
        # Even if a result cannot be stored, its run is not repeated before its next time.
        self._started_unix_s: dict[tuple[str, ...], float] = {}
        self._changed_since_s: dict[str, float] = {}
        self._expiry_began_s: dict[str, float] = {}
        self._warned: set[EventDraft] = set()

    async def run(self) -> None:
        """Poll until cancelled."""
        operations = self._operations
        async with asyncio.TaskGroup() as group:
            while True:
                await sleep_in_step(self._clock, POLL_INTERVAL_S)
                with log_failure(operations.environment.log, "backups not scheduled", DrayError):
                    snapshot = operations.environment.mirror.snapshot
                    await self._warn_of_missing_targets(snapshot)
                    if snapshot.backup_targets or snapshot.backup_statuses:
                        await operations.results.commit(self._list_status_changes)
                        await self._start_due_runs(group)

    async def _warn_of_missing_targets(self, snapshot: Snapshot) -> None:
        """Record an event for each policy without a target, once per term."""
        events = list(list_missing_target_events(snapshot))
        self._warned.intersection_update(events)
        new = [event for event in events if event not in self._warned][:_STATUS_WRITES_MAX]
        if new:
            await self._operations.results.commit(lambda _: ((), new))
            self._warned.update(new)

    def _list_status_changes(
        self, snapshot: Snapshot
    ) -> tuple[Sequence[Operation], Sequence[EventDraft]]:
        """Give each new policy a status, which records its start, and remove those of old ones."""
        volumes = list_policy_volumes(snapshot)
        gone = snapshot.backup_statuses.keys() - {volume.key for volume in volumes}
        gone -= list_unscheduled_statuses(snapshot).keys()
        # The backups of data that outlives its project still count after the next `up`.
        gone = {k for k in gone if k.project in snapshot.projects or k not in snapshot.volume_pins}
        if snapshot.protection is not None:  # the default would try these again
            statuses = snapshot.backup_statuses
            gone = {k for k in gone if not (statuses[k].is_file and list_services(snapshot, k))}
        changes: list[Operation] = [
            Delete(backup_status_key(key.project, key.volume)) for key in sorted(gone)
        ]
        for volume in volumes:
            target = snapshot.backup_targets.get(volume.policy.target)
            if target is None or volume.pin is None:
                continue
            now_s = self._clock.unix_s()
            status = find_status(snapshot, volume) or BackupStatus(
                volume.key.project, volume.key.volume, target.spec.url, now_s
            )
            if not status.weekly_since_unix_s:  # or an upgrade would make all of them due at once
                status = replace(status, weekly_since_unix_s=now_s)
                changes.append(
                    Put(backup_status_key(volume.key.project, volume.key.volume), encode(status))
                )
        return changes[:_STATUS_WRITES_MAX], ()

    async def _start_due_runs(self, group: asyncio.TaskGroup) -> None:
        snapshot = self._operations.environment.mirror.snapshot
        targets, now_s = snapshot.backup_targets, self._clock.monotonic_s()
        held = {name for name, target in targets.items() if await self._expire(group, target)}
        snapshot = self._operations.environment.mirror.snapshot
        due_runs = self._list_due_runs(snapshot)
        for due in sorted(due_runs, key=lambda run: (run.is_background, run.last_unix_s)):
            users = list_services(snapshot, due.volume.key) if due.volume else ()
            sets = (find_set(snapshot, key) for key in users)
            run = replace(due, sets=frozenset(filter(None, sets)))
            running = [other.to_slot(now_s) for other in self._running.values()]
            if (
                run.name in self._running
                or run.target in held
                or not may_start(run.to_slot(now_s), running)
                or (run.volume and run.volume.pin and run.volume.pin.running_operation)
            ):
                continue
            self._running[run.name] = replace(run, began_s=now_s)
            group.create_task(self._execute(run), name="scheduled backup")

    async def _execute(self, run: _Run) -> None:
        started_s = self._clock.unix_s()
        try:
            await run.start()
        except VolumeBusy:  # it stays due
            return
        except DrayError as error:  # its result is stored
            self._operations.environment.log.warning(
                "scheduled run failed", run=" ".join(run.name), error=str(error)
            )
        except Exception as error:
            self._operations.environment.log.error(
                "scheduled run crashed", run=" ".join(run.name), exc_info=error
            )
        finally:
            del self._running[run.name]
        self._started_unix_s.pop(run.name, None)
        self._started_unix_s[run.name] = started_s
        if len(self._started_unix_s) > _REMEMBERED_RUNS_MAX:
            del self._started_unix_s[next(iter(self._started_unix_s))]

    async def _operate(self, kind: Kind, volume: PolicyVolume, target: BackupTargetRecord) -> None:
        """Store a backup or a verification, and wait for its end.

        Raises:
            VolumeBusy: Another operation has one of the volumes, or has interrupted this one.
        """
        runner, snapshot = self._runner, self._operations.environment.mirror.snapshot
        keys = list_saved_together(snapshot, volume) if kind is Kind.BACKUP else [volume.key]
        selection = BackupSelection(target=target.name)
        intent = VolumeOperation(kind=kind, is_automatic=True, label=volume.label, backup=selection)
        try:
            ended = await runner.follow(volume.key, await runner.start(keys, intent))
        except DrayError as error:
            raise VolumeBusy(error.message) from error
        if ended.error and ended.error.code == ErrorCode.ABORTED.value and not ended.is_cancelled:
            raise VolumeBusy(ended.error.message)
        raise_if_failed(ended)

    def _is_in_hook(self, run: _Run) -> bool:
        """Return whether a run waits for a hook, during which it does not use its repository."""
        pins = self._operations.environment.mirror.snapshot.volume_pins
        progress = self._runner.find_progress(pins.get(run.volume.key)) if run.volume else None
        return progress is not None and progress.step.endswith(" hook")

    async def _expire(self, group: asyncio.TaskGroup, target: BackupTargetRecord) -> bool:
        """Start a target's expiry if it is due and possible; return whether other runs wait.

        restic needs the repository to itself. Runs wait for that only if it will be free soon.
        """
        activity, name, now_s = self._operations.activity, target.name, self._clock.monotonic_s()
        runs = [run for run in self._running.values() if run.target == name]
        slots = [run.to_slot(now_s) for run in runs]
        users = [
            slot
            for run, slot in zip(runs, slots, strict=True)
            if not (is_slow(slot) and self._is_in_hook(run))
        ]
        has_manual_users = activity.users_by_target[name] > len(runs)
        if (expiry := activity.expiry_tasks.get(name)) is not None:
            if users:  # a hook has ended, and its backup waits for restic's lock
                expiry.cancel()
            return True
        began_s = self._expiry_began_s.get(name, self._began_s)
        is_failing = bool(target.expiries.failures)
        is_retry_due = is_failing and now_s - began_s >= EXPIRY_RETRY_INTERVAL_S
        # Until a damaged target is repaired, nobody knows which of its backups are whole.
        if target.damage or (name not in activity.changed_targets and not is_retry_due):
            return False
        if users or has_manual_users:
            waited_s = now_s - self._changed_since_s.setdefault(name, now_s)
            if waited_s >= EXPIRY_OVERDUE_S and not is_failing:
                error = DeadlineExceeded("the target has been in use for a day without a break")
                await self._operations.results.record_expiry(target, error)
            is_free_soon = not has_manual_users and not any(map(is_slow, users))
            return is_free_soon and waited_s >= EXPIRY_DELAY_MAX_S
        activity.changed_targets.discard(name)
        self._changed_since_s.pop(name, None)
        self._expiry_began_s[name] = now_s

        def finish(task: asyncio.Task[None]) -> None:
            del activity.expiry_tasks[name]
            if task.cancelled():
                activity.changed_targets.add(name)

        task = group.create_task(expire_backups(self._operations, target), name="backup expiry")
        activity.expiry_tasks[name] = task
        task.add_done_callback(finish)
        return True

    def _list_due_runs(self, snapshot: Snapshot) -> Iterator[_Run]:
        nodes = self._operations.repositories.observe_nodes()
        is_new_term = self._clock.monotonic_s() - self._began_s < RECONNECT_GRACE_S
        if is_new_term and any(
            node_id not in nodes or nodes[node_id].condition is NodeCondition.UNKNOWN
            for node_id in snapshot.nodes
        ):
            return
        for target in snapshot.backup_targets.values():
            name, history = ("cluster backup", target.name), target.cluster_backups
            schedule = target.spec.cluster_schedule
            is_lost = schedule and target.lacks_state and self._is_first_since_repair(name, target)
            if is_lost or self._is_due(name, schedule, "", history, 0.0):
                start = partial(self._cluster.back_up, target, _ignore)
                yield _Run(name, target.name, None, history.succeeded_unix_s, start)
            yield from self._list_repairs(target)
            yield from self._list_image_runs(target)
        for volume in list_policy_volumes(snapshot):
            if volume.pin is not None and (status := find_status(snapshot, volume)) is not None:
                target = snapshot.backup_targets[volume.policy.target]
                yield from self._list_volume_runs(
                    snapshot, volume, volume.pin.node_id, target, status
                )

    def _list_image_runs(self, target: BackupTargetRecord) -> Iterator[_Run]:
        images, name = self._operations.images, ("image backup", target.name)
        started_s, now_s = self._started_unix_s.get(name, 0.0), self._clock.unix_s()
        is_recent = abs(now_s - started_s) < IMAGES_INTERVAL_MIN_S
        is_lost = target.lacks_images and self._is_first_since_repair(name, target)
        is_wanted = is_lost or (are_images_due(target, now_s) and not is_recent)
        if is_wanted and not images.is_saving(target):
            start = partial(images.save, target, _ignore)
            yield _Run(name, target.name, None, started_s, start, is_background=True)

    def _is_first_since_repair(self, name: tuple[str, ...], target: BackupTargetRecord) -> bool:
        """Return whether a run has not started since a repair; it is then retried as usual."""
        repaired_s = target.repairs.succeeded_unix_s
        return self._started_unix_s.get(name, 0.0) < repaired_s <= self._clock.unix_s()

    def _list_repairs(self, target: BackupTargetRecord) -> Iterator[_Run]:
        repairs, name, now_s = (
            self._operations.repairs,
            ("repair", target.name),
            self._clock.unix_s(),
        )
        is_recent = abs(now_s - self._started_unix_s.get(name, 0.0)) < REPAIR_INTERVAL_MIN_S
        if is_repair_due(target, now_s) and not (is_recent or repairs.is_running(target)):
            start = partial(repairs.repair, target, _ignore)
            yield _Run(name, target.name, None, 0.0, start, is_background=True)

    def _list_volume_runs(
        self,
        snapshot: Snapshot,
        volume: PolicyVolume,
        node_id: NodeId,
        target: BackupTargetRecord,
        status: BackupStatus,
    ) -> Iterator[_Run]:
        policy, since_s = volume.policy, status.since_unix_s
        name, history = ("backup", volume.display_name), status.backups
        is_first_due = self._started_unix_s.get(name, 0.0) < since_s and is_first_backup_due(
            snapshot, volume, status, self._clock.unix_s()
        )
        if is_first_due or self._is_due(name, policy.schedule, policy.timezone, history, since_s):
            start = partial(self._operate, Kind.BACKUP, volume, target)
            last_s = max(history.succeeded_unix_s, history.failed_unix_s)
            yield _Run(name, target.name, node_id, last_s, start, volume)
        name, history = ("verification", volume.display_name), status.verifications
        retries_max = 0 if has_damage(status) else VERIFICATION_RETRIES_MAX
        cluster_id = snapshot.cluster.cluster_id
        schedule, since_s = resolve_verification_schedule(cluster_id, volume, status)
        if not status.backups.succeeded_unix_s or not self._is_due(
            name, schedule, policy.timezone, history, since_s, retries_max
        ):
            return
        last_s = max(history.succeeded_unix_s, history.failed_unix_s)
        if needs_trial(volume, status):
            start = partial(self._operate, Kind.VERIFY, volume, target)
            yield _Run(name, target.name, node_id, last_s, start, volume)
        elif not is_node_lost(snapshot, self._operations.repositories.observe_nodes(), node_id):
            verify, newest = self._operations.verify, BackupSelection()
            read = partial(verify, volume, target, newest, _ignore, only_reads=True)
            yield _Run(name, target.name, node_id, last_s, read, is_background=True)

    def _is_due(
        self,
        name: tuple[str, ...],
        schedule: str,
        timezone: str,
        history: RunHistory,
        since_unix_s: float,
        retries_max: int | None = None,
    ) -> bool:
        try:
            return schedule not in ("", ONLY_BY_HAND) and is_due(
                Schedule.parse(expand_shorthand(schedule), timezone),
                history,
                since_unix_s=max(since_unix_s, self._started_unix_s.get(name, 0.0)),
                now_unix_s=self._clock.unix_s(),
                retries_max=retries_max,
            )
        except DrayError:  # this manager lacks the time zone: a backup in UTC is better than none
            return bool(timezone) and self._is_due(
                name, schedule, "", history, since_unix_s, retries_max
            )


def _ignore(_: object) -> None:
    """Drop the progress or result of a run that nobody watches."""
