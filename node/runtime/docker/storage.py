"""Lists the engine's images and volumes; opens and protects volumes with helper containers."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import secrets
import weakref
from collections.abc import AsyncIterator, Collection, Iterable
from typing import Any, Final

from dray.data.kinds import classify_driver
from dray.errors import DeadlineExceeded, DrayError, FailedPrecondition, NotFound, Unavailable
from dray.node.runtime.core.volumes import LABEL_VOLUME_CLUSTER, find_in_place_directory
from dray.node.runtime.docker.client import EngineApiError, EngineClient, quote_path_segment
from dray.node.runtime.docker.core.answers import EngineJson, volume_from_json
from dray.node.runtime.docker.core.create_request import LABEL_CLUSTER_ID, JsonObject
from dray.node.runtime.docker.core.errors import to_single_line
from dray.node.runtime.docker.core.moved_volumes import is_marker
from dray.node.runtime.docker.core.storage import (
    KEEPER_LABEL,
    build_storage_report,
    label_volume_name,
    labelled_volume_name,
    parse_container_mounts,
    read_labels,
)
from dray.node.runtime.failures import EngineFailed
from dray.node.runtime.interface import HELPER_VOLUME_PATH, ContainerMounts
from dray.views import StorageAnswer

# The version of the API that reads the sizes of volumes alone.
DISK_USAGE_BY_TYPE_API_MIN: Final = (1, 42)
HELPER_IMAGE: Final = "dray/volume-access"  # an image without files, made where it is missing
HELPER_LABEL: Final = "dray.volume-access"
_EMPTY_TAR: Final = bytes(1024)
# Tells this daemon's helper containers from those left by a killed daemon.
_DAEMON_INSTANCE_ID: Final = secrets.token_hex(8)
HELPER_LABELS: Final = {HELPER_LABEL: _DAEMON_INSTANCE_ID}

KEEPER_NAME_PREFIX: Final = "dray-keep-"
_ANONYMOUS_NAME: Final = re.compile(r"[0-9a-f]{64}")
# The engine ignores the options of a volume that exists. For one that has just been removed, this
# invalid option makes it fail rather than create an empty volume, which would hide the loss.
_EXISTING_ONLY: Final[JsonObject] = {
    "NoCopy": True,
    "DriverConfig": {"Name": "local", "Options": {"dray-must-exist": "true"}},
}


async def read_storage(
    client: EngineClient,
    kept_ids: Collection[str] = (),
    replaced_ids: Collection[str] = (),
    *,
    with_sizes: bool,
) -> StorageAnswer:
    """Return all images and volumes of the engine; see `Runtime.list_storage`."""
    images, volumes, containers = await asyncio.gather(
        client.call("GET", "/images/json"),
        client.call("GET", "/volumes"),
        client.list_containers(with_stopped=True),
    )
    usage = await _read_disk_usage(client) if with_sizes else {}
    users = await _remove_stale_helpers(client, containers)
    images = [image for image in images if image.get("RepoTags") != [f"{HELPER_IMAGE}:latest"]]
    stored = [volume for volume in volumes.get("Volumes") or () if not is_marker(volume)]
    return build_storage_report(images, stored, users, usage, kept_ids, replaced_ids)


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
        with contextlib.suppress(DeadlineExceeded, EngineFailed):  # these sizes are then unknown
            usage = await client.call("GET", "/system/df", query={"type": kind} if kind else None)
            sizes |= {name: value for name, value in usage.items() if value is not None}
            if kind == "build-cache":
                sizes.setdefault("BuildCache", [])
    return sizes


async def find_volume_directory(client: EngineClient, name: str) -> str:
    """Return the directory of a volume's files; see `Runtime.find_volume_directory`."""
    details = await _inspect_volume(client, name)
    volume = volume_from_json(details)
    if classify_driver(volume.driver, volume.options).is_managed:
        return str(details["Mountpoint"])
    return find_in_place_directory(volume)


class MountLister:
    """Lists the mounts of running containers. Those of one container never change."""

    def __init__(self, client: EngineClient) -> None:
        self._client = client
        self._names_by_id: dict[str, object] = {}
        self._mounts: tuple[ContainerMounts, ...] = ()

    async def list_mounts(self) -> tuple[ContainerMounts, ...]:
        """Return them; see `Runtime.list_mounts`."""
        containers = await self._client.list_containers(with_stopped=False)
        names_by_id = {entry["Id"]: entry.get("Names") for entry in containers}
        if names_by_id != self._names_by_id:
            volumes = await self._client.call("GET", "/volumes")
            self._mounts = parse_container_mounts(containers, volumes.get("Volumes") or ())
            self._names_by_id = names_by_id
        return self._mounts


