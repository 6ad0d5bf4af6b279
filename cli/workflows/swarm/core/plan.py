"""Plans a Swarm migration: the order of the stacks, and the strategy for each service."""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from dray.cli.workflows.swarm.core.local_data import (
    find_down_nodes_with_tasks,
    find_service_data,
    is_global_service,
    list_active_tasks,
)
from dray.cli.workflows.swarm.core.node_mapping import SwarmNode
from dray.cli.workflows.swarm.core.snapshot import Stack, SwarmSnapshot
from dray.compose import Loaded, Rejected
from dray.docker_api.core.values import Json, get_object, get_objects, get_string
from dray.model import ConstraintOp, ProjectSpec
from dray.templates.swarm import ValueScope, value_scope


class MigrationStrategy(enum.Enum):
    """How a service is migrated."""

    BESIDE = "beside"
    """It starts on dray before it stops in the Swarm, without downtime."""
    PAUSED = "paused"
    """It stops in the Swarm before it starts on dray."""
    ENDED = "ended"
    """It has completed, and is not started again."""


@dataclass(frozen=True, slots=True)
class ServiceMigration:
    """The migration plan for one service.

    Attributes:
        name: Its name in the file.
        replicas: Its replicas, or "global".
        strategy_reason: Why it cannot run on both sides at once; empty if it can.
        data_nodes: The nodes that its data ties it to.
        ports: Its published ports, such as "80/tcp".
    """

    name: str
    swarm_id: str
    replicas: str
    strategy: MigrationStrategy
    strategy_reason: str = ""
    data_nodes: tuple[str, ...] = ()
    ports: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class StackMigration:
    """The migration plan for one stack.

    Attributes:
        stack: Its name in the Swarm; empty for the services without a stack.
        project: Its name in dray.
        secrets: The full names of the secrets that it needs.
        notes: Differences from its behaviour in the Swarm.
        problems: What blocks its migration.
    """

    stack: str
    project: str
    file: str
    services: tuple[ServiceMigration, ...] = ()
    secrets: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    problems: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class MigrationPlan:
    """The migration plan for a Swarm.

    Attributes:
        steps: Stacks one after the other; those that share networks are one step.
    """

    swarm_nodes: tuple[SwarmNode, ...]
    steps: tuple[tuple[StackMigration, ...], ...]

    @property
    def stacks(self) -> tuple[StackMigration, ...]:
        """All stacks, in the order in which they move."""
        return tuple(stack for step in self.steps for stack in step)

    def plain(self) -> object:
        """Return the plan as JSON values."""
        return {
            "machines": [_node_to_json(machine) for machine in self.swarm_nodes],
            "steps": [[_stack_to_json(stack) for stack in step] for step in self.steps],
        }


def _node_to_json(machine: SwarmNode) -> Json:
    availability = machine.availability
    return {
        "name": machine.name,
        "swarm_id": machine.swarm_id,
        "is_joined": machine.is_joined,
        "labels": dict(machine.labels),
        "availability": availability.name.lower() if availability else None,
    }


def _stack_to_json(stack: StackMigration) -> Json:
    return {
        "stack": stack.stack,
        "project": stack.project,
        "file": stack.file,
        "services": [
            {
                "name": service.name,
                "count": service.replicas,
                "move": service.strategy.value,
                "reason": service.strategy_reason,
                "nodes": list(service.data_nodes),
                "ports": list(service.ports),
            }
            for service in stack.services
        ],
        "secrets": list(stack.secrets),
        "notes": list(stack.notes),
        "problems": list(stack.problems),
    }


# --- services ---


def find_completed_services(stack: Stack, listing: SwarmSnapshot) -> frozenset[str]:
    """Return the services that have completed: jobs, and others that are not restarted."""
    return frozenset(
        name
        for name, service in stack.services.items()
        if _can_complete(service)
        and not list_active_tasks(service, listing)
        and _has_completed_task(service, listing)
    )


def _can_complete(service: Json) -> bool:
    spec = get_object(service, "Spec")
    mode = get_object(spec, "Mode")
    if any(mode.get(kind) is not None for kind in ("ReplicatedJob", "GlobalJob")):
        return True
    policy = get_object(get_object(spec, "TaskTemplate"), "RestartPolicy")
    return get_string(policy, "Condition") in ("none", "on-failure")


def _has_completed_task(service: Json, listing: SwarmSnapshot) -> bool:
    return any(
        get_string(task, "ServiceID") == get_string(service, "ID")
        and get_string(get_object(task, "Status"), "State") == "complete"
        for task in listing.tasks
    )


