"""Proves that lost tasks fit elsewhere in any order, which saves planning most losses.

A task takes at most one place of the largest task's size. So if each service's eligible nodes have
as many such places as there are lost tasks, placement refuses none.
"""

from __future__ import annotations

from collections.abc import Collection, Set

from dray.model import ServiceKey
from dray.names import NodeId
from dray.scheduler.planning.placement import PlacementView, TaskGroup
from dray.scheduler.planning.placement.columns.arrays import NDArray, np
from dray.scheduler.planning.placement.columns.room import MEMORY
from dray.scheduler.planning.placement.conditions import evaluate_affinities
from dray.scheduler.planning.placement.placement_state import PlacementState


class Headroom:
    """The free capacity before any loss."""

    def __init__(self, view: PlacementView) -> None:
        self.view, self._state = view, PlacementState(view, ())
        self._eligible: dict[ServiceKey, NDArray[np.bool_]] = {}

    def _find_eligible_nodes(self, group: TaskGroup) -> NDArray[np.bool_]:
        if group.service not in self._eligible:
            request = self._state.request_for(group)
            mask = self._state.attribute_masks_for(request).eligible_nodes
            of_others = evaluate_affinities(self._state, group, request)
            self._eligible[group.service] = mask & of_others.allowed_nodes if of_others else mask
        return self._eligible[group.service]

    def fits_all(self, groups: Collection[TaskGroup], count: int, lost: Set[NodeId]) -> bool:
        """Return whether so many tasks of these services certainly fit; False: plan them."""
        view, requests = self.view, [self._state.request_for(group) for group in groups]
        if any(item.gpu or item.required_host_ports or item.affinities for item in requests):
            return False
        largest = np.max([request.amounts for request in requests], axis=0)
        places = (view.free[:, largest > 0] // largest[largest > 0]).min(axis=1).clip(0, count)
        places *= view.accepts_new
        if any(request.need.peak_bytes for request in requests):  # so that none runs out of memory
            room = view.room[:, MEMORY] // max(request.need.memory_bytes for request in requests)
            places = np.minimum(places, room.clip(0, count).astype(np.int64))
            places *= ~view.is_under_pressure
        places[[view.row_by_node_id[node_id] for node_id in lost]] = 0
        for group in groups:
            usable = places[self._find_eligible_nodes(group)]
            if group.spec.placement.replicas_per_node_max:
                # Its own replicas may close the emptiest nodes to it.
                usable = np.sort(usable)[::-1][group.spec.mode.replicas :]
            if usable.sum() < count:
                return False
        return True
