"""Makes new TCP connections wait while a service's last container is replaced or woken.

Nothing is queued: a client retransmits its SYN until it gets a response. nftables drops the SYNs to
a container that is gone, and the refusals of one that is starting. So a port that listens is always
reachable, also before its container is ready.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Final

from dray.clock import Clock
from dray.errors import DrayError
from dray.model import AttemptState
from dray.names import TaskId
from dray.node.agent.core.assignment import AssignedTasks
from dray.node.agent.core.container_request import AttemptSpec
from dray.node.agent.core.held_connections import (
    HOLD_TIMEOUT_S,
    StandIn,
    has_waiting_clients,
    is_client_of,
    make_stand_in,
    review_stand_in,
)
from dray.node.agent.core.task import TaskState
from dray.node.agent.tasks.task_table import TaskTable
from dray.node.core.usable_endpoints import EndpointStatus, classify_endpoint, is_ready
from dray.node.interfaces import NodeNetwork, ViewSource
from dray.node.runtime.interface import Runtime
from dray.node.system.signals import ChangeSignal
from dray.utils.polling import poll

POLL_INTERVAL_S: Final = 0.2
FIRST_REQUEST_S: Final = 0.2  # for the last accepted clients to send their request
CLIENT_POLL_INTERVAL_S: Final = 0.05
CLIENT_STOP_TIMEOUT_S: Final = 30.0  # half of what a volume operation allows beyond grace periods
WITHDRAWAL_S: Final = 5.0  # until no node leads to a withdrawn stand-in any more


class ConnectionHolder:
    """The holds of this node. A restart of the daemon ends them."""

    def __init__(
        self,
        tasks: TaskTable,
        network: NodeNetwork,
        gossip: ViewSource,
        runtime: Runtime,
        clock: Clock,
    ) -> None:
        self._tasks = tasks
        self._network = network
        self._gossip = gossip
        self._runtime = runtime
        self._clock = clock
        self.stand_ins: tuple[StandIn, ...] = ()
        self._absent_until_s: dict[str, float] = {}  # by address
        self._starting: dict[TaskId, tuple[TaskState, float]] = {}  # with the deadline
        self._written: tuple[frozenset[str], frozenset[str]] = (frozenset(), frozenset())
        self._added = ChangeSignal()

    async def wait_for_stopping_clients(
        self, work: AttemptSpec, get_spec: Callable[[TaskState], AttemptSpec]
    ) -> None:
        """Keep a stopping server open until the clients that pause with it have exited.

        Otherwise their last requests would wait for its successor, and use up their grace period.
        """
        async for _ in poll(self._clock, CLIENT_POLL_INTERVAL_S, CLIENT_STOP_TIMEOUT_S):
            if not self.has_stopping_clients(work, get_spec):
                return

    def has_stopping_clients(
        self, work: AttemptSpec, get_spec: Callable[[TaskState], AttemptSpec]
    ) -> bool:
        """Return whether the last task of one of a server's clients is stopping on this node."""
        return _is_held(work) and any(
            state.state is AttemptState.STOPPING
            and is_client_of(get_spec(state).spec_entry, work.spec_entry)
            and not self._has_other_replica(state)
            for state in self._tasks.states.values()
        )

    def _has_other_replica(self, state: TaskState) -> bool:
        for other in self._gossip.view().endpoints(state.slot.service_key):
            local = self._tasks.states.get(other.endpoint.task_id)  # gossip lags behind its stop
            is_stopping = local is not None and local.state is AttemptState.STOPPING
            if not is_stopping and classify_endpoint(other)[0] is EndpointStatus.READY:
                return True
        return False

    async def hold_before_stop(self, work: AttemptSpec, state: TaskState) -> bool:
        """Hold a stopping server's new connections if a successor follows; return whether."""
        if state.is_wanted or not _is_held(work):
            return False
        stand_in = make_stand_in(state, self._gossip.view(), self._clock.monotonic_s())
        if stand_in is None or not await self._is_listening(state):
            return False
        if state.address not in self._absent_until_s:  # the stop may be retried
            self.stand_ins += (stand_in,)
            self._absent_until_s[state.address] = self._clock.monotonic_s() + WITHDRAWAL_S
            self._tasks.changed.notify()
        await self._write()
        if await self._may_have_connections(state):
            await self._clock.sleep(FIRST_REQUEST_S)
        return True

    async def _may_have_connections(self, state: TaskState) -> bool:
        with contextlib.suppress(DrayError):  # then it is unknown
            if (container := await self._runtime.inspect(state.container_id)) and container.pid:
                return await self._network.count_connections(container.pid) > 0
        return True

    async def hold_before_start(self, work: AttemptSpec) -> None:
        """Hold connections to a container's closed ports, if clients are waiting for it."""
        state, view = self._tasks.states[work.task.task_id], self._gossip.view()
        if has_waiting_clients(state, view, sleeps=work.spec_entry.sleeps, is_held=_is_held(work)):
            self._starting[state.task_id] = (state, self._clock.monotonic_s() + HOLD_TIMEOUT_S)
        if self._absent_until_s.pop(state.address, None) is not None:  # a full node reuses it
            self.stand_ins = tuple(s for s in self.stand_ins if s.endpoint.address != state.address)
            self._tasks.changed.notify()
        await self._write()

    async def run(self, get_assigned: Callable[[], AssignedTasks | None]) -> None:
        """End the holds that are over, until cancelled."""
        while True:
            if not self._absent_until_s and not self._starting:
                await self._added.wait(self._added.version)
            await self._clock.sleep(POLL_INTERVAL_S)
            if (assigned := get_assigned()) is not None:
                self._review_stand_ins(assigned)
            for task_id, hold in list(self._starting.items()):
                if not await self._is_starting(*hold) and self._starting[task_id] is hold:
                    del self._starting[task_id]
            await self._write()

    def _review_stand_ins(self, assigned: AssignedTasks) -> None:
        now_s, view = self._clock.monotonic_s(), self._gossip.view()
        before, states = self.stand_ins, self._tasks.states.values()
        reviewed = (review_stand_in(stand_in, assigned, states, view, now_s) for stand_in in before)
        self.stand_ins = tuple(filter(None, reviewed))
        self._absent_until_s = {
            **{address: end_s for address, end_s in self._absent_until_s.items() if end_s > now_s},
            **{stand_in.endpoint.address: now_s + WITHDRAWAL_S for stand_in in before},
        }
        if len(self.stand_ins) < len(before):
            self._tasks.changed.notify()

    async def _is_starting(self, first: TaskState, deadline_at_s: float) -> bool:
        state = self._tasks.states.get(first.task_id)
        if state is None or state.version > (first.attempt, AttemptState.RUNNING):
            return False
        if self._clock.monotonic_s() > deadline_at_s:
            return False
        is_published_ready = any(
            view.endpoint.task_id == state.task_id and is_ready(view.endpoint)
            for view in self._gossip.view().endpoints(state.slot.service_key)
        )
        # Without a health check and declared ports, it is ready before it listens.
        return not (is_published_ready and await self._is_listening(state))

    async def _is_listening(self, state: TaskState) -> bool:
        with contextlib.suppress(DrayError):  # it has just exited
            container = await self._runtime.inspect(state.container_id)
            if container is not None and container.pid:
                return await self._network.is_listening(container.pid)
        return False

    async def _write(self) -> None:
        starting = frozenset(state.address for state, _ in self._starting.values())
        wanted = (frozenset(self._absent_until_s), starting)
        if wanted != self._written:
            self._written = wanted
            self._added.notify()
            with contextlib.suppress(DrayError):  # the network reports it, and writes it later
                await self._network.hold_connections(*wanted)


def _is_held(work: AttemptSpec) -> bool:
    return work.task.slot.service in work.project_parts.held_services
