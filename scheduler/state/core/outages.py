"""Finds the services that serve nothing, and the sites whose visitors notice it."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from dray.cluster.crash_loops import is_looping
from dray.model import JOB_KINDS, AttemptState, Health, NodeCondition, ServiceKey
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.state.core.blockers import list_dependencies
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.lookup import services_of
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import Problem

SITES_MAX: Final = 10


def is_unavailable(state: ClusterState, key: ServiceKey) -> bool:
    """Return whether a service should serve, but none of its tasks is known to."""
    tasks = state.task_index.tasks_of_service(key)
    if any(_is_serving(state, task) for task in tasks):
        return False
    desired, _, _ = state.count_replicas(key)
    return desired > 0 and state.snapshot.services[key].spec.mode.kind not in JOB_KINDS


def _is_serving(state: ClusterState, assigned: AssignedTask) -> bool | None:
    """Return whether a task of any revision serves; None: its node cannot tell."""
    observed = state.leader_state.observed if state.leader_state else None
    if observed is None or (node := observed.nodes.get(assigned.node_id)) is None:
        return None
    if node.condition is NodeCondition.DOWN:
        may_still_run = node.is_host_up or node.cut_off_zone
        return None if may_still_run else False
    if node.condition is not NodeCondition.READY:
        return None
    if (report := observed.attempts.get(assigned.task.task_id)) is None:
        return False
    is_healthy = report.health not in (Health.STARTING, Health.UNHEALTHY)
    is_stable = not is_looping(observed.wall_clock.with_dates(report), state.now_unix_s)
    return report.is_asleep or (report.state is AttemptState.RUNNING and is_healthy and is_stable)


def list_sites(snapshot: Snapshot, keys: Iterable[ServiceKey]) -> tuple[str, ...]:
    """Return where visitors reach some services: their routes, or else a published port."""
    sites: set[str] = set()
    for key in keys:
        spec = snapshot.services[key].spec
        routes = [route.url for route in spec.dray.ingress]
        ports = [f"{key.project}/{key.service}:{p.published or p.target}" for p in spec.ports[:1]]
        sites.update(() if spec.is_stopped else routes or ports)
    return tuple(sorted(sites)[:SITES_MAX])


def add_sites(state: ClusterState, problem: Problem) -> Problem:
    """Return the problem of a service's replicas, with its sites unless another replica serves."""
    snapshot, key = state.snapshot, ServiceKey(problem.project, problem.service)
    if key not in snapshot.services or not is_unavailable(state, key):
        return problem
    public = (
        ServiceKey(key.project, record.spec.name)
        for record in services_of(snapshot, key.project).values()
        if record.spec.ports or record.spec.dray.ingress
    )
    dependents = [other for other in public if key in list_dependencies(snapshot, other)]
    if any(_is_serving(state, task) is None for task in state.task_index.tasks_of_service(key)):
        return replace(problem, affected_sites=list_sites(snapshot, [key, *dependents]))
    down, affected = list_sites(snapshot, [key]), list_sites(snapshot, dependents)
    return replace(problem, down_sites=down, affected_sites=affected)
