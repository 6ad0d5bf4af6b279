"""Keeps the mirrors of servers' read-only directories up to date.

The server reads its directory into a version, which goes to the nodes whose tasks mount it and to a
few others. While the server is away, the latest version that any node has takes its place.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from dray.clock import sleep_in_step
from dray.cluster.mirrors import name_mirror
from dray.errors import DrayError
from dray.model import ServerDirectory
from dray.names import NodeId, TaskId
from dray.scheduler.features.directories.core import (
    HOLDERS_MIN,
    MirrorUsers,
    list_mirror_users,
    list_mounting_tasks,
)
from dray.scheduler.features.directories.distribution import POLL_INTERVAL_S, RECHECK_INTERVAL_S
from dray.scheduler.nodes.core.directories import Version, rank_holders
from dray.scheduler.nodes.directories import (
    ask_mirror,
    copy_version,
    list_ready_nodes,
)
from dray.scheduler.state.environment import SchedulerEnvironment
from dray.views import DirectoryAction, DirectoryReport, MirrorState

REFRESH_INTERVAL_S: Final = 5.0
_IDLE_FACTOR: Final = 10  # the pause after reading a large directory, as a multiple of that time
_REFRESH_INTERVAL_MAX_S: Final = 300.0
_FAILURES_BEFORE_WARNING: Final = 3  # a file may change while it is read
_CONCURRENT_REFRESHES_MAX: Final = 16
_NODES_ASKED_MAX: Final = 50


async def inspect_server_directory(
    environment: SchedulerEnvironment, directory: ServerDirectory
) -> DirectoryReport:
    """Return what a server's directory contains, or why that is unknown."""
    node_id = environment.mirror.snapshot.node_names.get(directory.node)
    if node_id is None:
        return DirectoryReport(directory.node, mirror=MirrorState(is_missing=True))
    if node_id not in list_ready_nodes(environment):
        return DirectoryReport(directory.node, problem="the node is not ready")
    try:
        state = await ask_mirror(
            environment, node_id, directory, DirectoryAction.CHECK, MirrorState()
        )
    except DrayError as error:
        return DirectoryReport(directory.node, problem=error.message)
    return DirectoryReport(directory.node, mirror=state)


async def list_outdated_services(
    environment: SchedulerEnvironment, project: str, services: Collection[str]
) -> tuple[str, ...]:
    """Return the services with a container that started with a file that its server has replaced.

    Raises:
        DrayError: A node that is ready has not responded.
    """
    outdated: set[str] = set()
    mounting = list_mounting_tasks(environment.mirror.snapshot, project, services)
    for directory, tasks in mounting.items():
        outdated |= await _find_outdated(environment, directory, tasks)
    return tuple(sorted(outdated))


async def _find_outdated(
    environment: SchedulerEnvironment,
    directory: ServerDirectory,
    tasks: Mapping[NodeId, Mapping[TaskId, str]],
) -> set[str]:
    ready, outdated = set(list_ready_nodes(environment)), set[str]()
    server = environment.mirror.snapshot.node_names.get(directory.node)
    if server is None or server not in ready:
        return outdated

    async def check(node_id: NodeId, state: MirrorState) -> MirrorState:
        services = tasks.get(node_id, {})
        state = replace(state, task_ids=tuple(services), finds_outdated=True)
        state = await ask_mirror(environment, node_id, directory, DirectoryAction.LOCATE, state)
        outdated.update(name for task_id, name in services.items() if task_id in state.task_ids)
        return state

    age_s = (await check(server, MirrorState())).file_age_s
    others = sorted(tasks.keys() & ready - {server})[:_NODES_ASKED_MAX]
    if age_s > 0 and others:
        state = await ask_mirror(
            environment, server, directory, DirectoryAction.ADOPT, MirrorState()
        )
        checks = [check(n, replace(state, file_age_s=age_s)) for n in others if state.digest]
        for result in await asyncio.gather(*checks, return_exceptions=True):
            if isinstance(result, BaseException) and not outdated:
                raise result
    return outdated


