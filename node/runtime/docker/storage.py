"""Lists the Docker Engine's images and volumes, and opens volumes through a helper container."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator, Iterable
from typing import Any, Final

from dray.errors import DeadlineExceeded, FailedPrecondition, NotFound, Unavailable
from dray.model import is_in_engine
from dray.node.runtime.docker.client import EngineApiError, EngineClient, quote_path_segment
from dray.node.runtime.docker.core.answers import EngineJson, volume_from_json
from dray.node.runtime.docker.core.create_request import JsonObject
from dray.node.runtime.docker.core.errors import to_single_line
from dray.node.runtime.docker.core.storage import (
    KEEPER_LABEL,
    build_storage_report,
    parse_container_mounts,
)
from dray.node.runtime.interface import HELPER_VOLUME_PATH, ContainerMounts
from dray.views import StorageAnswer

__all__ = [
    "HELPER_IMAGE",
    "HELPER_LABEL",
    "HELPER_LABELS",
    "ensure_helper_image",
    "find_volume_directory",
    "list_mounts",
    "open_volume",
    "read_storage",
]

DISK_USAGE_BY_TYPE_API_MIN: Final = (
    1,
    42,
)  # the version of the API that reads the sizes of volumes alone
HELPER_IMAGE: Final = "dray/volume-access"  # an image without files, made where it is missing
HELPER_LABEL: Final = "dray.volume-access"
_EMPTY_TAR: Final = bytes(1024)
# Tells this daemon's helper containers from those left by a killed daemon.
_DAEMON_INSTANCE_ID: Final = secrets.token_hex(8)
HELPER_LABELS: Final = {HELPER_LABEL: _DAEMON_INSTANCE_ID}


async def read_storage(client: EngineClient, *, with_sizes: bool) -> StorageAnswer:
    """Return all images and volumes of the engine; see `Runtime.list_storage`."""
    images, volumes, containers = await asyncio.gather(
        client.call("GET", "/images/json"),
        client.call("GET", "/volumes"),
        client.call("GET", "/containers/json", query={"all": "1"}),
    )
    usage = await _read_disk_usage(client) if with_sizes else {}
    users = await _remove_stale_helpers(client, containers)
    images = [image for image in images if image.get("RepoTags") != [f"{HELPER_IMAGE}:latest"]]
    return build_storage_report(images, volumes.get("Volumes") or (), users, usage)


async def _remove_stale_helpers(
    client: EngineClient, containers: Iterable[EngineJson]
) -> list[EngineJson]:
    """Remove a killed daemon's helper containers, which pin volumes; return the others."""
    kept = []
    for container in containers:
        labels = container.get("Labels") or {}
        is_current = labels.get(HELPER_LABEL, _DAEMON_INSTANCE_ID) == _DAEMON_INSTANCE_ID
        if is_current or KEEPER_LABEL in labels:
            kept.append(container)
        else:
            await _remove_container(client, container["Id"])
    return kept


async def _read_disk_usage(client: EngineClient) -> dict[str, Any]:
    """Return the disk usage figures that the engine computes before the timeout."""
    kinds = (
        ("image", "volume", "build-cache")
        if await client.get_api_version() >= DISK_USAGE_BY_TYPE_API_MIN
        else ("",)
    )
    sizes: dict[str, Any] = {}
    for kind in kinds:
        with contextlib.suppress(DeadlineExceeded):
            usage = await client.call("GET", "/system/df", query={"type": kind} if kind else None)
            sizes |= {name: value for name, value in usage.items() if value is not None}
            if kind == "build-cache":
                sizes.setdefault("BuildCache", [])
    return sizes


async def find_volume_directory(client: EngineClient, name: str) -> str:
    """Return the directory of a volume's files; see `Runtime.find_volume_directory`."""
    details = await _inspect_volume(client, name)
    volume = volume_from_json(details)
    return str(details["Mountpoint"]) if is_in_engine(volume.driver, volume.options) else ""


async def list_mounts(client: EngineClient) -> tuple[ContainerMounts, ...]:
    """Return the mounts of running containers; see `Runtime.list_mounts`."""
    containers = await client.call("GET", "/containers/json")
    volumes = await client.call("GET", "/volumes")
    return parse_container_mounts(containers, volumes.get("Volumes") or ())


async def _inspect_volume(client: EngineClient, name: str) -> EngineJson:
    try:
        details: EngineJson = await client.call("GET", f"/volumes/{quote_path_segment(name)}")
    except EngineApiError as error:
        raise NotFound(f"there is no volume {name} on this node") from error
    return details


@contextlib.asynccontextmanager
async def open_volume(client: EngineClient, name: str) -> AsyncIterator[str]:
    """Give a container that mounts a volume and never runs; see `Runtime.open_volume`."""
    await _inspect_volume(client, name)
    await ensure_helper_image(client)
    mount = {"Type": "volume", "Source": name, "Target": HELPER_VOLUME_PATH}
    body: JsonObject = {
        "Image": HELPER_IMAGE,
        "Cmd": ["never-runs"],
        "Labels": HELPER_LABELS,
        "HostConfig": {
            "Mounts": [{**mount, "VolumeOptions": {"NoCopy": True}}],
            "NetworkMode": "none",
            # A link may lead out of the volume: what is written there would vanish unnoticed.
            "ReadonlyRootfs": True,
        },
    }
    try:
        created = await client.call("POST", "/containers/create", body=body, blames_request=True)
    except EngineApiError as error:
        raise FailedPrecondition(
            f"cannot open volume {name}: {to_single_line(error.message)}"
        ) from error
    try:
        yield str(created["Id"])
    finally:
        await _remove_container(client, created["Id"])


async def ensure_helper_image(client: EngineClient) -> None:
    """Create the empty helper image if it is missing."""
    with contextlib.suppress(EngineApiError):
        await client.call("GET", f"/images/{HELPER_IMAGE}/json")
        return

    async def archive() -> AsyncIterator[bytes]:
        yield _EMPTY_TAR

    async with client.stream(
        "POST",
        "/images/create",
        query={"fromSrc": "-", "repo": HELPER_IMAGE},
        headers={"Content-Type": "application/x-tar"},
        upload=archive(),
    ) as stream:
        if stream.status >= 400:
            raise Unavailable(
                f"cannot create {HELPER_IMAGE}: {to_single_line(await stream.read_error_message())}"
            )
        while await stream.read_line():
            continue


async def _remove_container(client: EngineClient, container_id: str) -> None:
    with contextlib.suppress(EngineApiError):
        await client.call("DELETE", f"/containers/{container_id}")
