"""Protects unused volumes from `docker volume prune`, each with a container that never runs.

The engine prunes local volumes without options that no container has, and dray removes the
containers of stopped tasks. Like a container that Compose has stopped, a keeper is removed by
`docker container prune` and `docker system prune`; `keep_unused` creates it again. A volume that
the leader has released gets none (`node/volumes/keeping.py`).

Keepers lack the labels of tasks. Earlier releases take them for the helpers of a killed daemon,
and remove them whenever they list volumes.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import weakref
from collections.abc import AsyncIterator, Collection
from typing import Final

from dray.errors import DrayError, FailedPrecondition
from dray.node.runtime.core.volumes import LABEL_VOLUME_CLUSTER
from dray.node.runtime.docker.client import EngineApiError, EngineClient, quote_path_segment
from dray.node.runtime.docker.core.added_labels import label_volume_name, labelled_volume_name
from dray.node.runtime.docker.core.answers import EngineJson
from dray.node.runtime.docker.core.create_request import LABEL_CLUSTER_ID, JsonObject
from dray.node.runtime.docker.core.errors import to_single_line
from dray.node.runtime.docker.core.storage import KEEPER_LABEL
from dray.node.runtime.docker.storage import HELPER_IMAGE, HELPER_LABEL, ensure_helper_image

__all__ = ["VolumeKeepers"]

_NAME_PREFIX: Final = "dray-keep-"
_ANONYMOUS_NAME: Final = re.compile(r"[0-9a-f]{64}")
# The engine ignores the options of a volume that exists. For one that has just been removed, this
# invalid option makes it fail rather than create an empty volume, which would hide the loss.
_EXISTING_ONLY: Final[JsonObject] = {
    "NoCopy": True,
    "DriverConfig": {"Name": "local", "Options": {"dray-must-exist": "true"}},
}


class VolumeKeepers:
    """The keepers on one engine. A keeper has one volume, and the companion with its labels."""

    def __init__(self, client: EngineClient) -> None:
        """Store the client."""
        self._client = client
        self._released: frozenset[str] = frozenset()
        self._locks: weakref.WeakValueDictionary[str, asyncio.Lock] = weakref.WeakValueDictionary()

    async def keep_mounted(self, container_id: str) -> None:
        """Keep the volumes of a task's container, except those that are removed with it."""
        container = await self._find("containers", container_id, "/json")
        if container is None:
            return
        cluster_id = (container["Config"].get("Labels") or {}).get(LABEL_CLUSTER_ID, "")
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
            if (entry.get("Labels") or {}).get(LABEL_VOLUME_CLUSTER) == cluster_id
            and not entry.get("Options")
        }
        names = (owned.union(external) & unused.keys()) - self._released
        await self._keep_all(sorted(n for n in names if not unused[n].get("Options")), cluster_id)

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
                await self._remove(entry["Id"])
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
            await self._remove(entry["Id"])

    @contextlib.asynccontextmanager
    async def release(self, name: str) -> AsyncIterator[None]:
        """Remove a volume's keeper for the block; it returns if the volume is still there."""
        async with self._locks.setdefault(name, asyncio.Lock()):
            keeper = await self._find("containers", _NAME_PREFIX + name, "/json")
            cluster_id = (keeper["Config"].get("Labels") or {}).get(KEEPER_LABEL) if keeper else ""
            if keeper and cluster_id:
                await self._remove(keeper["Id"])
            yield
            if cluster_id:
                with contextlib.suppress(DrayError):  # `keep_unused` reports it
                    await self._keep(name, cluster_id)

    async def _keep_all(self, names: list[str], cluster_id: str) -> None:
        """Raise `FailedPrecondition` at the end if the engine has refused a keeper."""
        problem = ""
        for name in names:
            async with self._locks.setdefault(name, asyncio.Lock()):
                try:
                    await self._keep(name, cluster_id)
                except EngineApiError as error:
                    problem = f"cannot protect volume {name}: {to_single_line(error.message)}"
        if problem:
            raise FailedPrecondition(problem)

    async def _keep(self, name: str, cluster_id: str) -> None:
        volume = None if name in self._released else await self._find("volumes", name)
        if volume is None or volume["Driver"] != "local" or volume.get("Options"):
            return
        if await self._find("containers", _NAME_PREFIX + name, "/json"):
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
        query = {"name": _NAME_PREFIX + name}
        await self._client.call(
            "POST", "/containers/create", query=query, body=body, blames_request=True
        )

    async def _list_containers(self, label: str) -> list[EngineJson]:
        query = {"all": "1", "filters": json.dumps({"label": [label]})}
        entries: list[EngineJson] = await self._client.call("GET", "/containers/json", query=query)
        return entries

    async def _remove(self, container_id: str) -> None:
        with contextlib.suppress(EngineApiError):  # another client is removing it
            await self._client.call("DELETE", f"/containers/{container_id}")

    async def _find(self, kind: str, name: str, suffix: str = "") -> EngineJson | None:
        with contextlib.suppress(EngineApiError):
            found: EngineJson = await self._client.call(
                "GET", f"/{kind}/{quote_path_segment(name)}{suffix}"
            )
            return found
        return None
