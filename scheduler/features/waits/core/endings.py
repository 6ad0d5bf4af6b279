"""Completes the result of a wait with what the cluster knows of its services."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from dray.cluster.problem_kinds import ProblemKind
from dray.cluster.service_addresses import describe_service, find_floating_host, map_ready_hosts
from dray.model import JOB_KINDS, MountKind, ProjectSpec, ServiceKey, ServiceSpec
from dray.scheduler.features.waits.core.status_lines import strip_volatile
from dray.scheduler.state.core.cluster import ClusterState
from dray.utils.secret_text import hide_secrets
from dray.views import ChangeKind, Diagnosis, ExplainServiceResponse, Problem, WaitQuery

_PORTS_SHOWN_MAX: Final = 3  # of one service; `dray port` lists all


def select_deployed(state: ClusterState, query: WaitQuery) -> ProjectSpec:
    """Return the project with the services that a write has deployed."""
    snapshot, others = state.snapshot, (ChangeKind.KEPT, ChangeKind.REMOVED)
    keys = (ServiceKey(query.project, c.service) for c in query.changes if c.kind not in others)
    specs = tuple(snapshot.services[key].spec for key in keys if key in snapshot.services)
    record = snapshot.projects.get(query.project)
    return replace(record.spec if record else ProjectSpec(query.project), services=specs)


def list_addresses(state: ClusterState, project: ProjectSpec) -> Iterator[str]:
    """Yield each address at which a service is reached, as "service: address"."""
    has_ports = any(spec.ports for spec in project.services)
    nodes = list(map(state.node_view, state.ready_nodes())) if has_ports else []
    hosts, floating_host = map_ready_hosts(nodes), find_floating_host(nodes)
    any_host = min(hosts.values(), default="")
    for spec in project.services:
        tasks = state.tasks_of(ServiceKey(project.name, spec.name)) if spec.ports else []
        own = next((task for task in tasks if task.node_name in hosts), None)
        own_host, ports = (hosts[own.node_name], own.ports) if own else ("", spec.ports)
        found = describe_service(replace(spec, ports=ports), own_host, any_host, floating_host)
        addresses = list(dict.fromkeys(found))
        for address in addresses[: len(spec.dray.ingress) + _PORTS_SHOWN_MAX]:
            yield f"{spec.name}: {address.text}"


def is_exposed(spec: ServiceSpec) -> bool:
    """Return whether `list_port_warnings` can concern a service."""
    return bool(spec.ports) or any(route.is_closed for route in spec.dray.ingress)


def list_port_warnings(diagnosis: Diagnosis, project: ProjectSpec) -> Iterator[str]:
    """Yield the published ports that serve nothing, and closed routes that are open or useless.

    They are no failure of the deployment, since a port may open later, or be idle on purpose.
    """
    published = {spec.name for spec in project.services if spec.ports}
    closed = {s.name for s in project.services if any(route.is_closed for route in s.dray.ingress)}
    for item in diagnosis.problems + diagnosis.activities:
        if item.kind == ProblemKind.PORT and item.service in published and not item.is_silenced:
            yield f"{item.headline}: {item.cause}"
    for item in diagnosis.problems + diagnosis.warnings:
        if item.kind == ProblemKind.ROUTE and item.service in closed:
            yield f"{item.headline}: {item.cause}"


def list_replicated_keys(project: ProjectSpec) -> list[str]:
    """Return the volumes with `copies` that a running service mounts; others may not exist yet."""
    mounted = {
        mount.source
        for service in project.services
        if service.mode.replicas and service.mode.kind not in JOB_KINDS
        for mount in service.task.container.mounts
        if mount.kind is MountKind.VOLUME
    }
    return [volume.key for volume in project.volumes if volume.copies > 1 and volume.key in mounted]


def list_main_problems(explanations: Sequence[ExplainServiceResponse]) -> Iterator[Problem]:
    """Yield each service's first problem. Its output has its error once, not once per restart."""
    for diagnosis in filter(None, (explanation.diagnosis for explanation in explanations)):
        for problem in diagnosis.problems[:1]:
            cause, keys = strip_volatile(problem.cause), [*map(strip_volatile, problem.log_lines)]
            lines = (
                line
                for index, (line, key) in enumerate(zip(problem.log_lines, keys, strict=True))
                if not (key and key in cause and key in keys[index + 1 :])
            )
            yield replace(problem, log_lines=tuple(lines))


def format_log_tails(explanations: Sequence[ExplainServiceResponse]) -> Iterator[str]:
    """Yield the last log lines of one task of each service, under its name."""
    for explanation in explanations:
        if task := next((task for task in explanation.restarting if task.log_lines), None):
            yield f"last output of {task.slot.service}.{task.slot.slot} on {task.node}:"
            for entry in task.log_lines:
                yield "    " + hide_secrets(entry.line.decode(errors="replace").rstrip("\r"))