def _plan_service(
    name: str,
    service: Json,
    listing: SwarmSnapshot,
    names: Mapping[str, str],
    *,
    has_ended: bool,
) -> ServiceMigration:
    data = find_service_data(service, listing)
    ports = get_objects(get_object(service, "Endpoint"), "Ports")
    move, reason = MigrationStrategy.BESIDE, ""
    if has_ended:
        move, reason = MigrationStrategy.ENDED, "it has completed"
    elif get_string(service, "ID") in listing.data_nodes_by_suspended_service:
        move, reason = MigrationStrategy.PAUSED, "it was stopped for the move"
    elif data.needs_exclusive_access:
        what = ", ".join((*data.local_volumes, *data.bind_directories)) or "shared data"
        move, reason = MigrationStrategy.PAUSED, f"only one task at a time may write to {what}"
    elif _is_on_host_network(service):
        move, reason = MigrationStrategy.PAUSED, "it uses the network of its host"
    return ServiceMigration(
        name,
        get_string(service, "ID"),
        _format_replicas(service),
        move,
        reason,
        tuple(sorted(names[node_id] for node_id in data.node_ids if node_id in names))
        if data.is_node_local
        else (),
        tuple(
            f"{port.get('PublishedPort')}/{get_string(port, 'Protocol') or 'tcp'}" for port in ports
        ),
    )


def _is_on_host_network(service: Json) -> bool:
    networks = get_objects(get_object(get_object(service, "Spec"), "TaskTemplate"), "Networks")
    return any(get_string(network, "Target") == "host" for network in networks)


def _format_replicas(service: Json) -> str:
    if is_global_service(service):
        return "global"
    mode = get_object(get_object(service, "Spec"), "Mode")
    job = get_object(mode, "ReplicatedJob")
    replicas = (
        job.get("TotalCompletions") if job else get_object(mode, "Replicated").get("Replicas")
    )
    return str(1 if replicas is None else replicas)


def _find_behaviour_differences(service: Json, listing: SwarmSnapshot) -> Iterable[str]:
    """Yield the ways in which a service will behave differently than in the Swarm."""
    container = get_object(get_object(get_object(service, "Spec"), "TaskTemplate"), "ContainerSpec")
    has_host_port = any(
        get_string(port, "PublishMode") == "host"
        for port in get_objects(get_object(service, "Endpoint"), "Ports")
    )
    if has_host_port and not get_object(container, "Healthcheck"):
        yield (
            "its port switches to dray's container as soon as that runs: add a health check, so "
            "that it switches only when the container is ready"
        )
    data = find_service_data(service, listing)
    if data.bind_directories and len(data.node_ids) > 1 and not is_global_service(service):
        yield f"all replicas run on one node, because they mount {', '.join(data.bind_directories)}"


def _find_migration_blockers(
    service: Json, listing: SwarmSnapshot, *, has_ended: bool, is_placed: bool
) -> Iterable[str]:
    """Yield the problems that block a service's migration."""
    data = find_service_data(service, listing)
    for node_id, name in find_down_nodes_with_tasks(service, listing).items():
        yield (
            f"the Swarm lists its task on {name} as running, but that node is "
            f"down: start it, or `docker node rm --force {node_id}`"
        )
    if data.is_node_local and not (
        data.node_ids or is_placed or has_ended or is_global_service(service)
    ):
        yield (
            "it is not running, and the Swarm does not know which node has its data "
            f"({', '.join((*data.local_volumes, *data.bind_directories))}): "
            "name that node in the file, with a constraint such as `node.hostname == n1`"
        )
    per_slot = [name for name in data.local_volumes if value_scope(name) is ValueScope.SLOT]
    if per_slot and len(data.node_ids) > 1 and not is_global_service(service):
        yield f"each replica has its own data ({', '.join(per_slot)}): move those volumes by hand"
    if (
        _can_complete(service)
        and not has_ended
        and "Job" in "".join(get_object(get_object(service, "Spec"), "Mode"))
    ):
        yield "it is a job that is still running: wait for it"


# --- stacks ---


@dataclass(frozen=True, slots=True)
class StackFileInfo:
    """A stack's Compose file, as read back from disk.

    Attributes:
        file: Its path.
        secrets: The full names of the secrets that it needs.
        problems: What is wrong with it.
        node_constrained_services: The services that it constrains to particular nodes.
    """

    file: str
    secrets: tuple[str, ...] = ()
    problems: tuple[str, ...] = ()
    node_constrained_services: frozenset[str] = frozenset()