class MirroredDirectory:
    """What the leader knows about the mirrors of one directory."""

    def __init__(self, environment: SchedulerEnvironment, directory: ServerDirectory) -> None:
        """Start without knowing any version."""
        self._environment, self._directory = environment, directory
        self._latest = MirrorState()
        self._asked: set[NodeId] = set()
        self._confirmed: dict[NodeId, tuple[MirrorState, float]] = {}  # with its expiry
        self.poll_duration_s = 0.0  # how long the server took to read the directory

    async def refresh(self, users: MirrorUsers) -> str:
        """Bring the latest version to the nodes; return a problem, or nothing."""
        environment, directory = self._environment, self._directory
        ready = set(list_ready_nodes(environment))
        server = environment.mirror.snapshot.node_names.get(directory.node)
        others = rank_holders(name_mirror(directory), (n for n in ready if n != server))
        targets = {*others[: HOLDERS_MIN - 1], *(users.keys() & ready)}
        unasked = {*others[:_NODES_ASKED_MAX], *targets} - self._asked
        await asyncio.gather(*map(self._learn_version, unasked))
        problem = ""
        if server is None:
            problem = "the node was removed"
        elif server in ready:
            started_s = environment.clock.monotonic_s()
            problem = await self._capture(server)
            self.poll_duration_s = environment.clock.monotonic_s() - started_s
            if not problem:
                targets.discard(server)
        self._confirmed = {n: item for n, item in self._confirmed.items() if n in targets}
        if not self._latest.digest:
            return problem
        updates = (
            self._update(node_id, replace(self._latest, task_ids=users.get(node_id, ())))
            for node_id in sorted(targets)
        )
        return next(filter(None, (problem, *await asyncio.gather(*updates))), "")

    async def _learn_version(self, node_id: NodeId) -> None:
        with contextlib.suppress(DrayError):  # the next refresh asks again
            state = await self._ask(node_id, DirectoryAction.LOCATE, MirrorState())
            self._latest = max(self._latest, state, key=lambda item: item.sequence)
            self._asked.add(node_id)

    async def _capture(self, server: NodeId) -> str:
        try:
            state = await self._ask(server, DirectoryAction.ADOPT, self._latest)
        except DrayError as error:
            return error.message
        if state.is_missing:
            return "it no longer exists"
        self._latest = state
        return ""

    async def _update(self, node_id: NodeId, state: MirrorState) -> str:
        now_s = self._environment.clock.monotonic_s()
        confirmed, expiry_s = self._confirmed.get(node_id, (None, 0.0))
        if confirmed == state and now_s < expiry_s:
            return ""
        if node_id not in self._asked:  # it may have a later version
            return "a node has not reported its version"
        try:
            version = Version(name_mirror(self._directory), state.digest)
            server = self._environment.mirror.snapshot.node_names.get(self._directory.node)
            await copy_version(
                self._environment, version, node_id, is_mirror=True, first_source=server
            )
            await self._ask(node_id, DirectoryAction.UPDATE, state)
        except DrayError as error:
            # The nodes with this version may all be gone; then the next best one must be found.
            self._latest, self._asked = MirrorState(), set()
            record = self._environment.mirror.snapshot.nodes.get(node_id)
            return f"{record.name if record else node_id}: {error.message}"
        self._confirmed[node_id] = state, now_s + RECHECK_INTERVAL_S
        return ""

    async def _ask(
        self, node_id: NodeId, action: DirectoryAction, state: MirrorState
    ) -> MirrorState:
        return await ask_mirror(self._environment, node_id, self._directory, action, state)


@dataclass(slots=True)
class _Schedule:
    """When a directory is refreshed next; a change of its `users` does not wait for that."""

    mirrors: MirroredDirectory
    users: MirrorUsers = field(default_factory=dict)
    due_at_s: float = 0.0
    failures: int = 0


class Mirroring:
    """Refreshes all mirrors during one term."""

    def __init__(
        self, environment: SchedulerEnvironment, warn: Callable[[str], Awaitable[None]]
    ) -> None:
        """`warn` records an event."""
        self._environment, self._warn = environment, warn
        self._inputs: tuple[object, ...] = ()
        self._users: dict[ServerDirectory, MirrorUsers] = {}
        self._schedules: dict[ServerDirectory, _Schedule] = {}
        self._running: set[ServerDirectory] = set()

    async def run(self) -> None:
        """Poll until cancelled."""
        async with asyncio.TaskGroup() as group:
            while True:
                await sleep_in_step(self._environment.clock, POLL_INTERVAL_S)
                for directory in self._list_due()[: _CONCURRENT_REFRESHES_MAX - len(self._running)]:
                    self._running.add(directory)
                    schedule = self._schedules[directory]
                    schedule.users = self._users[directory]
                    group.create_task(self._refresh(directory, schedule), name="mirror refresh")

    def _list_due(self) -> list[ServerDirectory]:
        environment, snapshot = self._environment, self._environment.mirror.snapshot
        inputs = (snapshot.services, snapshot.assignments, snapshot.nodes)
        if list(map(id, inputs)) != list(map(id, self._inputs)):
            self._inputs, self._users = inputs, list_mirror_users(snapshot)
            self._schedules = {
                directory: self._schedules.get(directory)
                or _Schedule(MirroredDirectory(environment, directory))
                for directory in self._users
            }
        now_s = environment.clock.monotonic_s()
        due = (
            directory
            for directory, schedule in self._schedules.items()
            if schedule.due_at_s <= now_s or schedule.users != self._users[directory]
        )
        return sorted(set(due) - self._running, key=lambda item: self._schedules[item].due_at_s)

    async def _refresh(self, directory: ServerDirectory, schedule: _Schedule) -> None:
        clock = self._environment.clock
        try:
            problem = await schedule.mirrors.refresh(schedule.users)
        finally:
            self._running.discard(directory)
        idle_s = min(schedule.mirrors.poll_duration_s * _IDLE_FACTOR, _REFRESH_INTERVAL_MAX_S)
        schedule.due_at_s = clock.monotonic_s() + max(REFRESH_INTERVAL_S, idle_s)
        schedule.failures = schedule.failures + 1 if problem else 0
        if schedule.failures == _FAILURES_BEFORE_WARNING:
            await self._warn(
                f"the mirrors of {directory.path} on {directory.node} are not updated: {problem}"
            )
