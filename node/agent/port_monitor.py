"""Polls the ports of running containers, and records in their tasks whether they serve."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from itertools import compress
from typing import Final, Protocol

from dray.clock import Clock
from dray.daemon.log import Logger
from dray.data.databases import is_store
from dray.errors import DrayError
from dray.model import AttemptState, Health, TaskSpecEntry
from dray.names import TaskId
from dray.node.agent.core.port_check import (
    NO_CHECK,
    PortCheck,
    PortObservation,
    check_ports,
    compute_poll_interval_s,
    list_file_ports,
)
from dray.node.agent.core.task import TaskState
from dray.node.agent.tasks.task_table import TaskTable
from dray.node.core.listeners import Listeners, parse_tcp_ports
from dray.node.core.socket_table import (
    SocketTable,
    StallWatch,
    advance_stall_watch,
    has_accepted,
    is_same_listener,
)
from dray.node.runtime.interface import Container, Runtime

_RETRY_INTERVAL_S: Final = 1.0
_CONNECT_INTERVAL_S: Final = 2.0
_CONNECTED_PORTS_MAX: Final = 16
_STALL_POLL_INTERVAL_S: Final = 2.0
_USE_MEMORY_S: Final = 900.0  # a port counts as used for this long after a connection


class PortProbe(Protocol):
    """Finds out on which ports a container can be reached."""

    async def read_listeners(self, pid: int) -> Listeners:
        """Return the listeners of the container with this process; raises `DrayError`."""
        ...

    async def read_sockets(self, pid: int) -> SocketTable | None:
        """Return its queues and connections, or None if they are unknown; raises `DrayError`."""
        ...

    async def offer_connection(self, pid: int, port: int) -> None:
        """Put an empty connection into a port's queue, unless that is needless or risky."""
        ...

    async def can_connect(self, address: str, port: int) -> bool:
        """Return whether a container accepts a connection."""
        ...


@dataclass(slots=True)
class _Watch:
    """What is known of one container; times are monotonic.

    Attributes:
        forwarded: Ports that accept connections without a socket in its namespace, as with a NAT
            rule or a sandboxed runtime.
        accepted: Ports on which it has accepted a connection.
        table: Its sockets at the last check, while some port is not in `accepted`.
    """

    task_id: TaskId
    container_id: str
    started_unix_s: float
    changed_at_s: float
    connected_at_s: float
    entry: TaskSpecEntry | None = None
    poller: asyncio.Task[None] | None = None
    container: Container | None = None
    listeners: Listeners = field(default_factory=Listeners)
    forwarded: frozenset[int] = frozenset()
    accepted: frozenset[int] = frozenset()
    table: SocketTable = field(default_factory=SocketTable)
    used_at_s_by_port: dict[int, float] = field(default_factory=dict)
    stall: StallWatch | None = None


