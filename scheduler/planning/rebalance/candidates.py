"""Lists the services that rebalancing must not move, besides those with local data."""

from __future__ import annotations

from collections.abc import Callable

from dray.compose.checks.engine import stop_first_reason
from dray.model import AffinityTarget, RebalanceMode, ServiceKey, ServiceSpec
from dray.scheduler.planning.placement.constraints.affinity import parse_service_reference
from dray.scheduler.planning.reconcile import ObservedState
from dray.scheduler.planning.rollout import ACTIVE_ROLLOUT_STATES
from dray.scheduler.store.core.snapshot import Snapshot

__all__ = ["unmovable_services"]


def unmovable_services(
    snapshot: Snapshot, observed: ObservedState, is_wanted: Callable[[RebalanceMode | None], bool]
) -> frozenset[ServiceKey]:
    """Return the services whose tasks stay where they are.

    Those stay that do not want to move, that are being updated, of which two tasks cannot run at
    once (a fixed address, a port of the node), that others have to be beside, whose disruption
    budget is 0, and whose anonymous volumes would stay behind.

    Args:
        snapshot: The store.
        observed: The reports of nodes.
        is_wanted: Returns whether a service with this `x-dray.rebalance` may be moved.
    """
    unmovable = {
        slot.service_key for node in observed.nodes.values() for slot in node.anonymous_volumes
    }
    for key, record in snapshot.services.items():
        spec = record.spec
        rollout = snapshot.rollouts.get(key)
        is_updated = rollout is not None and rollout.state in ACTIVE_ROLLOUT_STATES
        has_budget = spec.dray.unavailable_max != 0
        if (
            is_updated
            or not has_budget
            or not is_wanted(spec.dray.rebalance)
            or stop_first_reason(spec)
        ):
            unmovable.add(key)
        if neighbours := _colocated_services(key, spec):
            unmovable |= {key, *neighbours}
    return frozenset(unmovable)


def _colocated_services(key: ServiceKey, spec: ServiceSpec) -> list[ServiceKey]:
    """Return the services that a service must share a node with."""
    names = [
        rule.key
        for rule in spec.dray.affinities
        if rule.target is AffinityTarget.SERVICE and rule.required and not rule.anti
    ]
    return [parse_service_reference(name, key.project) for name in (*names, *spec.task.lenders)]
