"""Orders the groups of a round: which is placed first."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, TypeAlias

from dray.model import AffinityTarget, ServiceKey
from dray.scheduler.planning.placement.columns.arrays import NDArray, np
from dray.scheduler.planning.placement.columns.cluster import (
    UNLIMITED,
    ClusterView,
    reservation_row,
)
from dray.scheduler.planning.placement.columns.request import TaskGroup
from dray.scheduler.planning.placement.node import TASKS

__all__ = ["turns_of"]

DEPTH_MAX: Final = 16
"""Limit of the length of a chain of affinities that is followed."""

_Key: TypeAlias = tuple[int, int, float]
_Place: TypeAlias = tuple[_Key, int]


def turns_of(view: ClusterView, groups: Sequence[TaskGroup]) -> list[int]:
    """Return the positions of the groups in the order in which they are placed.

    Higher priority first; then a service before those that must be near it; then the largest tasks,
    measured against an average node; then as they were given. The groups of a gang come together,
    at the position of its first one, and so do those of a household.
    """
    if len(groups) <= 1:
        return list(range(len(groups)))
    depths = _depths(groups)
    average = _average(view)
    keys: list[_Key] = [
        (-group.spec.dray.priority, depths.get(group.service, 0), -_size(view, group, average))
        for group in groups
    ]
    own = list(zip(keys, range(len(groups)), strict=True))
    at_home = _together(own, ["" if g.household is None else g.household.name for g in groups])
    in_gang = _together(at_home, [group.gang for group in groups])
    return sorted(
        range(len(groups)), key=lambda index: (in_gang[index], at_home[index], own[index])
    )


def _together(places: list[_Place], names: list[str]) -> list[_Place]:
    """Return the places with that of the first one of each name for all of that name."""
    first: dict[str, _Place] = {}
    for place, name in zip(places, names, strict=True):
        if name:
            first[name] = min(first.get(name, place), place)
    return [first.get(name, place) for place, name in zip(places, names, strict=True)]


def _depths(groups: Sequence[TaskGroup]) -> dict[ServiceKey, int]:
    """Return the length of the chain of services that each must be near to; a cycle is cut."""
    wanted = {group.service: _lenders(group) for group in groups}
    chained = {service: each & wanted.keys() - {service} for service, each in wanted.items()}
    depths = dict.fromkeys((service for service, each in chained.items() if each), 1)
    for _ in range(DEPTH_MAX):
        deeper = {
            service: 1 + max(depths.get(other, 0) for other in chained[service])
            for service in depths
        }
        if deeper == depths:
            break
        depths = deeper
    return depths


def _lenders(group: TaskGroup) -> set[ServiceKey]:
    """Return the services that the group names as those that it must be near to."""
    spec = group.spec
    names = [
        rule.key
        for rule in spec.dray.affinities
        if rule.required and not rule.anti and rule.target is AffinityTarget.SERVICE
    ]
    names += spec.task.lenders
    project = group.service.project
    return {
        ServiceKey(*name.split("/", 1)) if "/" in name else ServiceKey(project, name)
        for name in names
    }


def _average(view: ClusterView) -> NDArray[np.float64]:
    """Return the capacity of an average node, float64[n_resources]; infinite if not limited."""
    if not len(view.nodes):
        return np.ones(len(view.resources))
    kept = view.attributes.masks.get("average")
    if kept is not None and kept[0] is view.capacity:
        known: NDArray[np.float64] = kept[1]
        return known
    limited = np.where(view.capacity == UNLIMITED, np.inf, view.capacity.astype(np.float64))
    average: NDArray[np.float64] = limited.mean(axis=0)
    average[average <= 0] = np.inf
    average[TASKS] = np.inf
    view.attributes.keep("average", (view.capacity, average))
    return average


def _size(view: ClusterView, group: TaskGroup, average: NDArray[np.float64]) -> float:
    """Return the size of a task: its largest share of an average node, and GPUs above all else."""
    reservations = group.spec.task.reservations
    share = float((reservation_row(reservations, view.resources) / average).max())
    gpu = reservations.gpu
    return share if gpu is None else share + gpu.count * gpu.millis_per_gpu
