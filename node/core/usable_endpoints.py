"""Selects the endpoints of a service that get traffic, by health and node state.

The same rule holds for DNS answers, VIPs and published ports. Every endpoint has a *status*; only
those with the best status present are used, so there is an answer as long as anything runs:

1. ready: healthy, or listening if it has no check; not draining, its node alive;
2. the same on a node that is suspect or stalled (its kernel may still respond), or whose
   daemon alone is down (containers outlive it);
3. not ready: starting, unhealthy or draining: a last resort;
4. on a dead node: a last resort.

Of two tasks of a slot with the same status the one with the higher (epoch, task id) is used, so a
new task never displaces the old one before it is ready. In a canary update both are: the new
ones have a *share* of the traffic, and `repeat_by_weight` repeats endpoints so that each revision
gets its own.

Callers that balance load then apply `prefer_own_zone`; those that list replicas do not.
"""

from __future__ import annotations

import enum
import functools
from collections.abc import Iterable, Sequence, Set
from dataclasses import dataclass, replace
from itertools import cycle, islice
from typing import Final, TypeAlias

from dray.model import (
    Endpoint,
    EndpointView,
    Epoch,
    FactView,
    Health,
    MemberState,
    ServiceKey,
    SlotKey,
)
from dray.names import TaskId

WEIGHTED_ENTRIES_MAX: Final = 1_000  # entries in a weighted list
NO_TRAFFIC_REASON: Final = "its revision gets no traffic"
STARTING_REASON: Final = "starting"
OTHER_NETWORK_REASON: Final = "another network"
OTHER_ZONE_REASON: Final = "in another zone"
TRAFFIC_SHARE_ERROR_MAX: Final = 0.05  # relative error of a share: 4.75 % is good enough for 5 %


_ReplicaKey: TypeAlias = tuple[SlotKey, bool]


class EndpointStatus(enum.IntEnum):
    """How fit an endpoint is for traffic; the lowest value present wins."""

    READY = 1
    READY_ON_SUSPECT_NODE = 2
    """Ready, on a node that is suspect or stalled, or whose daemon is down."""
    NOT_READY = 3
    """Starting, unhealthy or draining."""
    ON_DEAD_NODE = 4
    """On a dead node."""
    EXCLUDED = 5
    """On a node that has left, or out of the client's networks: never used."""


@dataclass(frozen=True, slots=True)
class EndpointDecision:
    """Why one endpoint is used or not.

    Attributes:
        is_used: Whether it gets traffic.
        reason: A constant phrase for users: "healthy", "unhealthy", "node is dead", "another
            network", "older task of the slot" …
    """

    view: EndpointView
    is_used: bool
    reason: str


@dataclass(frozen=True, slots=True)
class EndpointSelection:
    """The endpoints of one service that get traffic.

    Attributes:
        used: These endpoints, in the order in which they were given.
        decisions: Every endpoint with the reason, in the same order.
        is_last_resort: Nothing was ready: the last known running ones are used.
    """

    used: tuple[EndpointView, ...]
    decisions: tuple[EndpointDecision, ...]
    is_last_resort: bool


def classify_endpoint(view: EndpointView) -> tuple[EndpointStatus, str]:
    """Return how fit an endpoint is for traffic, and the reason as a phrase."""
    if view.member_state is MemberState.LEFT:
        return EndpointStatus.EXCLUDED, "node has left"
    if view.member_state is MemberState.DEAD and not view.is_daemon_down:
        return EndpointStatus.ON_DEAD_NODE, "node is dead"
    endpoint = view.endpoint
    if endpoint.draining:
        return EndpointStatus.NOT_READY, "draining"
    if endpoint.health is Health.STARTING:
        return EndpointStatus.NOT_READY, STARTING_REASON
    if endpoint.health is Health.UNHEALTHY:
        return EndpointStatus.NOT_READY, "unhealthy"
    if endpoint.share == 0:
        return EndpointStatus.NOT_READY, NO_TRAFFIC_REASON
    if view.member_state is MemberState.SUSPECT:
        return EndpointStatus.READY_ON_SUSPECT_NODE, "node is suspect"
    if view.member_state is MemberState.STALLED:
        return EndpointStatus.READY_ON_SUSPECT_NODE, "node is stalled"
    if view.member_state is MemberState.DEAD:
        return EndpointStatus.READY_ON_SUSPECT_NODE, "node's daemon is down"
    return EndpointStatus.READY, "running" if endpoint.health is Health.NONE else "healthy"


def select_endpoints(
    views: Iterable[EndpointView], networks: Set[str] | None = None
) -> EndpointSelection:
    """Return which endpoints of one service get traffic.

    Args:
        views: All known endpoints, as `FactView.endpoints` returns them.
        networks: Full names of the client's Compose networks: only endpoints on one of them count.
            None: all count.
    """
    classified = [(view, *_classify_for_client(view, networks)) for view in views]
    best = min((level for _, level, _ in classified), default=EndpointStatus.EXCLUDED)
    best_endpoints = [view.endpoint for view, level, _ in classified if level is best]
    shares = [endpoint.share for endpoint in best_endpoints if endpoint.share is not None]
    canary_has_all = bool(shares) and min(shares) >= 100
    # Usually each slot has one task, and nothing has to be compared.
    has_one_per_slot = not shares and len(
        {endpoint.slot.slot for endpoint in best_endpoints}
    ) == len(best_endpoints)
    newest = None if has_one_per_slot else _newest_by_replica(best_endpoints)
    decisions = tuple(
        EndpointDecision(view, False, NO_TRAFFIC_REASON)
        if canary_has_all and level is best and view.endpoint.share is None
        else _decide_endpoint_use(view, level, reason, best, newest)
        for view, level, reason in classified
    )
    return EndpointSelection(
        used=tuple(verdict.view for verdict in decisions if verdict.is_used),
        decisions=decisions,
        is_last_resort=best in (EndpointStatus.NOT_READY, EndpointStatus.ON_DEAD_NODE),
    )


