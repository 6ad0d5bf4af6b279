"""Orders the restarts of a service's unhealthy replicas across nodes, without a leader.

As in Lamport's bakery algorithm, a replica draws a ticket above all that it sees, and its node
publishes it by gossip. The lowest tickets within the service's budget may restart. A replica that
needs another turn draws again, so one that never recovers does not starve the others.

It fails towards repair: nodes that do not hear each other do not wait.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from dray.model import AttemptState, FactKey, FactView, Health, MemberState, ServiceKey
from dray.names import NodeId
from dray.node.agent.core.task import TaskState

FAILED_TURN_S: Final = 60.0  # a restart that did not help delays the next replica's this long
TURN_TIMEOUT_S: Final = 600.0  # for a container that neither becomes healthy nor fails
_PUBLISHED_TICKETS_MAX: Final = 64  # of one service on one node: the first ones
_TICKET: Final = struct.Struct("!?QI")
_NUMBER_MAX: Final = 2**64 - 1


@dataclass(frozen=True, slots=True, order=True)
class Ticket:
    """A replica's position in the queue; the lowest is first, and begun turns precede all."""

    is_waiting: bool
    number: int
    slot: int


def ticket_fact_name(service: ServiceKey) -> str:
    """Return the name of the fact with a node's tickets; no longer than the service's own."""
    return f"turn:{service.project}/{service.service}"


def encode_tickets(tickets: Iterable[Ticket]) -> bytes:
    """Return the value of that fact."""
    return b"".join(
        _TICKET.pack(ticket.is_waiting, ticket.number, ticket.slot)
        for ticket in sorted(tickets)[:_PUBLISHED_TICKETS_MAX]
    )


def list_peer_tickets(view: FactView, service: ServiceKey, own_id: NodeId) -> Iterator[Ticket]:
    """Yield the tickets of other nodes, except of those that could not give them back."""
    name = ticket_fact_name(service)
    for member in view.members():
        if member.node_id == own_id or member.state in (MemberState.DEAD, MemberState.LEFT):
            continue
        fact = view.fact(FactKey(member.node_id, name))
        if fact is not None and fact.value and len(fact.value) % _TICKET.size == 0:
            yield from (Ticket(*fields) for fields in _TICKET.iter_unpack(fact.value))


def draw_ticket(slot: int, tickets: Iterable[Ticket]) -> Ticket:
    """Return a ticket behind these."""
    last = max((ticket.number for ticket in tickets), default=0)
    return Ticket(True, min(last + 1, _NUMBER_MAX), slot)


def list_tickets_ahead(
    ticket: Ticket, tickets: Iterable[Ticket], unavailable_max: int | None
) -> list[Ticket]:
    """Return the tickets that one waits for, first to last; empty: it is its turn.

    Replicas that are down for other reasons do not count, and a budget of 0 is one of 1: neither
    may block a repair.
    """
    ahead = sorted(other for other in tickets if other < ticket)
    return ahead if ticket.is_waiting and len(ahead) >= (unavailable_max or 1) else []


def is_turn_over(state: TaskState, stopped_attempt: int, elapsed_s: float) -> bool:
    """Return whether a task gives back the turn in which this attempt of it was stopped."""
    if state.is_finished or not state.is_wanted or elapsed_s >= TURN_TIMEOUT_S:
        return True
    if state.attempt == stopped_attempt:
        return False
    if state.state is AttemptState.RUNNING and state.health in (Health.HEALTHY, Health.NONE):
        return True
    has_failed = state.health is Health.UNHEALTHY or state.has_attempt_ended
    return (has_failed or state.attempt > stopped_attempt + 1) and elapsed_s >= FAILED_TURN_S
