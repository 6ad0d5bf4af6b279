"""Sends the node's status reports (tasks, usage, faults, volumes, probe results) to the leader.

Each kind of report has its own loop. A new stream starts with complete reports (`is_complete`),
followed by deltas. Each loop remembers what it has sent on this stream, so restarting the loops
resends everything.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final, Protocol

from dray.clock import Clock, sleep_in_step
from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.cluster.node_messages import (
    AttemptReports,
    EvidenceReport,
    FaultReport,
    NodeVolume,
    OrphanReport,
    PullProgress,
    Up,
    UsageReport,
    VolumeReport,
)
from dray.errors import DeadlineExceeded, DrayError, Unavailable
from dray.model import (
    AttemptReport,
    AttemptState,
    NodeCapacity,
    NodeUsage,
    SlotKey,
    TaskUsage,
    has_data,
)
from dray.names import TaskId
from dray.node.agent.agent import Agent
from dray.node.agent.core.task import TaskState
from dray.node.interfaces import Discovery
from dray.node.runtime import interface as runtime_interface
from dray.node.runtime.core.volumes import (
    LABEL_VOLUME_KEY,
    LABEL_VOLUME_PROJECT,
    is_adopted,
    is_from_compose,
    read_last_used_unix_s,
)
from dray.node.runtime.interface import Runtime, Volume
from dray.node.system.faults import FaultRegistry
from dray.node.system.signals import wait_at_most
from dray.node.volumes.inventory.files import has_lasting_database
from dray.node.volumes.inventory.inspector import DataInspector
from dray.node.volumes.inventory.written_files import has_files
from dray.node.volumes.pool.runtime import list_host_paths, list_unreadable_volumes
from dray.utils.concurrency import wait_for_first
from dray.views import Orphan, SecondServer

# After a message; changes within this time are the next one.
ATTEMPT_REPORT_DEBOUNCE_S: Final = 0.01
PROBE_REPORT_DEBOUNCE_S: Final = 0.02
USAGE_REPORT_INTERVAL_S: Final = 5.0
PULL_REPORT_INTERVAL_S: Final = 1.0
VOLUME_REPORT_INTERVAL_S: Final = 60.0
UNREADABLE_REPORT_INTERVAL_S: Final = 5.0  # the pool may be mounted late
SERVER_CHECK_TIMEOUT_S: Final = 2.0
# Below the write lease, so that the loss which a failover states covers files that were not seen.
EMPTY_VOLUME_POLL_INTERVAL_S: Final = 2.0

SendToLeader = Callable[[Up], Awaitable[None]]
"""Sends one message to the leader."""
ReportLoop = Callable[[SendToLeader], Coroutine[None, None, None]]

FILES_PER_POLL: Final = 8  # so many of the image's files in a volume are checked for an edit


class UsageSource(Protocol):
    """Provides the latest measurements of the host and its tasks."""

    def capacity(self) -> NodeCapacity:
        """Return the host's capacity for tasks, as last measured."""
        ...

    def node_usage(self) -> NodeUsage:
        """Return the host's usage, as last measured."""
        ...

    def task_usages(self) -> tuple[TaskUsage, ...]:
        """Return the usage of each task, as last measured."""
        ...


