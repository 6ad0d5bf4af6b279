"""Finds a Swarm service's node-local data (volumes and bind mounts) and the nodes that hold it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from dray.cli.workflows.swarm.core.snapshot import SwarmSnapshot, get_node_host_name, is_node_down
from dray.data.kinds import classify_driver
from dray.docker_api.core.values import Json, get_object, get_objects, get_string, get_string_map
from dray.model import is_everywhere

_ACTIVE_TASK_STATES: Final = frozenset(
    {
        "new", "pending", "assigned", "accepted", "preparing", "ready", "starting", "running",
    }
)  # fmt: skip
_STARTED_TASK_STATES: Final = frozenset({"running", "complete", "shutdown", "failed"})


@dataclass(frozen=True, slots=True)
class ServiceData:
    """The data that a service keeps on nodes.

    Attributes:
        local_volumes: The names of its node-local volumes.
        bind_directories: The host directories that it bind-mounts.
        node_ids: The ids of the nodes where its tasks run, or last ran.
        needs_exclusive_access: It writes to data that a task has to itself, so a second task could
            corrupt it.
    """

    local_volumes: tuple[str, ...] = ()
    bind_directories: tuple[str, ...] = ()
    node_ids: tuple[str, ...] = ()
    needs_exclusive_access: bool = False

    @property
    def is_node_local(self) -> bool:
        """Whether any of the data is node-local."""
        return bool(self.local_volumes or self.bind_directories)


def is_global_service(service: Json) -> bool:
    """Return whether a service runs once on each node."""
    mode = get_object(get_object(service, "Spec"), "Mode")
    return mode.get("Global") is not None or mode.get("GlobalJob") is not None


def list_active_tasks(service: Json, listing: SwarmSnapshot) -> list[Json]:
    """Return the tasks of a service that run or are about to."""
    return [
        task
        for task in _list_service_tasks(service, listing)
        if get_string(task, "DesiredState") in ("running", "ready", "accepted", "complete")
        and get_string(get_object(task, "Status"), "State") in _ACTIVE_TASK_STATES
    ]


def _list_service_tasks(service: Json, listing: SwarmSnapshot) -> Iterable[Json]:
    return (
        task for task in listing.tasks if get_string(task, "ServiceID") == get_string(service, "ID")
    )


def find_service_data(service: Json, listing: SwarmSnapshot) -> ServiceData:
    """Return a service's data and the nodes that hold it."""
    template = get_object(get_object(service, "Spec"), "TaskTemplate")
    volumes: list[str] = []
    directories: list[str] = []
    shared = is_written = False
    for mount in get_objects(get_object(template, "ContainerSpec"), "Mounts"):
        source, kind = get_string(mount, "Source"), get_string(mount, "Type")
        if not source or kind not in ("volume", "bind") or _is_system_mount(kind, source):
            continue
        is_shared = _is_on_shared_storage(mount, source, kind, listing.network_mount_points)
        shared |= is_shared
        is_written |= not mount.get("ReadOnly")
        if not is_shared:
            (volumes if kind == "volume" else directories).append(source)
    running = Counter(
        filter(None, (get_string(t, "NodeID") for t in list_active_tasks(service, listing)))
    )
    before = listing.data_nodes_by_suspended_service.get(get_string(service, "ID"), ())
    homes = tuple(sorted(running)) or before or _find_last_task_node(service, listing)
    is_local = bool(volumes or directories)
    fewest = min(running.values(), default=0) if is_local else running.total()
    is_sole = is_written and (is_local or shared) and fewest == 1
    return ServiceData(tuple(volumes), tuple(directories), homes, is_sole)


def build_data_constraints(service: Json, listing: SwarmSnapshot) -> list[str]:
    """Return constraints that keep a service on the Swarm nodes with its data, if it has any."""
    data = find_service_data(service, listing)
    if is_global_service(service) or not data.is_node_local:
        return []
    nodes = {get_string(node, "ID"): node for node in listing.nodes}
    homes = [node_id for node_id in data.node_ids if node_id in nodes]
    if not homes and len(nodes) == 1:  # it can be nowhere else
        homes = list(nodes)
    if len(homes) < 2:
        return [f"node.id == {node_id}" for node_id in homes]
    names = {get_node_host_name(nodes[node_id]) for node_id in homes}
    return [
        f"node.id != {node_id}"
        for node_id, node in nodes.items()
        # A host that has left and joined again is listed twice.
        if node_id not in homes and not (is_node_down(node) and get_node_host_name(node) in names)
    ]


def find_down_nodes_with_tasks(service: Json, listing: SwarmSnapshot) -> dict[str, str]:
    """Return the down nodes, as names by id, on which the Swarm still counts a task as running.

    The Swarm does so for a day, and waiting for those tasks to stop would take as long.
    """
    down = {
        get_string(node, "ID"): get_node_host_name(node)
        for node in listing.nodes
        if is_node_down(node)
    }
    return {
        get_string(task, "NodeID"): down[get_string(task, "NodeID")]
        for task in _list_service_tasks(service, listing)
        if get_string(task, "NodeID") in down
        and get_string(get_object(task, "Status"), "State") in _ACTIVE_TASK_STATES
    }


def _is_system_mount(kind: str, source: str) -> bool:
    """Return whether a mount is a system path, such as the engine's socket, and not data."""
    return kind == "bind" and is_everywhere(source)


def _is_on_shared_storage(
    mount: Json, source: str, kind: str, network_mount_points: Iterable[str]
) -> bool:
    """Return whether a mount is on shared storage, the same on every node."""
    if kind == "bind":
        return any(
            f"{source}/".startswith(f"{directory.rstrip('/')}/")
            for directory in network_mount_points
        )
    driver = get_object(get_object(mount, "VolumeOptions"), "DriverConfig")
    options = tuple(get_string_map(driver, "Options").items())
    return classify_driver(get_string(driver, "Name"), options).is_remote


def _find_last_task_node(service: Json, listing: SwarmSnapshot) -> tuple[str, ...]:
    """Return the node of the newest task that has run; of a service scaled to 0 none is known."""
    ran = [
        task
        for task in _list_service_tasks(service, listing)
        if get_string(task, "NodeID")
        and get_string(get_object(task, "Status"), "State") in _STARTED_TASK_STATES
    ]
    newest = max(
        ran, key=lambda task: get_string(get_object(task, "Status"), "Timestamp"), default=None
    )
    return () if newest is None else (get_string(newest, "NodeID"),)