async def _inspect_volume(client: EngineClient, name: str) -> EngineJson:
    try:
        details: EngineJson = await client.call("GET", f"/volumes/{quote_path_segment(name)}")
    except EngineApiError as error:
        raise NotFound(f"there is no volume {name} on this node") from error
    if is_marker(details):
        raise NotFound(f"volume {name} has moved to another node")
    return details


@contextlib.asynccontextmanager
async def open_volume(client: EngineClient, name: str, path: str = "") -> AsyncIterator[str]:
    """Give a container that never runs, and mounts a volume or else its `path` on the host."""
    await _inspect_volume(client, name)
    await ensure_helper_image(client)
    volume: JsonObject = {"Type": "volume", "Source": name, "VolumeOptions": {"NoCopy": True}}
    mount: JsonObject = {"Type": "bind", "Source": path} if path else volume
    body: JsonObject = {
        "Image": HELPER_IMAGE,
        "Cmd": ["never-runs"],
        "Labels": HELPER_LABELS,
        "HostConfig": {
            "Mounts": [{**mount, "Target": HELPER_VOLUME_PATH}],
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
    with contextlib.suppress(EngineApiError, EngineFailed):  # it is created below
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
    with contextlib.suppress(EngineApiError, EngineFailed):  # it is being removed, or is damaged
        await client.call("DELETE", f"/containers/{container_id}")


# ---- keepers -------------------------------------------------------------------------------------
# Protects unused volumes from `docker volume prune`, each with a container that never runs. The
# engine prunes local volumes without options that no container has, and dray removes the containers
# of replaced tasks. Like a container that Compose has stopped, a keeper is removed by `docker
# container prune` and `docker system prune`; `keep_unused` creates it again. A volume that the
# leader has released gets none (`node/volumes/keeping.py`).
#
# The marker of a moved volume gets one too. Otherwise `docker volume rm` would succeed there, and a
# script would go on as if the data were gone.
#
# Keepers lack the labels of tasks.


class VolumeKeepers:
    """The keepers on one engine. A keeper has one volume, and the companion with its labels."""

    def __init__(self, client: EngineClient) -> None:
        self._client = client
        self._released: frozenset[str] = frozenset()
        self._locks: weakref.WeakValueDictionary[str, asyncio.Lock] = weakref.WeakValueDictionary()

    async def keep_mounted(self, container_id: str, cluster_id: str = "") -> None:
        """Keep the volumes of a task's container, except those that are removed with it."""
        container = await self._find("containers", container_id, "/json")
        if container is None:
            return
        cluster_id = (container["Config"].get("Labels") or {}).get(LABEL_CLUSTER_ID, cluster_id)
        mounts = container.get("Mounts") or ()
        await self._keep_all([m["Name"] for m in mounts if m.get("Driver") == "local"], cluster_id)

    async def keep_unused(self, cluster_id: str, external: Collection[str] = ()) -> None:
        """Keep those of the cluster's volumes and of `external` that no container has."""
        filters = json.dumps({"dangling": ["true"], "driver": ["local"]})
        response = await self._client.call("GET", "/volumes", query={"filters": filters})
        unused = {entry["Name"]: entry for entry in response.get("Volumes") or ()}
        owned = {
            labelled_volume_name(name) or name
            for name, entry in unused.items()
            if read_labels(entry).get(LABEL_VOLUME_CLUSTER) == cluster_id
            and not entry.get("Options")
        }
        names = (owned.union(external) & unused.keys()) - self._released
        prunable = {name for name in names if not unused[name].get("Options")}
        markers = {name for name, entry in unused.items() if is_marker(entry)}
        await self._keep_all(sorted(prunable | markers), cluster_id)

    async def set_released(self, cluster_id: str, names: Collection[str]) -> None:
        """Remove the keepers of these volumes, and create none for them until the next call."""
        self._released = frozenset(names)
        if not names:
            return
        for lock in [lock for name in names if (lock := self._locks.get(name))]:
            async with lock:  # its keeper is being created
                pass
        problem = ""
        for entry in await self._list_containers(f"{KEEPER_LABEL}={cluster_id}"):
            if not self._released.isdisjoint(m.get("Name") for m in entry.get("Mounts") or ()):
                await _remove_container(self._client, entry["Id"])
                if await self._find("containers", entry["Id"], "/json"):
                    problem = f"cannot remove container {entry['Names'][0].lstrip('/')}"
        if problem:
            raise FailedPrecondition(problem)

    async def list_task_volumes(self, cluster_id: str) -> frozenset[str]:
        """Return the named volumes that the containers of tasks have."""
        return frozenset(
            mount["Name"]
            for entry in await self._list_containers(f"{LABEL_CLUSTER_ID}={cluster_id}")
            for mount in entry.get("Mounts") or ()
            if mount.get("Type") == "volume" and not _ANONYMOUS_NAME.fullmatch(mount["Name"])
        )

    async def release_all(self, cluster_id: str) -> None:
        """Remove the cluster's keepers."""
        for entry in await self._list_containers(f"{KEEPER_LABEL}={cluster_id}"):
            await _remove_container(self._client, entry["Id"])

    @contextlib.asynccontextmanager
    async def release(self, name: str, *, is_final: bool = False) -> AsyncIterator[None]:
        """Remove a volume's keeper for the block; unless final, it returns with the volume."""
        async with self._locks.setdefault(name, asyncio.Lock()):
            keeper = await self._find_keeper(name)
            cluster_id = (keeper.get("Labels") or {}).get(KEEPER_LABEL) if keeper else ""
            if keeper and cluster_id:
                await _remove_container(self._client, keeper["Id"])
            yield
            if cluster_id and not is_final:
                with contextlib.suppress(DrayError):  # `keep_unused` reports it
                    await self._keep(name, cluster_id)

    async def _keep_all(self, names: list[str], cluster_id: str) -> None:
        """Raise `FailedPrecondition` at the end if the engine has refused a keeper."""
        problem = ""
        for name in names:
            async with self._locks.setdefault(name, asyncio.Lock()):
                try:
                    await self._keep(name, cluster_id)
                except (EngineApiError, EngineFailed) as error:
                    problem = f"cannot protect volume {name}: {to_single_line(error.message)}"
        if problem:
            raise FailedPrecondition(problem)

    async def _keep(self, name: str, cluster_id: str) -> None:
        volume = None if name in self._released else await self._find("volumes", name)
        if volume is None or volume["Driver"] != "local":
            return
        if (volume.get("Options") and not is_marker(volume)) or await self._find_keeper(name):
            return
        names = [name]
        if await self._find("volumes", label_volume_name(name)):
            names.append(label_volume_name(name))
        elif _ANONYMOUS_NAME.fullmatch(name):
            return
        await ensure_helper_image(self._client)
        mounts: list[JsonObject] = [
            {"Type": "volume", "Source": name, "Target": f"/{n}", "VolumeOptions": _EXISTING_ONLY}
            for n, name in enumerate(names)
        ]
        body: JsonObject = {
            "Image": HELPER_IMAGE,
            "Cmd": ["never-runs"],
            "Labels": {HELPER_LABEL: "keeper", KEEPER_LABEL: cluster_id},
            "HostConfig": {"Mounts": mounts, "NetworkMode": "none"},
        }
        query = {"name": KEEPER_NAME_PREFIX + name}
        await self._client.call(
            "POST", "/containers/create", query=query, body=body, blames_request=True
        )

    async def _find_keeper(self, name: str) -> EngineJson | None:
        """Return the id and the labels of a volume's keeper, also of a damaged one."""
        try:
            keeper = await self._find("containers", KEEPER_NAME_PREFIX + name, "/json")
        except EngineFailed:
            names = f"/{KEEPER_NAME_PREFIX}{name}"
            entries = await self._list_containers(KEEPER_LABEL)
            return next((entry for entry in entries if names in (entry.get("Names") or ())), None)
        return keeper and {"Id": keeper["Id"], "Labels": keeper["Config"].get("Labels")}

    async def _list_containers(self, label: str) -> list[EngineJson]:
        return await self._client.list_containers(with_stopped=True, label=[label])

    async def _find(self, kind: str, name: str, suffix: str = "") -> EngineJson | None:
        try:
            found: EngineJson = await self._client.call(
                "GET", f"/{kind}/{quote_path_segment(name)}{suffix}"
            )
            return found
        except EngineApiError as error:
            if error.status != 404:
                raise
        return None