def prefer_own_zone(selection: EndpointSelection) -> EndpointSelection:
    """Narrow a selection to its preferred endpoints, if it has any.

    A last resort uses every endpoint, and so does a canary update: its shares are for all traffic.
    """
    near = tuple(view for view in selection.used if view.is_preferred)
    if (
        not near
        or selection.is_last_resort
        or len({view.endpoint.share is None for view in selection.used}) > 1
    ):
        return selection
    decisions = tuple(
        EndpointDecision(decision.view, False, OTHER_ZONE_REASON)
        if decision.is_used and not decision.view.is_preferred
        else decision
        for decision in selection.decisions
    )
    return replace(selection, used=near, decisions=decisions)


def repeat_by_weight(used: Sequence[EndpointView]) -> tuple[EndpointView, ...]:
    """Return used endpoints, repeated so that a random one is of each revision by its share.

    While nodes have heard of different shares, the lowest holds.
    """
    new = [view for view in used if view.endpoint.share is not None]
    old = [view for view in used if view.endpoint.share is None]
    if not new or not old:
        return tuple(used)
    new_count, old_count = _compute_weighted_counts(
        len(new), len(old), min(view.endpoint.share or 0 for view in new)
    )
    return (*islice(cycle(old), old_count), *islice(cycle(new), new_count))


@functools.lru_cache(maxsize=1_024)
def _compute_weighted_counts(new: int, old: int, percent: int) -> tuple[int, int]:
    """Return the entry counts of new and old endpoints in the shortest accurate list.

    All endpoints of a revision appear equally often. If no such list is short enough, some appear
    once less.
    """
    if percent <= 0 or percent >= 100:
        return (0, old) if percent <= 0 else (new, 0)
    wanted = percent / 100
    for copies in range(1, WEIGHTED_ENTRIES_MAX // new + 1):
        of_new = copies * new
        of_old = max(1, round(of_new * (1 - wanted) / wanted / old)) * old
        if of_new + of_old > WEIGHTED_ENTRIES_MAX:
            break
        error = abs(of_new / (of_new + of_old) - wanted)
        if error <= TRAFFIC_SHARE_ERROR_MAX * min(wanted, 1 - wanted):
            return of_new, of_old
    of_new = max(1, round(WEIGHTED_ENTRIES_MAX * wanted))
    return of_new, WEIGHTED_ENTRIES_MAX - of_new


def has_ready_endpoint(views: Iterable[EndpointView]) -> bool:
    """Return whether a service has a ready endpoint for new connections."""
    return any(classify_endpoint(view)[0] <= EndpointStatus.READY_ON_SUSPECT_NODE for view in views)


def is_service_ready(view: FactView, service: ServiceKey) -> bool:
    """Return `has_ready_endpoint` for a service, visiting its endpoints only until one is found."""
    return has_ready_endpoint(
        EndpointView(endpoint, node_id, *node[1:])
        for node_id, node in view.endpoints_by_node(service).items()
        for endpoint in node.endpoints
    )


def keeps_ready_endpoints(before: Iterable[Endpoint], after: Iterable[Endpoint]) -> bool:
    """Return whether all endpoints that were ready before are unchanged."""
    by_task = {endpoint.task_id: endpoint for endpoint in after}
    return all(
        (current := by_task.get(previous.task_id)) is previous
        or current == previous
        or not is_ready(previous)
        for previous in before
    )


def is_ready(endpoint: Endpoint) -> bool:
    """Return whether an endpoint is ready, leaving aside the state of its node."""
    return not endpoint.draining and endpoint.health in (Health.NONE, Health.HEALTHY)


def _classify_for_client(
    view: EndpointView, networks: Set[str] | None
) -> tuple[EndpointStatus, str]:
    if networks is not None and networks.isdisjoint(view.endpoint.networks):
        return EndpointStatus.EXCLUDED, OTHER_NETWORK_REASON
    return classify_endpoint(view)


def _replica_key(endpoint: Endpoint) -> _ReplicaKey:
    """Return the key of which only one endpoint is used: (slot, is canary)."""
    return (endpoint.slot, endpoint.share is not None)


def _newest_by_replica(endpoints: Iterable[Endpoint]) -> dict[_ReplicaKey, tuple[Epoch, TaskId]]:
    """Return (epoch, task id) of the newest task of each slot, with a share and without."""
    newest: dict[_ReplicaKey, tuple[Epoch, TaskId]] = {}
    for endpoint in endpoints:
        order, key = _recency_key(endpoint), _replica_key(endpoint)
        newest[key] = max(order, newest.get(key, order))
    return newest


def _recency_key(endpoint: Endpoint) -> tuple[Epoch, TaskId]:
    return (endpoint.epoch, endpoint.task_id)


def _decide_endpoint_use(
    view: EndpointView,
    level: EndpointStatus,
    reason: str,
    best: EndpointStatus,
    newest: dict[_ReplicaKey, tuple[Epoch, TaskId]] | None,
) -> EndpointDecision:
    if level is not best or level is EndpointStatus.EXCLUDED:
        return EndpointDecision(view, False, reason)
    if newest is not None and _recency_key(view.endpoint) != newest[_replica_key(view.endpoint)]:
        return EndpointDecision(view, False, "older task of the slot")
    return EndpointDecision(view, True, reason)
