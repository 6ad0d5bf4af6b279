"""Derives from the cluster's tasks what a proxy must know, and which of them get requests."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Final, TypeAlias

from dray.cluster.label_proxies import ROUTING_VARIABLES
from dray.cluster.port_ranges import expand_short_ranges
from dray.docker_api.core.names import ProjectResources, add_stack_label
from dray.model import GLOBAL_KINDS, AttemptState, Health, NetworkMode, ServiceSpec
from dray.node.agent.core.container_request import format_attempt_container_name
from dray.templates.swarm import (
    PlaceholderValues,
    expand_container,
    swarm_service_id,
    swarm_service_name,
)
from dray.views import ImageConfig, SlotState, Task

_PORT_RANGE: Final = re.compile(r"([0-9]{1,5})(?:-([0-9]{1,5}))?(?:/([a-z]+))?")
_PORTS_PER_RANGE_MAX: Final = 256


@dataclass(frozen=True, slots=True)
class TaskContainer:
    """The container of a task, in values that JSON can store.

    Attributes:
        container_id: Empty: it is not reported yet.
        ports: The bindings on the nodes, by exposed port such as "80/tcp".
        health: As Docker writes it; empty without a health check.
        is_running: It runs, or a connection wakes it.
        is_withdrawn: It is stopping or unreachable, and another replica serves.
    """

    task_id: str
    image: str
    labels: dict[str, str]
    environment: list[str]
    ports: dict[str, list[dict[str, str]]]
    networks: list[str] = field(default_factory=list)
    name: str = ""
    hostname: str = ""
    container_id: str = ""
    image_id: str = ""
    address: str = ""
    address6: str = ""
    health: str = ""
    started_unix_s: float = 0.0
    is_running: bool = False
    is_withdrawn: bool = False

    @property
    def is_listed(self) -> bool:
        """Whether proxies see it."""
        return self.is_running and not self.is_withdrawn


TaskContainers: TypeAlias = Mapping[str, TaskContainer]
"""By task id."""


@dataclass(frozen=True, slots=True)
class TaskDefinition:
    """What does not change while a task exists.

    Attributes:
        spec: The revision that it runs.
        node_address: Set if it is on its host's network.
    """

    spec: ServiceSpec
    resources: ProjectResources
    node_address: str = ""


def build_containers(
    tasks: Sequence[Task],
    definitions: Mapping[str, TaskDefinition],
    images: Mapping[str, ImageConfig],
    before: TaskContainers,
) -> TaskContainers:
    """Return the containers of the tasks that have a definition.

    Unknown is not dead: a task without a report, as after an election, stays as it was `before`.
    """
    by_id = {str(task.task_id): task for task in tasks if task.task_id in definitions}
    containers = {
        task_id: before[task_id]
        if task.observed is None and task_id in before
        else _build_container(task, definitions[task_id], images)
        for task_id, task in by_id.items()
    }
    running = {task_id: task for task_id, task in by_id.items() if containers[task_id].is_running}
    served = {
        task.slot.service_key
        for task_id, task in running.items()
        if not _is_leaving(task) and containers[task_id].health in ("", "healthy")
    }
    neighbours = {
        (task.node_id, task.slot.project, task.slot.service): containers[task_id]
        for task_id, task in running.items()
    }
    for task_id, task in by_id.items():
        template, container = definitions[task_id].spec.task, containers[task_id]
        owner = neighbours.get((task.node_id, task.slot.project, template.network_mode_target))
        if template.network_mode is NetworkMode.SERVICE and owner is not None:
            container = replace(container, networks=owner.networks, address=owner.address)
        # A run has the labels of its service, but must not get its traffic.
        is_run = definitions[task_id].spec.dray.run is not None
        is_withdrawn = is_run or (_is_leaving(task) and task.slot.service_key in served)
        containers[task_id] = replace(container, is_withdrawn=is_withdrawn)
    return containers


def _is_leaving(task: Task) -> bool:
    return task.is_stopping or task.is_unheard or task.state is SlotState.UNKNOWN


def _build_container(
    task: Task, definition: TaskDefinition, images: Mapping[str, ImageConfig]
) -> TaskContainer:
    assert task.task_id is not None
    spec, slot, report = definition.spec, task.slot, task.observed
    image = images.get(report.image_digest if report else "", ImageConfig())
    values = PlaceholderValues(
        slot.project,
        slot.service,
        spec.labels,
        slot=0 if spec.mode.kind in GLOBAL_KINDS else slot.slot,
        task_id=task.task_id,
        node_id=task.node_id or "",
        node_name=task.node_name,
    )
    expanded = expand_container(spec.task.container, values, {})
    networks = [definition.resources.get_network_name(item.network) for item in spec.task.networks]
    container = TaskContainer(
        task.task_id,
        task.image,
        dict(image.labels) | add_stack_label(slot.project, expanded.labels) | _build_labels(task),
        [f"{item.name}={item.value}" for item in expanded.environment if item.value is not None],
        _build_ports(spec, image),
        ["host"] if spec.task.network_mode is NetworkMode.HOST else networks,
        name=spec.task.container_name if spec.mode.replicas == 1 else "",
        hostname=expanded.hostname or f"{slot.service}-{slot.slot}",
    )
    if report is None or not report.container_id:
        return container
    has_health = report.health is not Health.NONE and not report.is_asleep
    is_alive = report.state in (AttemptState.RUNNING, AttemptState.STOPPING)
    return replace(
        container,
        name=container.name
        or format_attempt_container_name(
            task.task_id, slot, report.container_number or report.attempt
        ),
        container_id=report.container_id,
        image_id=report.image_digest,
        address=definition.node_address or report.address,
        address6=report.address6,
        health=report.health.name.lower() if has_health else "",
        started_unix_s=report.started_unix_s,
        is_running=is_alive or report.is_asleep,
    )


def _build_labels(task: Task) -> dict[str, str]:
    """Return the labels that identify a task; Traefik groups replicas by those of Compose."""
    slot = task.slot
    return {
        "com.docker.compose.project": slot.project,
        "com.docker.compose.service": slot.service,
        "com.docker.compose.container-number": str(slot.slot),
        "com.docker.compose.oneoff": "False",
        "com.docker.swarm.node.id": task.node_id or "",
        "com.docker.swarm.service.id": swarm_service_id(slot.project, slot.service),
        "com.docker.swarm.service.name": swarm_service_name(slot.project, slot.service),
        "com.docker.swarm.task.id": task.task_id or "",
        "dray.project": slot.project,
        "dray.service": slot.service,
        "dray.slot": str(slot.slot),
        "dray.task-id": task.task_id or "",
    }


def _build_ports(spec: ServiceSpec, image: ImageConfig) -> dict[str, list[dict[str, str]]]:
    ports: dict[str, list[dict[str, str]]] = {}
    for text in (*image.exposed_ports, *spec.task.expose):
        if match := _PORT_RANGE.fullmatch(text):
            numbers = range(int(match[1]), min(int(match[2] or match[1]), 65_535) + 1)
            ports |= {f"{n}/{match[3] or 'tcp'}": [] for n in numbers[:_PORTS_PER_RANGE_MAX]}
    for port in expand_short_ranges(spec.ports):
        bindings = ports.setdefault(f"{port.target}/{port.protocol.name.lower()}", [])
        if port.published:
            address = port.host_ip or "0.0.0.0"  # noqa: S104 - reported, not bound
            bindings.append({"HostIp": address, "HostPort": str(port.published)})
    return ports


def encode_containers(containers: TaskContainers) -> bytes:
    """Serialize containers for the node's disk, without environments that no route needs."""
    stored = [
        container
        if any(variable.startswith(ROUTING_VARIABLES) for variable in container.environment)
        else replace(container, environment=[])
        for container in containers.values()
    ]
    return json.dumps([asdict(container) for container in stored]).encode()


def decode_containers(data: bytes) -> TaskContainers | None:
    """Return what `encode_containers` wrote; None if it is damaged or of another version."""
    try:
        return {fields["task_id"]: TaskContainer(**fields) for fields in json.loads(data)}
    except ValueError, TypeError, KeyError:
        return None
