"""Formats the containers of all nodes as the engine's lists, details and events.

The engine's own description of a local container is more complete and more recent. So it is kept,
and only gets the networks, ports and labels that the container would have under Compose.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from dray.docker_api.core.discovery.records import TaskContainer, TaskContainers
from dray.docker_api.core.entries import Entry, Filters, filter_entries
from dray.docker_api.core.values import ZERO_TIMESTAMP, Json, derive_object_id, format_timestamp
from dray.names import DOCKER_NETWORK
from dray.node.runtime.docker.core.answers import health_from_list_entry
from dray.node.runtime.docker.core.create_request import LABEL_TASK_ID

LIST_FILTERS: Final = frozenset({"id", "name", "label", "status", "health", "network"})
_SHORT_ID_LENGTH: Final = 12


def merge_lists(local: Sequence[Json], containers: TaskContainers, filters: Filters) -> list[Json]:
    """Return the engine's list with the tasks of all other nodes, filtered."""
    rows: dict[str, Json] = {}
    running_here = set()
    for row in local:
        container = containers.get((row.get("Labels") or {}).get(LABEL_TASK_ID, ""))
        if container is None:
            # Without its networks and ports, a new task would make its service's routes conflict.
            if not containers or LABEL_TASK_ID not in (row.get("Labels") or {}):
                rows[row["Id"]] = row
        elif row.get("State") == "running" and not container.is_withdrawn:
            running_here.add(container.task_id)
            summary = _build_summary(_with_local_address(container, row))
            names = summary["Names"] if container.container_id == row["Id"] else row["Names"]
            rows[row["Id"]] = row | {
                "Names": names,
                "Labels": row["Labels"] | container.labels,
                "Ports": summary["Ports"] or row.get("Ports"),
                "NetworkSettings": summary["NetworkSettings"],
            }
    for container in containers.values():
        if container.is_listed and container.task_id not in running_here:
            rows[container.container_id] = _build_summary(container)
    entries = map(_build_entry, rows.values())
    return [entry.json for entry in filter_entries("container", entries, filters)]


def _build_entry(row: Json) -> Entry:
    networks = (row.get("NetworkSettings") or {}).get("Networks") or {}
    return Entry(
        row["Id"],
        next(iter(row.get("Names") or ()), ""),
        row,
        {
            "label": row.get("Labels") or {},
            "status": row.get("State", ""),
            "health": health_from_list_entry(row).name.lower(),
            "network": {name: item.get("NetworkID", "") for name, item in networks.items()},
        },
    )


def find_container(containers: TaskContainers, term: str) -> TaskContainer | None:
    """Return the running container with an id, a short id or a name."""
    for container in containers.values():
        has_id = len(term) >= _SHORT_ID_LENGTH and container.container_id.startswith(term)
        if container.is_running and (has_id or container.name == term):
            return container
    return None


def extend_local_details(details: Json, containers: TaskContainers) -> Json:
    """Return the engine's details of a container, as it appears in `merge_lists`."""
    config, settings = details["Config"], details.get("NetworkSettings") or {}
    container = containers.get((config.get("Labels") or {}).get(LABEL_TASK_ID, ""))
    if container is None:
        return details
    is_current = container.container_id == details["Id"]
    if not details["State"].get("Running"):  # it may be asleep
        return build_details(container) if is_current and container.is_listed else details
    added = build_details(_with_local_address(container, details))
    ports = (settings.get("Ports") or {}) | added["NetworkSettings"]["Ports"]
    return details | {
        "Name": added["Name"] if is_current else details["Name"],
        "Config": config
        | {
            "Labels": config["Labels"] | container.labels,
            "ExposedPorts": {port: {} for port in ports},
        },
        "NetworkSettings": settings | added["NetworkSettings"] | {"Ports": ports},
    }


def _with_local_address(container: TaskContainer, description: Json) -> TaskContainer:
    networks = (description.get("NetworkSettings") or {}).get("Networks") or {}
    address = (networks.get(DOCKER_NETWORK) or {}).get("IPAddress")
    return replace(container, address=address or container.address)


