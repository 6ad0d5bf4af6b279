"""Finds the services that serve nothing, and the sites whose visitors notice it."""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator
from dataclasses import replace
from typing import Final

from dray.cluster.crash_loops import is_looping
from dray.cluster.ingress import PROXY
from dray.model import (
    JOB_KINDS,
    AttemptState,
    Health,
    NodeCondition,
    RevisionOutcome,
    ServiceKey,
    ServiceRevision,
    ServiceSpec,
)
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.state.core.blockers import list_dependencies
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.lookup import services_of
from dray.scheduler.state.core.warnings import stale_reports_reason
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import Problem

SITES_MAX: Final = 10
REVISIONS_MAX: Final = 10  # that are searched for one that has served
FIRST_START_S: Final = 600.0  # for the first pulls and migrations of a new service


def is_unavailable(state: ClusterState, key: ServiceKey) -> bool:
    """Return whether a service should serve, but none of its tasks is known to."""
    tasks = state.task_index.tasks_of_service(key)
    if any(_is_serving(state, task) for task in tasks):
        return False
    desired, _, _ = state.count_replicas(key)
    return desired > 0 and state.snapshot.services[key].spec.mode.kind not in JOB_KINDS


def is_down(state: ClusterState, key: ServiceKey) -> bool:
    """Return whether a service should serve, and it is known that none of its tasks does."""
    tasks = state.task_index.tasks_of_service(key)
    return all(_is_serving(state, task) is False for task in tasks) and is_unavailable(state, key)


def _is_serving(state: ClusterState, assigned: AssignedTask) -> bool | None:
    """Return whether a task of any revision serves; None: that is unknown."""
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
    is_running = report.state is AttemptState.RUNNING
    if is_running and stale_reports_reason(assigned.node_id, node):
        return None
    if is_running and report.health is Health.STARTING and not report.short_runs_s:
        return False if report.awaits_ports else None  # it gets requests if no other task is ready
    is_healthy = report.health not in (Health.STARTING, Health.UNHEALTHY)
    is_stable = not is_looping(observed.wall_clock.with_dates(report), state.now_unix_s)
    if report.is_asleep or (is_running and is_healthy and is_stable):
        return True
    is_listening = report.ports is not None and report.ports.is_server
    is_back = report.health is Health.HEALTHY or (
        is_listening and report.health is not Health.UNHEALTHY
    )
    return None if is_running and is_back else False  # after crashes, it may crash again


def has_served(state: ClusterState, key: ServiceKey) -> bool:
    """Return whether visitors expect a service, which they do not during its first deployment."""
    record, memory = state.snapshot.services[key], state.leader_state
    # The release before may have hung too.
    numbers = range(record.revision - 1, max(record.revision - 1 - REVISIONS_MAX, 0), -1)
    revisions = (state.snapshot.service_revision(key, ServiceRevision(n)) for n in numbers)
    earlier = [revision for revision in revisions if revision is not None]
    return (
        state.now_unix_s - record.created_unix_s >= FIRST_START_S
        or key in state.snapshot.port_verdicts  # one of its tasks has accepted connections
        or any(revision.outcome is RevisionOutcome.SERVED for revision in earlier)
        or (memory is not None and not earlier and bool(memory.replaced_tasks.get(key)))
    )


def list_port_sites(key: ServiceKey, spec: ServiceSpec) -> tuple[str, ...]:
    """Return a service's first published port, which stands for all; empty: it has none."""
    return tuple(f"{key.project}/{key.service}:{p.published or p.target}" for p in spec.ports[:1])


def list_sites(snapshot: Snapshot, keys: Iterable[ServiceKey]) -> tuple[str, ...]:
    """Return where visitors reach some services: their routes, or else a published port."""
    sites: set[str] = set()
    for key in keys:
        if not (spec := snapshot.services[key].spec).is_stopped:
            sites.update([route.url for route in spec.dray.ingress] or list_port_sites(key, spec))
    return tuple(sorted(sites)[:SITES_MAX])


def add_sites(state: ClusterState, problem: Problem) -> Problem:
    """Return the problem of a service's replicas, with its sites unless another replica serves."""
    snapshot, key = state.snapshot, ServiceKey(problem.project, problem.service)
    if key not in snapshot.services or not is_unavailable(state, key):
        return problem
    harmed = [key, *_list_public_dependents(snapshot, key)]
    down = [key] if is_down(state, key) else []
    if key == PROXY and down:
        down = [other for other, record in snapshot.services.items() if record.spec.dray.ingress]
    return merge_sites(problem, list_sites(snapshot, down), list_sites(snapshot, harmed))


def add_node_sites(state: ClusterState, problem: Problem, names: Container[str]) -> Problem:
    """Return the problem of absent nodes, with the sites of the services that ran only there."""
    snapshot = state.snapshot
    node_ids = (node_id for node_id, record in snapshot.nodes.items() if record.name in names)
    assignments = map(snapshot.assignments.get, node_ids)
    keys = {task.slot.service_key for item in assignments if item for task in item.tasks}
    lost = [key for key in keys & snapshot.services.keys() if is_unavailable(state, key)]
    harmed = {other for key in lost for other in (key, *_list_public_dependents(snapshot, key))}
    return merge_sites(problem, (), list_sites(snapshot, harmed))


def merge_sites(problem: Problem, down: Iterable[str], affected: Iterable[str]) -> Problem:
    """Return a problem with more sites; one that is down is not also listed as affected."""
    all_down = {*problem.down_sites, *down}
    all_affected = {*problem.affected_sites, *affected} - all_down
    return replace(
        problem,
        down_sites=tuple(sorted(all_down)[:SITES_MAX]),
        affected_sites=tuple(sorted(all_affected)[:SITES_MAX]),
    )


def _list_public_dependents(snapshot: Snapshot, key: ServiceKey) -> list[ServiceKey]:
    public = (
        ServiceKey(key.project, record.spec.name)
        for record in services_of(snapshot, key.project).values()
        if record.spec.ports or record.spec.dray.ingress
    )
    return [other for other in public if key in list_dependencies(snapshot, other)]


def list_unchecked_sites(state: ClusterState, keys: Iterable[ServiceKey]) -> Iterator[str]:
    """Yield the running sites of which neither a health check nor a proxy has seen a response."""
    if (memory := state.leader_state) is None:
        return
    visited = {key for (key, _), stats in memory.traffic.routes.items() if stats.requests}
    for key in keys:
        spec = state.snapshot.services[key].spec
        if key == PROXY or key in visited or not (spec.ports or spec.dray.ingress):
            continue
        tasks = state.task_index.tasks_of_service(key)
        reports = filter(None, (memory.observed.attempts.get(item.task.task_id) for item in tasks))
        running = next((item for item in reports if item.state is AttemptState.RUNNING), None)
        if running is not None and running.health is Health.NONE:
            yield from list_sites(state.snapshot, [key])