class StatusReporter:
    """Runs the report loops of one stream."""

    def __init__(
        self,
        agent: Agent,
        discovery: Discovery,
        runtime: Runtime,
        monitor: UsageSource,
        faults: FaultRegistry,
        clock: Clock,
    ) -> None:
        self._agent = agent
        self._discovery = discovery
        self._runtime = runtime
        self._monitor = monitor
        self._faults = faults
        self._clock = clock
        self.feature_loops: list[ReportLoop] = []

    async def run(self, send: SendToLeader) -> None:
        """Send everything, then what changes, until cancelled."""
        async with asyncio.TaskGroup() as group:
            for loop in (
                self._report_attempts,
                self._report_pull_progress,
                self._report_orphans,
                self._report_usage,
                self._report_faults,
                self._report_probe_results,
                self._report_volumes,
                self._send_lease_requests,
                *self.feature_loops,
            ):
                group.create_task(loop(send), name="report")

    async def _report_attempts(self, send: SendToLeader) -> None:
        tasks = self._agent.tasks
        sent: dict[TaskId, AttemptReport] | None = None
        sent_started: tuple[TaskId, ...] = ()
        number = -1
        while True:
            number = await tasks.reports_changed.wait(number)
            current = {
                task_id: report
                for task_id, report in tasks.reports.items()
                if task_id not in tasks.orphan_ids
            }
            before = sent or {}
            changed = [r for task_id, r in current.items() if before.get(task_id) != r]
            forgotten = sorted(before.keys() - current.keys())
            started = tasks.list_started_kept_tasks()
            if sent is None or changed or forgotten or started != sent_started:
                await send(self._build_attempt_reports(sent is None, changed, forgotten))
            sent, sent_started = current, started
            await self._clock.sleep(ATTEMPT_REPORT_DEBOUNCE_S)

    def _build_attempt_reports(
        self,
        is_complete: bool = False,
        attempts: Sequence[AttemptReport] = (),
        forgotten: Sequence[TaskId] = (),
    ) -> AttemptReports:
        pulls = tuple(
            to_pull_progress_message(*pull) for pull in self._agent.pull_progress_by_image.items()
        )
        now_unix_s, started = self._clock.unix_s(), self._agent.tasks.list_started_kept_tasks()
        return AttemptReports(
            is_complete, tuple(attempts), tuple(forgotten), pulls, now_unix_s, started
        )

    async def _report_pull_progress(self, send: SendToLeader) -> None:
        had_pulls = False
        while True:
            await sleep_in_step(self._clock, PULL_REPORT_INTERVAL_S)
            has_pulls = bool(self._agent.pull_progress_by_image)
            if has_pulls or had_pulls:  # the end of the last one is reported as well
                await send(self._build_attempt_reports())
            had_pulls = has_pulls

    async def _report_orphans(self, send: SendToLeader) -> None:
        tasks = self._agent.tasks
        sent: object = ()
        number = -1
        while True:
            number = await tasks.reports_changed.wait(number)
            orphans = tuple(
                Orphan(task_id, tasks.states[task_id].slot, tasks.reports[task_id])
                for task_id in sorted(tasks.orphan_ids)
                if task_id in tasks.reports
            )
            if orphans != sent:
                await send(OrphanReport(orphans))
                sent = orphans

    async def _report_usage(self, send: SendToLeader) -> None:
        tasks_sent: dict[TaskId, TaskUsage] = {}
        node_sent: NodeUsage | None = None
        capacity_sent: NodeCapacity | None = None
        for number in itertools.count():
            tasks = {usage.task_id: usage for usage in self._monitor.task_usages()}
            node, capacity = self._monitor.node_usage(), self._monitor.capacity()
            # A task that is gone can only be reported by a complete list.
            is_complete = number == 0 or not tasks_sent.keys() <= tasks.keys()
            changed = [u for t, u in tasks.items() if is_complete or tasks_sent.get(t) != u]
            message = UsageReport(
                is_complete,
                None if node == node_sent else node,
                tuple(changed),
                None if capacity == capacity_sent else capacity,
            )
            if message != UsageReport(False):
                await send(message)
            tasks_sent, node_sent, capacity_sent = tasks, node, capacity
            await self._clock.sleep(USAGE_REPORT_INTERVAL_S)

    async def _report_faults(self, send: SendToLeader) -> None:
        faults, damaged, replaced = self._faults, self._agent.damaged, self._agent.replaced
        while True:
            versions = [
                (part.changed, part.changed.version) for part in (faults, damaged, replaced)
            ]
            containers = damaged.reported, faults.list_conflicts(), replaced.reported
            programs = faults.uncovered_programs
            await send(FaultReport(tuple(faults.list_faults()), *containers, programs))
            await wait_for_first(*(signal.wait(version) for signal, version in versions))

    async def _report_probe_results(self, send: SendToLeader) -> None:
        number = -1
        while True:
            await send(EvidenceReport(True, tuple(self._discovery.evidence())))
            await self._clock.sleep(PROBE_REPORT_DEBOUNCE_S)
            number = await self._discovery.wait_evidence(number)

    async def _send_lease_requests(self, send: SendToLeader) -> None:
        singletons = self._agent.singletons
        singletons.force_lease_request()
        while True:
            await send(await singletons.wait_for_next_request())

    async def _report_volumes(self, send: SendToLeader) -> None:
        sent: object = None
        listed: tuple[NodeVolume, ...] | None = None
        unreadable: frozenset[str] = frozenset()
        inspector = AnonymousVolumeInspector(self._runtime, self._agent.list_slot_tasks)
        data = DataInspector(self._runtime, self._clock)
        servers: tuple[SecondServer, ...] = ()
        check_at_s = 0.0
        while True:
            cluster_id = self._agent.cluster_id
            assert cluster_id is not None
            number = self._agent.volumes_changed.version  # first, or a change meanwhile is missed
            assigned, adopter = self._agent.assigned, self._agent.volume_keeping.adopter
            projects = tuple(assigned.projects.values()) if assigned else ()
            try:
                volumes = await adopter.adopt_and_list(cluster_id, projects)
            except Unavailable, DeadlineExceeded:  # the engine is down; the last list stays valid
                volumes = None
            listed = listed if volumes is None else tuple(map(_to_node_volume, volumes))
            if listed is not None:
                dispensable = await inspector.list_dispensable(listed)
                if volumes is not None:
                    unreadable = await list_unreadable_volumes(self._runtime, volumes)
                databases = await inspector.list_databases(dispensable)
                # Not before the first report, nor for each of many new volumes.
                if sent is not None and self._clock.monotonic_s() >= check_at_s:
                    check_at_s = self._clock.monotonic_s() + VOLUME_REPORT_INTERVAL_S / 2
                    # The last result stays until the next check.
                    with contextlib.suppress(DrayError, TimeoutError):
                        servers = await self._list_second_servers(data)
                    await _find_named_databases(data, listed)
                databases |= {name for name, _ in data.database_volumes}
                marked = (
                    replace(
                        v,
                        is_dispensable=v.name in dispensable,
                        is_unused=v.name in inspector.unused,
                        has_database=v.name in databases,
                        is_unreadable=v.name in unreadable,
                    )
                    for v in listed
                )
                paths = list_host_paths(self._runtime)
                report = VolumeReport(True, tuple(marked), second_servers=servers, host_paths=paths)
                if report != sent:
                    await send(report)
                    sent = report
            interval_s = UNREADABLE_REPORT_INTERVAL_S if unreadable else VOLUME_REPORT_INTERVAL_S
            await wait_at_most(self._wait_for_volume_change(number, inspector), interval_s)

    async def _list_second_servers(self, data: DataInspector) -> tuple[SecondServer, ...]:
        entries = {
            task_id: self._agent.get_attempt_spec(state).spec_entry
            for task_id, state in self._agent.tasks.states.items()
            if state.state is AttemptState.RUNNING
        }
        async with asyncio.timeout(SERVER_CHECK_TIMEOUT_S):
            return await data.list_second_servers(
                {
                    key
                    for key, e in entries.items()
                    if has_data(e.template.container) and not e.is_job
                },
                {key for key, entry in entries.items() if entry.confinement is not None},
            )

    async def _wait_for_volume_change(
        self, number: int, inspector: AnonymousVolumeInspector
    ) -> None:
        while True:
            try:
                async with asyncio.timeout(
                    EMPTY_VOLUME_POLL_INTERVAL_S if inspector.empty else None
                ):
                    await self._agent.volumes_changed.wait(number)
            except TimeoutError:
                if not await inspector.has_new_files():
                    continue
            return


