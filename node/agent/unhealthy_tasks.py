"""Restarts the node's unhealthy containers when it is their turn; see `core.restart_queue`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from dray.clock import Clock
from dray.model import AttemptState, Health, ServiceKey
from dray.names import NodeId, TaskId, slot_name
from dray.node.agent.core.restart_queue import (
    Ticket,
    draw_ticket,
    encode_tickets,
    is_turn_over,
    list_peer_tickets,
    list_tickets_ahead,
    ticket_fact_name,
)
from dray.node.agent.core.stop_gate import Keep, decide_unhealthy_stop
from dray.node.agent.core.task import TaskState
from dray.node.agent.core.task_events import RestartReviewed
from dray.node.agent.tasks.task_table import TaskTable
from dray.node.interfaces import Discovery

POLL_INTERVAL_S: Final = 0.5  # while a task has a ticket
SETTLE_S: Final = 2.0  # until tickets that other nodes drew at the same time have arrived


@dataclass(frozen=True, slots=True)
class _HeldTicket:
    """A ticket, with the attempt and the time at which it was drawn or its turn began."""

    service: ServiceKey
    ticket: Ticket
    attempt: int
    since_s: float


class UnhealthyTaskController:
    """The tickets of this node's tasks. They are not stored: a new daemon draws them again."""

    def __init__(
        self,
        tasks: TaskTable,
        get_budget: Callable[[TaskState], int | None],
        wake: Callable[[TaskId], None],
        discovery: Discovery,
        node_id: NodeId,
        clock: Clock,
    ) -> None:
        """Start without tickets.

        Args:
            get_budget: Returns `unavailable_max` of a task's service.
            wake: Has a task's runner read its state again.
            discovery: Carries the tickets.
        """
        self._tasks = tasks
        self._get_budget = get_budget
        self._wake_runner = wake
        self._discovery = discovery
        self._node_id = node_id
        self._clock = clock
        self._held: dict[TaskId, _HeldTicket] = {}
        self._published: dict[ServiceKey, bytes] = {}

    async def run(self) -> None:
        """Review the tasks until cancelled."""
        while True:
            number = self._tasks.changed.version
            self.review()
            if self._held:
                await self._clock.sleep(POLL_INTERVAL_S)
            else:
                await self._tasks.changed.wait(number)

    def review(self) -> None:
        """Give back tickets, draw new ones, and stop the containers whose turn it is."""
        self._held = {key: held for key, held in self._held.items() if self._is_needed(key, held)}
        unhealthy: dict[ServiceKey, list[TaskState]] = {}
        for state in filter(self._is_unhealthy, self._tasks.states.values()):
            unhealthy.setdefault(state.slot.service_key, []).append(state)
        for service, states in unhealthy.items():
            self._review_service(service, states)
        self._publish_tickets()

    def _is_unhealthy(self, state: TaskState) -> bool:
        return (
            state.health is Health.UNHEALTHY
            and state.state is AttemptState.RUNNING
            and state.container_id not in self._tasks.paused_container_ids
        )

    def _needs_turn(self, state: TaskState) -> bool:
        rules = self._tasks.get_restart_rules(state.task_id)
        decision = decide_unhealthy_stop(rules, "", was_healthy=state.was_healthy)
        return isinstance(decision, Keep) and decision.needs_turn

    def _is_needed(self, task_id: TaskId, held: _HeldTicket) -> bool:
        state = self._tasks.states.get(task_id)
        if state is None:
            return False
        if held.ticket.is_waiting:
            return self._is_unhealthy(state) and self._needs_turn(state)
        return not is_turn_over(state, held.attempt, self._clock.monotonic_s() - held.since_s)

    def _list_own_tickets(self, service: ServiceKey) -> list[Ticket]:
        return [held.ticket for held in self._held.values() if held.service == service]

    def _review_service(self, service: ServiceKey, states: list[TaskState]) -> None:
        view, now_s = self._discovery.view(), self._clock.monotonic_s()
        peers = list(list_peer_tickets(view, service, self._node_id))
        is_alone = all(other.node_id == self._node_id for other in view.endpoints(service))
        for state in states:
            slots_ahead: tuple[str, ...] | None = None
            if self._needs_turn(state):
                tickets = [*peers, *self._list_own_tickets(service)]
                ticket = draw_ticket(state.slot.slot, tickets)
                held = self._held.setdefault(
                    state.task_id, _HeldTicket(service, ticket, state.attempt, now_s)
                )
                ahead = list_tickets_ahead(held.ticket, tickets, self._get_budget(state))
                slots_ahead = tuple(slot_name(service.service, other.slot) for other in ahead)
                if held.ticket.is_waiting and not ahead:
                    if is_alone or now_s >= held.since_s + SETTLE_S:
                        begun = replace(held.ticket, is_waiting=False)
                        self._held[state.task_id] = _HeldTicket(
                            service, begun, state.attempt, now_s
                        )
                    else:
                        slots_ahead = None
            after = self._tasks.apply_event(state.task_id, RestartReviewed(slots_ahead))
            if after.state is not state.state:
                self._wake_runner(state.task_id)

    def _publish_tickets(self) -> None:
        services = {held.service for held in self._held.values()}
        values = {key: encode_tickets(self._list_own_tickets(key)) for key in services}
        for service in services | self._published.keys():
            if values.get(service) != self._published.get(service):
                self._discovery.publish_fact(ticket_fact_name(service), values.get(service))
        self._published = values
