"""Limits how many of a service's tasks start or stop: by addresses, capacity and health.

A service keeps a static address (`ipv4_address`) for as long as its newest revision names it, or an
older one that its tasks run or its rollout may restore. So an address that an update gives up is
still there for a rollback.

Without a bound from the cluster's capacity, a mistyped replica count would be planned in full in
every round: each slot would get an id and a placement attempt, only to be refused like all the
others.

A scale-down removes the highest slots, whichever are healthy. So it stops no healthy replica while
the remaining ones do not serve.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from dray.model import AttemptState, ServiceKey, ServiceRevision, ServiceSpec
from dray.names import TaskId
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import RolloutState

TASK_CAPACITY_BOUND_MIN: Final = 1_000  # this many new tasks are tried without checking capacity
OVERCOMMIT_FACTOR_MAX: Final = 10  # the largest overcommit factor of a node class


def static_addresses(spec: ServiceSpec) -> frozenset[str]:
    """Return the static addresses of a service."""
    return frozenset(
        attachment.ipv4_address for attachment in spec.task.networks if attachment.ipv4_address
    )


def needed_static_addresses(
    snapshot: Snapshot, key: ServiceKey, in_use: Collection[int]
) -> dict[str, ServiceRevision]:
    """Return the static addresses that a service needs now, with the newest revision of each.

    Args:
        key: The service; one that was removed needs none.
        in_use: The revisions that its tasks run.
    """
    newest = snapshot.services.get(key)
    if newest is None:
        return {}
    rollout = snapshot.rollouts.get(key)
    may_return = rollout is not None and rollout.state is not RolloutState.COMPLETED
    numbers = {*map(ServiceRevision, in_use)}
    numbers |= {rollout.from_revision} if may_return and rollout else set()
    needed: dict[str, ServiceRevision] = {}
    for number in sorted(numbers):
        if (record := snapshot.revisions.get((key, number))) is not None:
            needed |= dict.fromkeys(static_addresses(record.spec), number)
    return needed | dict.fromkeys(static_addresses(newest.spec), newest.revision)


def addresses_taken_by_other_services(
    snapshot: Snapshot, key: ServiceKey, spec: ServiceSpec
) -> list[tuple[str, ServiceKey]]:
    """Return the addresses of an older revision that now belong to other services, with those."""
    return [
        (address, holder)
        for address in sorted(static_addresses(spec))
        if (holder := snapshot.vips.get(address, key)) != key
    ]


def task_capacity_bound(context: PlanningContext, spec: ServiceSpec) -> int:
    """Return an upper bound on the tasks that fit in the empty cluster."""
    reserved = spec.task.reservations
    bound = 0
    for node_id in context.snapshot.nodes:
        node = context.node_observation(node_id)
        if node is None or node.info is None:  # it may yet connect
            bound += context.snapshot.cluster.limits.tasks_per_node_max
            continue
        capacity = node.info.capacity
        amounts = (
            (capacity.cpu_millis, reserved.cpu_millis),
            (capacity.memory_bytes, reserved.memory_bytes),
        )
        fits = [
            OVERCOMMIT_FACTOR_MAX * available // requested
            for available, requested in amounts
            if requested
        ]
        bound += max(0, min([capacity.tasks_max, *fits]))
    return max(TASK_CAPACITY_BOUND_MIN, bound)


def surplus_tasks_to_keep(
    context: PlanningContext, wanted: Collection[int], held: Mapping[int, list[AssignedTask]]
) -> set[TaskId]:
    """Return the surplus tasks that keep running: one for each wanted slot that does not serve.

    A slot without a task gets none, since it may be waiting for the capacity of the surplus.
    """
    lacking = sum(_is_slot_unavailable(context, held.get(number, [])) for number in wanted)
    serving = [
        item.task.task_id
        for number in sorted(held)
        if number not in wanted
        for item in held[number]
        if not item.task.stop and context.is_task_serving(item)
    ]
    return set(serving[:lacking])


def _is_slot_unavailable(context: PlanningContext, items: list[AssignedTask]) -> bool:
    """Return whether a slot has tasks, of which none serves, sleeps or has completed."""
    live = [item for item in items if not item.task.stop]
    attempts = [attempt for item in live if (attempt := context.latest_attempt(item))]
    has_completed = any(attempt.state is AttemptState.COMPLETED for attempt in attempts)
    return bool(live) and not has_completed and not any(map(context.is_task_serving, live))
