"""Calls the engine of a Swarm manager, and reads the Swarm's objects through it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from docker.errors import APIError

from dray.cli.workflows.swarm.core.snapshot import SwarmSnapshot
from dray.cli.workflows.swarm.core.suspension import (
    get_saved_data_nodes,
    is_suspended,
    restore_original_spec,
)
from dray.data.catalogue import NETWORK_FILE_SYSTEMS
from dray.docker_api.core.values import Json, get_object, get_objects, get_string
from dray.errors import DrayError, FailedPrecondition, InvalidRequest
from dray.machine.engine_client import EngineClient, EngineSession

_PROC_MOUNTS_PATH: Final = Path("/proc/self/mounts")
_PREDEFINED_NETWORKS: Final = ("host", "none", "bridge")  # each engine has them; a Swarm lists none


async def call_swarm(engine: EngineClient, request: Callable[[EngineSession], Any]) -> Any:
    """Return the result of an SDK call to a Swarm manager.

    Raises:
        DrayError: The engine refuses, or does not respond.
    """

    def run(api: EngineSession) -> Any:
        try:
            return request(api)
        except APIError as error:
            raise _convert_refusal(error) from error

    return await engine.call(run)


def _convert_refusal(error: APIError) -> DrayError:
    message = error.explanation or ""
    if error.status_code == 503 and "swarm" in message.lower():
        return FailedPrecondition(
            "the Docker Engine on this host is not a Swarm manager",
            hint="run the command on a manager, where `docker node ls` works",
        )
    assert error.response is not None
    request = f"{error.response.request.method} {urlsplit(error.response.url).path}"
    return InvalidRequest(f"the Docker Engine refuses {request}: {message}")


async def list_tasks(engine: EngineClient, *service_ids: str) -> list[Json]:
    """Return the tasks of services, including removed services whose tasks are still stopping."""
    tasks = await call_swarm(engine, lambda api: api.tasks()) or []
    return [task for task in tasks if get_string(task, "ServiceID") in service_ids]


def get_container_id(task: Json) -> str:
    """Return the id of a task's container; empty if it has none yet."""
    return get_string(get_object(get_object(task, "Status"), "ContainerStatus"), "ContainerID")


async def read_swarm(engine: EngineClient) -> SwarmSnapshot:
    """Return a snapshot of the Swarm's objects.

    Raises:
        DrayError: This host is no manager of one, or its engine does not respond.
    """
    services = await call_swarm(engine, lambda api: api.services()) or []
    networks = await _fetch_networks(engine, services)
    return SwarmSnapshot(
        services=tuple(
            _replace_predefined_network_ids(restore_original_spec(service), networks)
            for service in services
        ),
        data_nodes_by_suspended_service={
            get_string(service, "ID"): get_saved_data_nodes(service)
            for service in services
            if is_suspended(service)
        },
        tasks=tuple(await call_swarm(engine, lambda api: api.tasks()) or ()),
        nodes=tuple(await call_swarm(engine, lambda api: api.nodes()) or ()),
        networks=tuple(networks.values()),
        configs=tuple(await call_swarm(engine, lambda api: api.configs()) or ()),
        secrets=tuple(await call_swarm(engine, lambda api: api.secrets()) or ()),
        network_mount_points=await asyncio.to_thread(_read_network_mount_points),
    )


async def _fetch_networks(engine: EngineClient, services: list[Json]) -> dict[str, Json]:
    """Return the Swarm's networks by id, also those that it does not list."""
    listed = await call_swarm(engine, lambda api: api.networks())
    networks = {
        get_string(network, "Id"): network
        for network in listed
        if get_string(network, "Scope") == "swarm"
    }
    for service in services:
        for attached in get_objects(_get_task_template(service), "Networks"):
            target = get_string(attached, "Target")
            if target not in networks:
                networks[target] = await _inspect_network(engine, target)
    return networks


async def _inspect_network(engine: EngineClient, network_id: str) -> Json:
    network: Json = await call_swarm(engine, lambda api: api.inspect_network(network_id))
    return network


def _get_task_template(service: Json) -> Json:
    return get_object(get_object(service, "Spec"), "TaskTemplate")


def _replace_predefined_network_ids(service: Json, networks: dict[str, Json]) -> Json:
    """Return a service in which an engine's own network has its name, in place of an id."""
    template = _get_task_template(service)
    targets = []
    for attached in get_objects(template, "Networks"):
        name = get_string(networks[get_string(attached, "Target")], "Name")
        targets.append(attached | {"Target": name} if name in _PREDEFINED_NETWORKS else attached)
    spec = get_object(service, "Spec") | {"TaskTemplate": template | {"Networks": targets}}
    return service | {"Spec": spec}


def _read_network_mount_points() -> tuple[str, ...]:
    """Return where this host has mounted network file systems."""
    mounts = (
        line.split(" ") for line in _PROC_MOUNTS_PATH.read_text("utf-8", "replace").splitlines()
    )
    return tuple(sorted(fields[1] for fields in mounts if fields[2] in NETWORK_FILE_SYSTEMS))
