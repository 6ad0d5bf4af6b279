"""Polls the ports of running containers, and records in their tasks whether they serve."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from itertools import compress
from typing import Final, Protocol

from dray.clock import Clock
from dray.daemon.log import Logger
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
from dray.node.runtime.interface import Container, Runtime

_RETRY_INTERVAL_S: Final = 1.0
_CONNECT_INTERVAL_S: Final = 2.0
_CONNECTED_PORTS_MAX: Final = 16


class PortProbe(Protocol):
    """Finds out on which ports a container can be reached."""

    async def read_listeners(self, pid: int) -> Listeners:
        """Return the listeners of the container with this process; raises `DrayError`."""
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
    """

    task_id: TaskId
    container_id: str
    changed_at_s: float
    connected_at_s: float
    entry: TaskSpecEntry | None = None
    poller: asyncio.Task[None] | None = None
    container: Container | None = None
    listeners: Listeners = field(default_factory=Listeners)
    forwarded: frozenset[int] = frozenset()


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
        watches: dict[str, _Watch] = {}
        version = -1
        async with asyncio.TaskGroup() as group:
            while True:
                version = await self._tasks.changed.wait(version)
                running = {
                    state.container_id: state
                    for state in self._tasks.states.values()
                    if state.state is AttemptState.RUNNING
                }
                for container_id in watches.keys() - running.keys():
                    _cancel_poller(watches.pop(container_id))
                for container_id, state in running.items():
                    if container_id not in watches:
                        now_s = self._clock.monotonic_s()
                        watches[container_id] = _Watch(state.task_id, container_id, now_s, now_s)
                    watch, entry = watches[container_id], get_entry(state)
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
        if not (image_ports or list_file_ports(entry)):
            return None
        await self._find_forwarded_ports(watch, probe)
        listeners = await probe.read_listeners(container.pid)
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
            has_health_check=state.health is not Health.NONE,
        )
        check = check_ports(state.ports, entry, seen)
        self._record(watch, check)
        return compute_poll_interval_s(check, seen.unchanged_s)

    async def _find_forwarded_ports(self, watch: _Watch, probe: PortProbe) -> None:
        """Connect to the missing ports now and then. One that accepts is not tried again."""
        state, now_s = self._get_state(watch), self._clock.monotonic_s()
        if state is None or not state.address or state.ports.report is None:
            return
        if now_s >= watch.connected_at_s + _CONNECT_INTERVAL_S:
            watch.connected_at_s = now_s
            ports = state.ports.report.missing[:_CONNECTED_PORTS_MAX]
            results = await asyncio.gather(*(probe.can_connect(state.address, p) for p in ports))
            watch.forwarded |= set(compress(ports, results))

    def _get_state(self, watch: _Watch) -> TaskState | None:
        state = self._tasks.states.get(watch.task_id)
        if state is None or state.state is not AttemptState.RUNNING:
            return None
        return state if state.container_id == watch.container_id else None

    def _record(self, watch: _Watch, check: PortCheck) -> None:
        if (state := self._get_state(watch)) is not None and state.ports != check:
            self._tasks.replace_state(replace(state, ports=check))


def _cancel_poller(watch: _Watch) -> None:
    if watch.poller is not None:
        watch.poller.cancel()