def plan_migration(
    listing: SwarmSnapshot,
    stacks: Iterable[Stack],
    machines: tuple[SwarmNode, ...],
    written: Mapping[str, StackFileInfo],
) -> MigrationPlan:
    """Return the migration plan.

    Args:
        written: Their files by project.
    """
    names = {machine.swarm_id: machine.name for machine in machines}
    moves = {
        stack.name: _plan_stack(stack, listing, names, written[stack.project]) for stack in stacks
    }
    steps = _group_by_shared_networks(
        {stack.name: _get_overlay_network_ids(stack, listing) for stack in stacks}
    )
    return MigrationPlan(machines, tuple(tuple(moves[name] for name in step) for step in steps))


def _plan_stack(
    stack: Stack, listing: SwarmSnapshot, names: Mapping[str, str], written: StackFileInfo
) -> StackMigration:
    ended = find_completed_services(stack, listing)
    services, notes, problems = [], [], list(written.problems)
    for name, service in stack.services.items():
        has_ended = name in ended
        services.append(_plan_service(name, service, listing, names, has_ended=has_ended))
        notes += [f"{name}: {note}" for note in _find_behaviour_differences(service, listing)]
        blockers = _find_migration_blockers(
            service,
            listing,
            has_ended=has_ended,
            is_placed=name in written.node_constrained_services,
        )
        problems += [f"{name}: {problem}" for problem in blockers]
    templates = {
        get_string(get_object(secret, "Spec"), "Name")
        for secret in listing.secrets
        if get_object(get_object(secret, "Spec"), "Templating")
    }
    problems += [
        f"secret {name} is a template, and the Swarm only reveals it filled in: write "
        "the template to a file, and name that with `file:`"
        for name in written.secrets
        if name in templates
    ]
    return StackMigration(
        stack.name,
        stack.project,
        written.file,
        tuple(services),
        written.secrets,
        tuple(notes),
        tuple(problems),
    )


def _get_overlay_network_ids(stack: Stack, listing: SwarmSnapshot) -> frozenset[str]:
    """Return the ids of the overlay networks that a stack's services are attached to."""
    overlay_ids = {
        get_string(network, "Id")
        for network in listing.networks
        if get_string(network, "Name") not in ("host", "none", "bridge", "ingress")
    }
    return frozenset(
        get_string(network, "Target")
        for service in stack.services.values()
        for network in get_objects(
            get_object(get_object(service, "Spec"), "TaskTemplate"), "Networks"
        )
        if get_string(network, "Target") in overlay_ids
    )


def _group_by_shared_networks(networks: Mapping[str, frozenset[str]]) -> list[list[str]]:
    """Group stacks into steps; those that share a network, even indirectly, move together."""
    steps: list[tuple[frozenset[str], list[str]]] = []
    for name, network_ids in networks.items():
        joined = [step for step in steps if step[0] & network_ids]
        index = steps.index(joined[0]) if joined else len(steps)
        together = [member for _, names in joined for member in names]
        steps = [step for step in steps if step not in joined]
        steps.insert(index, (network_ids.union(*(ids for ids, _ in joined)), [*together, name]))
    return [names for _, names in steps]


def find_file_problems(
    found: Loaded | Rejected, project: str, services: Iterable[str]
) -> tuple[str, ...]:
    """Return the problems that keep a file from replacing its stack.

    A service that was renamed would run on both sides at once, on the same data.

    Args:
        found: The result of loading the file.
        project: The project name that the stack must have.
        services: The stack's services that have not completed.
    """
    if isinstance(found, Rejected):
        return tuple(map(str, found.problems))
    problems = list(map(str, found.refusals))
    if found.project.name != project:
        problems.append(
            f"its project must be named {project} until it has moved, not {found.project.name}"
        )
    in_file = {service.name for service in found.project.services}
    problems += [
        f"{name} is not in the file, or has a profile there: keep it under this name "
        "until it has moved, or remove it from the Swarm first"
        for name in services
        if name not in in_file
    ]
    return tuple(problems)


def find_node_constrained_services(project: ProjectSpec) -> frozenset[str]:
    """Return the services that are constrained to particular nodes; role and platform aside."""
    return frozenset(
        service.name
        for service in project.services
        for constraint in service.placement.constraints
        if constraint.op is ConstraintOp.EQUAL
        and not constraint.key.startswith(("node.role", "node.platform"))
    )
