"""Stops services in reverse dependency order: an application before its database.

It concerns only services that are removed or scaled to zero together. Nothing waits for a task
whose node is not ready, or for longer than all of these services may take to stop in turn.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from dray.model import NodeCondition, ServiceKey, ServiceSpec
from dray.scheduler.planning.reconcile.actions import Action, ActionReason, StopTask
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.store.core.records import ProjectRecord

STOP_MARGIN_S: Final = 15.0  # for each service, beyond its grace periods
_GRACE_PERIODS: Final = 3  # to drain connections, to run hooks, and for the process to exit
_REQUESTED_REASONS: Final = (ActionReason.SCALED_DOWN, ActionReason.SERVICE_REMOVED)


def drop_early_stops(context: PlanningContext, stops: list[Action]) -> list[Action]:
    """Return the stops without those of services that a stopping task still depends on."""
    projects = {action.slot.project for action in stops if _is_requested(action)}
    needed = {key for project in projects for key in _list_needed_services(context, project)}
    context.current_project = ""
    return [stop for stop in stops if not (_is_requested(stop) and stop.slot.service_key in needed)]


def _is_requested(action: Action) -> bool:
    return isinstance(action, StopTask) and action.reason in _REQUESTED_REASONS


def _list_needed_services(context: PlanningContext, name: str) -> list[ServiceKey]:
    """Return the stopping services of a project whose turn has not come."""
    project = context.snapshot.projects.get(name)
    if project is None:
        return []
    specs, grace_by_stopping = {}, {}
    for key, spec, grace_s in _list_last_specs(context, project):
        specs[key] = spec
        if spec.is_stopped or key not in context.snapshot.services:
            grace_by_stopping[key] = grace_s
    running = [key for key in grace_by_stopping if _is_running(context, key)]
    needed = _find_dependencies(specs, running) & grace_by_stopping.keys()
    timeout_s = sum(_GRACE_PERIODS * s + STOP_MARGIN_S for s in grace_by_stopping.values())
    context.current_project = name
    requested_unix_s = context.locate_date(project.updated_unix_s)
    if not needed or context.has_passed_else_wake_at(requested_unix_s + timeout_s):
        return []
    return list(needed)


def _list_last_specs(
    context: PlanningContext, project: ProjectRecord
) -> Iterator[tuple[ServiceKey, ServiceSpec, float]]:
    """Yield the last spec and the grace period of each service, including removed ones."""
    for counter in project.counters:
        key = ServiceKey(project.spec.name, counter.service)
        if record := context.snapshot.service_revision(key, counter.service_revision):
            grace_s = max(counter.stop_grace_s or 0.0, record.spec.task.container.stop_grace_s)
            yield key, record.spec, grace_s


def _is_running(context: PlanningContext, key: ServiceKey) -> bool:
    """Return whether a ready node has a task of a service that has not exited."""
    return any(
        (node := context.node_observation(item.node_id)) is not None
        and node.condition is NodeCondition.READY
        and not node.engine_unresponsive_since_unix_s
        and not context.has_exited_or_is_lost(item)
        for items in context.assigned_tasks.get(key, {}).values()
        for item in items
    )


def _find_dependencies(
    specs: Mapping[ServiceKey, ServiceSpec], dependents: list[ServiceKey]
) -> set[ServiceKey]:
    """Return the direct and indirect dependencies of services."""
    dependencies: set[ServiceKey] = set()
    queue = list(dependents)
    for key in queue:
        for dependency in specs[key].depends_on:
            other = ServiceKey(key.project, dependency.service)
            if other in specs and other not in dependencies:
                dependencies.add(other)
                queue.append(other)
    return dependencies
