"""Describes the containers of a Compose project, with what they mount and listen on."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
from dataclasses import replace
from typing import Final

from dray.convert.wire import CONTENT_BYTES_MAX
from dray.data.kinds import DataKind, classify_mount
from dray.errors import DrayError, ResourceExhausted
from dray.images import repository_of
from dray.model import StringMap, string_map
from dray.node.daemon.node import Node
from dray.node.network.linux.container_sockets import read_listeners
from dray.node.runtime.docker.compose import ComposeEngine
from dray.node.runtime.docker.core.answers import EngineJson
from dray.node.runtime.docker.core.compose import (
    get_project_name,
    parse_container,
    parse_container_setup,
)
from dray.node.volumes.inventory.layers import find_layer_databases, list_changed_files
from dray.views import ComposeContainer, ComposeSetup

CONTAINERS_MAX: Final = 500
_PORTS_MAX: Final = 64
_EPHEMERAL_PORT_MIN: Final = 32_768  # these differ after each start
_SEARCH_TIMEOUT_S: Final = 40.0  # for all containers; the leader waits 60 s for the response
_CONCURRENT_SEARCHES_MAX: Final = 4
_REGISTRY_TIMEOUT_S: Final = 5.0


async def inspect_containers(
    node: Node, engine: ComposeEngine, project: str
) -> list[ComposeContainer]:
    """Return a project's containers with their setups.

    Raises:
        ResourceExhausted: It has more than `CONTAINERS_MAX`.
    """
    entries = await engine.list_containers()
    ids = [entry["Id"] for entry in entries if get_project_name(entry) == project]
    if len(ids) > CONTAINERS_MAX:
        raise ResourceExhausted(
            f"project {project} has {len(ids)} containers; the limit is {CONTAINERS_MAX}",
            hint="remove those that have exited, or scale it down",
        )
    containers = []
    for container_id in ids:
        if (details := await engine.inspect(container_id)) is None:
            continue
        # containerd's image store forgets an image when a build or a pull takes its tag.
        own_image = await engine.inspect_image(details["Image"])
        image = own_image or await engine.inspect_image(details["Config"]["Image"])
        setup = parse_container_setup(details, image or {}, entries)
        file_digests = await asyncio.to_thread(_hash_mounted_files, setup)
        setup = replace(setup, file_digests=file_digests, is_image_lost=own_image is None)
        ports = await read_listening_ports(details)
        containers.append(replace(parse_container(details), listening_ports=ports, setup=setup))
    searches = asyncio.Semaphore(_CONCURRENT_SEARCHES_MAX)
    containers = await asyncio.gather(*(_add_databases(node, c, searches) for c in containers))
    containers = await asyncio.gather(*(_add_changed_files(node, c, searches) for c in containers))
    return await asyncio.gather(*(_confirm_digest(node, container) for container in containers))


async def read_listening_ports(details: EngineJson) -> tuple[int, ...]:
    """Return the TCP ports that a container with a network of its own serves."""
    mode, pid = details["HostConfig"].get("NetworkMode") or "", details["State"].get("Pid")
    if pid and mode != "host" and not mode.startswith("container:"):
        with contextlib.suppress(DrayError):  # it has just exited
            ports = (await asyncio.to_thread(read_listeners, pid)).public
            return tuple(sorted(port for port in ports if port < _EPHEMERAL_PORT_MIN)[:_PORTS_MAX])
    return ()


def _hash_mounted_files(setup: ComposeSetup) -> StringMap:
    digests = {}
    for mount in setup.mounts:
        if classify_mount(mount) is not DataKind.HOST_PATH:
            continue
        with contextlib.suppress(OSError):  # such a file is not compared
            if os.path.isfile(mount.source) and os.path.getsize(mount.source) <= CONTENT_BYTES_MAX:
                with open(mount.source, "rb") as file:
                    digests[mount.target] = hashlib.sha256(file.read(CONTENT_BYTES_MAX)).hexdigest()
    return string_map(digests)


async def _add_databases(
    node: Node, container: ComposeContainer, searches: asyncio.Semaphore
) -> ComposeContainer:
    """Add the databases outside a container's mounts, or why they are unknown."""
    assert container.setup is not None
    try:
        async with asyncio.timeout(_SEARCH_TIMEOUT_S), searches:
            found = await find_layer_databases(node.runtime, container.container_id)
        setup = replace(container.setup, unmounted_databases=tuple(item.path for item in found))
    except DrayError as error:
        setup = replace(container.setup, inspection_error=error.message)
    except TimeoutError:
        setup = replace(container.setup, inspection_error="its files could not be read in time")
    return replace(container, setup=setup)


async def _add_changed_files(
    node: Node, container: ComposeContainer, searches: asyncio.Semaphore
) -> ComposeContainer:
    assert container.setup is not None
    files = await list_changed_files(node.runtime, container.container_id, searches)
    return replace(container, setup=replace(container.setup, changed_files=files))


async def _confirm_digest(node: Node, container: ComposeContainer) -> ComposeContainer:
    """Drop a digest that no registry knows: containerd's image store gives one to every image."""
    setup = container.setup
    if setup is None or not setup.image_id or setup.registry_digest != setup.image_id:
        return container
    with contextlib.suppress(DrayError, TimeoutError):  # then nodes copy the image
        async with asyncio.timeout(_REGISTRY_TIMEOUT_S):
            reference = f"{repository_of(setup.image)}@{setup.registry_digest}"
            if await node.runtime.resolve_image(reference, None) == setup.registry_digest:
                return container
    return replace(container, setup=replace(setup, registry_digest=""))