def to_pull_progress_message(
    reference: str, progress: runtime_interface.PullProgress
) -> PullProgress:
    """Convert the progress of an image pull to the message for the leader."""
    total_bytes = progress.bytes_total if progress.has_sizes else 0
    return PullProgress(reference, progress.bytes_done, total_bytes)


def _to_node_volume(volume: Volume) -> NodeVolume:
    labels = dict(volume.labels)
    return NodeVolume(
        labels.get(LABEL_VOLUME_PROJECT, ""),
        labels.get(LABEL_VOLUME_KEY, ""),
        volume.name,
        volume.driver,
        volume.created_unix_s,
        read_last_used_unix_s(volume),
        is_adopted=is_adopted(volume),
        is_from_compose=is_from_compose(volume),
        is_local_plugin=volume.is_local_plugin,
    )


async def _find_named_databases(data: DataInspector, volumes: Iterable[NodeVolume]) -> None:
    named = {(v.name, v.created_unix_s) for v in volumes if parse_anonymous_key(v.key) is None}
    with contextlib.suppress(DrayError, TimeoutError):  # the next check tries again
        async with asyncio.timeout(SERVER_CHECK_TIMEOUT_S):
            await data.find_database_volumes(named)


class AnonymousVolumeInspector:
    """Looks into the node's anonymous volumes. Whatever it cannot check counts as data.

    Attributes:
        empty: The directories of those without written files, by name.
        unused: The names of those that their slot now runs without.
    """

    def __init__(
        self, runtime: Runtime, list_slot_tasks: Callable[[SlotKey], Sequence[TaskState]]
    ) -> None:
        self._runtime = runtime
        self._list_slot_tasks = list_slot_tasks
        self._directories: dict[str, str] = {}
        self._used_unix_s: Mapping[str, float] = {}
        self._unchanged: dict[str, dict[str, int]] = {}
        self.empty: Mapping[str, str] = {}
        self.unused: set[str] = set()

    async def list_dispensable(self, volumes: Sequence[NodeVolume]) -> set[str]:
        """Return the names of those that have no files, or that their slot now runs without."""
        slots = {
            volume.name: SlotKey(volume.project, key.service, key.slot)
            for volume in volumes
            if (key := parse_anonymous_key(volume.key)) is not None
        }
        known = self._directories = {n: d for n, d in self._directories.items() if n in slots}
        for name in slots.keys() - known.keys():
            with contextlib.suppress(DrayError):  # in doubt, the volume is kept
                known[name] = await self._runtime.find_volume_directory(name)
        self._used_unix_s = {volume.name: volume.used_unix_s for volume in volumes}
        self._unchanged = {name: {} for name in known}
        self.empty = await asyncio.to_thread(self._filter_empty, known) if known else {}
        self.unused = {name for name, slot in slots.items() if await self._is_unused(name, slot)}
        return {*self.empty, *self.unused}

    async def list_databases(self, dispensable: set[str]) -> set[str]:
        """Return the names of the other anonymous volumes that have a database."""
        paths = {n: path for n, path in self._directories.items() if path and n not in dispensable}
        names = (name for name, path in paths.items() if has_lasting_database(path))
        return await asyncio.to_thread(set, names) if paths else set()

    async def has_new_files(self) -> bool:
        """Return whether one of the empty volumes has got a file; the engine is not asked.

        A new file is noticed at once. The image's files take turns, which saves most of the time.
        """
        for files in self._unchanged.values():
            for path in list(files)[:FILES_PER_POLL]:
                del files[path]
        return await asyncio.to_thread(self._filter_empty, self.empty) != self.empty

    async def _is_unused(self, name: str, slot: SlotKey) -> bool:
        """Return whether a slot runs without a volume, such as that of an earlier image."""
        tasks = [task for task in self._list_slot_tasks(slot) if not task.is_finished]
        if len(tasks) != 1 or tasks[0].state is not AttemptState.RUNNING:
            return False
        try:  # the mounts of a container never change
            container = await self._runtime.inspect(tasks[0].container_id, seen_within_s=3_600.0)
        except DrayError:  # in doubt, the volume is kept
            return False
        return container is not None and all(mount.name != name for mount in container.volumes)

    def _filter_empty(self, directories: Mapping[str, str]) -> dict[str, str]:
        return {
            name: path
            for name, path in directories.items()
            if path and not has_files(path, self._used_unix_s[name], self._unchanged[name])
        }