def _build_summary(container: TaskContainer) -> Json:
    ports: list[Json] = []
    for port, bindings in container.ports.items():
        number, _, protocol = port.partition("/")
        exposed = {"PrivatePort": int(number), "Type": protocol}
        ports += [
            exposed | {"IP": binding["HostIp"], "PublicPort": int(binding["HostPort"])}
            for binding in bindings
        ] or [exposed]
    health = container.health.replace("starting", "health: starting")
    return {
        "Id": container.container_id,
        "Names": [f"/{container.name}"],
        "Image": container.image,
        "ImageID": container.image_id,
        "Command": "",
        "Created": int(container.started_unix_s),
        "Ports": ports,
        "Labels": container.labels,
        "State": "running",
        "Status": f"Up ({health})" if health else "Up",
        "HostConfig": {"NetworkMode": DOCKER_NETWORK},
        "NetworkSettings": {"Networks": _build_networks(container)},
        "Mounts": [],
    }


def build_details(container: TaskContainer) -> Json:
    """Return the response of `GET /containers/ID/json` for a running container."""
    started = format_timestamp(container.started_unix_s)
    state: Json = {"Status": "running", "Running": True, "Paused": False, "Restarting": False}
    state |= {"Pid": 0, "ExitCode": 0, "StartedAt": started, "FinishedAt": ZERO_TIMESTAMP}
    if container.health:
        state["Health"] = {"Status": container.health, "FailingStreak": 0, "Log": []}
    return {
        "Id": container.container_id,
        "Name": f"/{container.name}",
        "Created": started,
        "Image": container.image_id,
        "State": state,
        "Config": {
            "Hostname": container.hostname,
            "Image": container.image,
            "Env": container.environment,
            "Labels": container.labels,
            "ExposedPorts": {port: {} for port in container.ports},
        },
        # Never "host", for which a proxy would connect to its own node.
        "HostConfig": {"NetworkMode": DOCKER_NETWORK},
        "NetworkSettings": {
            "Ports": {port: bindings or None for port, bindings in container.ports.items()},
            "Networks": _build_networks(container),
        },
        "Mounts": [],
    }


def _build_networks(container: TaskContainer) -> Json:
    return {
        name: {
            "NetworkID": derive_object_id("network", name),
            "IPAddress": container.address,
            "GlobalIPv6Address": container.address6,
            "Aliases": [container.labels["dray.service"]],
        }
        for name in container.networks
    }


def list_events(
    before: TaskContainers, after: TaskContainers, filters: Filters, now_unix_s: float
) -> Iterator[Json]:
    """Yield the events that lead from one state to the next, as far as the filters allow."""
    for container, action in _list_changes(before, after):
        attributes = container.labels | {"name": container.name, "image": container.image}
        accepted = {
            "type": {"container"},
            "scope": {"local"},
            "event": {action, action.partition(":")[0]},
            "image": {container.image, container.image.rpartition(":")[0]},
            "container": {
                container.name,
                container.container_id,
                container.container_id[:_SHORT_ID_LENGTH],
            },
        }
        labels = {*attributes, *(f"{name}={value}" for name, value in attributes.items())}
        if labels.issuperset(filters.get("label", ())) and all(
            accepted[key] & filters[key] for key in accepted.keys() & filters.keys()
        ):
            yield {
                "status": action,
                "id": container.container_id,
                "from": container.image,
                "Type": "container",
                "Action": action,
                "Actor": {"ID": container.container_id, "Attributes": attributes},
                "scope": "local",
                "time": int(now_unix_s),
                "timeNano": int(now_unix_s * 1_000_000_000),
            }


def _list_changes(
    before: TaskContainers, after: TaskContainers
) -> Iterator[tuple[TaskContainer, str]]:
    old, new = (
        {container.container_id: container for container in state.values() if container.is_listed}
        for state in (before, after)
    )
    for container_id, container in new.items():
        previous = old.get(container_id)
        # A proxy reads a container again only after these events. Each leader has its own clock.
        if previous is None or container != replace(
            previous, health=container.health, started_unix_s=container.started_unix_s
        ):
            yield container, "start"
        elif previous.health != container.health:
            yield container, f"health_status: {container.health or 'healthy'}"
    for container_id, container in old.items():
        if container_id not in new:
            yield container, "die"