class PortMonitor:
    """Polls each container by itself, so that a slow one delays no other."""

    def __init__(
        self,
        tasks: TaskTable,
        runtime: Runtime,
        probe: PortProbe | None,
        clock: Clock,
        log: Logger,
    ) -> None:
        """Without a probe, every container serves as soon as it starts."""
        self._tasks = tasks
        self._runtime = runtime
        self._probe = probe
        self._clock = clock
        self._log = log

    async def run(self, get_entry: Callable[[TaskState], TaskSpecEntry]) -> None:
        """Follow the running tasks and their specs until cancelled."""
        watches: dict[tuple[str, float], _Watch] = {}
        version = -1
        async with asyncio.TaskGroup() as group:
            while True:
                version = await self._tasks.changed.wait(version)
                running = {
                    (state.container_id, state.started_unix_s): state
                    for state in self._tasks.states.values()
                    if state.state is AttemptState.RUNNING
                }
                for run in watches.keys() - running.keys():
                    _cancel_poller(watches.pop(run))
                for run, state in running.items():
                    if run not in watches:
                        now_s = self._clock.monotonic_s()
                        watches[run] = _Watch(state.task_id, *run, now_s, now_s)
                    watch, entry = watches[run], get_entry(state)
                    if entry is not watch.entry and entry != watch.entry:
                        _cancel_poller(watch)
                        watch.poller = group.create_task(self._poll(watch, entry), name="ports")
                    watch.entry = entry

    async def _poll(self, watch: _Watch, entry: TaskSpecEntry) -> None:
        while self._probe is not None and entry.expected_ports is not None:
            try:
                interval_s = await self._check(watch, entry, self._probe)
            except DrayError as error:  # it has just exited, or the engine is away
                self._log.debug("cannot read ports", task=watch.task_id, error=str(error))
                watch.container, interval_s = None, _RETRY_INTERVAL_S
            if interval_s is None:
                break
            await self._clock.sleep(interval_s)
        self._record(watch, NO_CHECK)

    async def _check(self, watch: _Watch, entry: TaskSpecEntry, probe: PortProbe) -> float | None:
        """Check once, and return the time until the next check; None: it declares no port."""
        container = watch.container or await self._runtime.inspect(watch.container_id)
        if container is None or not container.pid:
            return _RETRY_INTERVAL_S
        watch.container, image_ports = container, parse_tcp_ports(container.exposed_ports)
        declared, state = image_ports | list_file_ports(entry), self._get_state(watch)
        if not declared or state is None:
            return None
        listeners = await probe.read_listeners(container.pid)
        await self._find_forwarded_ports(watch, probe, listeners)
        has_health_check = state.health is not Health.NONE
        ports = frozenset() if has_health_check else listeners.public & declared
        unaccepted: frozenset[int] = frozenset()
        if state.ports.has_been_server and not has_health_check:
            await self._watch_connections(watch, entry, probe, ports, state.ports)
        elif ports:
            unaccepted = await _find_unaccepted_ports(watch, entry, probe, ports)
        is_counting = entry.expected_ports is not None and entry.expected_ports.counts_unanswered
        table = await probe.read_sockets(container.pid) if is_counting else None
        watch.forwarded -= listeners.public
        listeners = replace(listeners, public=listeners.public | watch.forwarded)
        now_s, state = self._clock.monotonic_s(), self._get_state(watch)
        if state is None:
            return None
        if listeners != watch.listeners:
            watch.listeners, watch.changed_at_s = listeners, now_s
        seen = PortObservation(
            listeners,
            image_ports,
            age_s=max(0.0, self._clock.unix_s() - state.started_unix_s),
            unchanged_s=now_s - watch.changed_at_s,
            has_health_check=has_health_check,
            unaccepted=unaccepted,
            used=frozenset(watch.used_at_s_by_port),
            stalled_s=watch.stall.stalled_s if watch.stall else 0.0,
            is_restarted=state.attempt > 1,
            unanswered=_count_unanswered(table, entry, declared) if table else 0,
            queued=table.count_queued(declared) if table else 0,
        )
        check = check_ports(state.ports, entry, seen)
        self._record(watch, check)
        interval_s = compute_poll_interval_s(check, seen.unchanged_s)
        return min(interval_s, _STALL_POLL_INTERVAL_S) if watch.stall or table else interval_s

    async def _watch_connections(
        self,
        watch: _Watch,
        entry: TaskSpecEntry,
        probe: PortProbe,
        ports: frozenset[int],
        check: PortCheck,
    ) -> None:
        """Record which ports of a server are used and whether it answers, where that matters."""
        assert watch.container is not None, watch.task_id
        assert entry.expected_ports is not None, watch.task_id
        may_stall = entry.expected_ports.has_slow_successor or check.is_stalled
        always_needed = {port.target for port in entry.ports}.union(entry.route_ports)
        optional = ports - always_needed if len(ports) > 1 else frozenset()
        table = await probe.read_sockets(watch.container.pid) if may_stall or optional else None
        if table is None:
            watch.stall = None
            return
        now_s = self._clock.monotonic_s()
        used = {item.port for item in table.connections.values() if not item.is_from_loopback}
        times = watch.used_at_s_by_port | dict.fromkeys(used & optional, now_s)
        watch.used_at_s_by_port = {
            port: at_s for port, at_s in times.items() if now_s - at_s < _USE_MEMORY_S
        }
        stall = watch.stall or StallWatch(table, now_s, now_s)
        stall = advance_stall_watch(stall, table, now_s, was_stalled=check.is_stalled)
        watch.stall = stall if may_stall else None

    async def _find_forwarded_ports(
        self, watch: _Watch, probe: PortProbe, listeners: Listeners
    ) -> None:
        """Connect to the missing ports now and then. One that accepts is not tried again."""
        state, now_s = self._get_state(watch), self._clock.monotonic_s()
        if state is None or not state.address or state.ports.report is None:
            return
        if now_s >= watch.connected_at_s + _CONNECT_INTERVAL_S:
            watch.connected_at_s = now_s
            ports = sorted(set(state.ports.report.missing) - listeners.public)[
                :_CONNECTED_PORTS_MAX
            ]
            results = await asyncio.gather(*(probe.can_connect(state.address, p) for p in ports))
            watch.forwarded |= set(compress(ports, results))

    def _get_state(self, watch: _Watch) -> TaskState | None:
        state = self._tasks.states.get(watch.task_id)
        if state is None or state.state is not AttemptState.RUNNING:
            return None
        run = (state.container_id, state.started_unix_s)
        return state if run == (watch.container_id, watch.started_unix_s) else None

    def _record(self, watch: _Watch, check: PortCheck) -> None:
        if (state := self._get_state(watch)) is not None and state.ports != check:
            self._tasks.replace_state(replace(state, ports=check))


async def _find_unaccepted_ports(
    watch: _Watch, entry: TaskSpecEntry, probe: PortProbe, listening: frozenset[int]
) -> frozenset[int]:
    """Return the ports whose queues do not move. Each new listener is offered one connection."""
    assert watch.container is not None, watch.task_id
    pid = watch.container.pid
    ports = frozenset(sorted(listening)[:_CONNECTED_PORTS_MAX]) - watch.accepted
    table = await probe.read_sockets(pid) if ports else None
    if table is None:
        return frozenset()
    before = watch.table
    if new_ports := [port for port in ports if not is_same_listener(port, before, table)]:
        # A database would log or count the connection as a failed login.
        if not is_store(entry.template.container, listening):
            for port in new_ports:
                await probe.offer_connection(pid, port)
        before, table = table, await probe.read_sockets(pid) or table
    watch.accepted |= {port for port in ports if has_accepted(port, before, table)}
    unaccepted = ports - watch.accepted
    watch.table = table if unaccepted else SocketTable()
    return unaccepted


def _count_unanswered(table: SocketTable, entry: TaskSpecEntry, declared: frozenset[int]) -> int:
    if entry.route_ports:
        return table.count_unanswered(entry.route_ports)
    return table.count_unanswered_excess(declared)  # no proxy counts the responses


def _cancel_poller(watch: _Watch) -> None:
    if watch.poller is not None:
        watch.poller.cancel()
