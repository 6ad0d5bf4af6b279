"""Keeps the names of volumes whose data has left this node, so that the server's jobs fail.

Docker would create an empty volume for `docker run -v NAME`. A marker prevents that, and a seal
covers the marker's directory. The engine has the only record; the leader says when a marker goes.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator
from pathlib import Path

from dray.daemon.failures import log_failure
from dray.daemon.log import Logger
from dray.errors import DrayError, FailedPrecondition
from dray.node.runtime.docker.client import EngineApiError, EngineClient, quote_path_segment
from dray.node.runtime.docker.core.answers import EngineJson
from dray.node.runtime.docker.core.create_request import JsonObject
from dray.node.runtime.docker.core.errors import to_single_line
from dray.node.runtime.docker.core.moved_volumes import (
    build_marker_request,
    is_marker,
    read_marker_owner,
)
from dray.node.volumes.pool import seals
from dray.node.volumes.pool.blocking import call, run_to_end
from dray.node.volumes.pool.boot_seals import record_engine_volumes
from dray.views import HostPathReport


class MovedVolumes:
    """The markers on one engine."""

    def __init__(self, client: EngineClient, data_directory: Path, log: Logger) -> None:
        """Know of no marker until `renew_all`."""
        self._client, self._data_directory, self._log = client, data_directory, log
        self._owners: dict[str, tuple[str, str]] = {}  # project and key, by name
        self._lock = asyncio.Lock()

    def list_reports(self) -> tuple[HostPathReport, ...]:
        """Return the markers for the leader, as retired volumes without a path."""
        owners = sorted(self._owners.items())
        return tuple(HostPathReport(*owner, name, is_retired=True) for name, owner in owners)

    async def mark(self, name: str, project: str, key: str) -> None:
        """Put a marker in the place of a removed volume. An existing volume stays as it is."""
        with log_failure(self._log, "moved volume not marked", DrayError):
            async with self._change(name):
                await self._create(name, project, key)

    async def remove(self, name: str) -> None:
        """Remove the marker of that name, if there is one.

        Raises:
            FailedPrecondition: The engine refuses.
        """
        async with self._change(name):
            await self._remove(name)

    async def remove_all(self) -> None:
        """Remove all markers."""
        for marker in await self._list():
            await self.remove(marker["Name"])

    async def renew_all(self) -> None:
        """Learn the markers of an engine that may have just started, and seal them again."""
        for marker in await self._list():
            with log_failure(self._log, "moved volume not marked", DrayError):
                await run_to_end(self._renew(marker["Name"]))

    async def _renew(self, name: str) -> None:
        async with self._change(name):
            if (marker := await self._find(name)) is None:  # the data has returned meanwhile
                return
            self._owners[name] = owner = read_marker_owner(marker)
            # An engine that starts takes the seal for its own mount, and would start containers.
            if await call(seals.is_sealed, await call(os.path.realpath, marker["Mountpoint"])):
                await self._remove(name)
            await self._create(name, *owner)

    async def _create(self, name: str, project: str, key: str) -> None:
        request = build_marker_request(name, project, key)
        body: JsonObject = {
            "Name": name,
            "Driver": request.driver,
            "DriverOpts": dict(request.driver_opts),
            "Labels": dict(request.labels),
        }
        volume = await self._client.call("POST", "/volumes/create", body=body, blames_request=True)
        if is_marker(volume):
            self._owners[name] = (project, key)
            path = await call(os.path.realpath, volume["Mountpoint"])
            await call(seals.seal, path)
            await call(record_engine_volumes, self._data_directory, path)

    async def _remove(self, name: str) -> None:
        if await self._find(name) is not None:
            # A failed `docker run` leaves a container that has never run. It has no files of its
            # own, and must not prevent a failover to this node.
            filters = {"volume": [name], "status": ["created"]}
            for entry in await self._client.list_containers(with_stopped=True, **filters):
                await self._client.call("DELETE", f"/containers/{entry['Id']}")
                self._log.info("container of a moved volume removed", container=entry["Names"][0])
            await self._client.call("DELETE", f"/volumes/{quote_path_segment(name)}")  # unseals it
        self._owners.pop(name, None)

    async def _find(self, name: str) -> EngineJson | None:
        try:
            volume: EngineJson = await self._client.call(
                "GET", f"/volumes/{quote_path_segment(name)}"
            )
        except EngineApiError as error:
            if error.status != 404:
                raise
            return None
        return volume if is_marker(volume) else None

    async def _list(self) -> list[EngineJson]:
        volumes = (await self._client.call("GET", "/volumes")).get("Volumes") or ()
        return list(filter(is_marker, volumes))

    @contextlib.asynccontextmanager
    async def _change(self, name: str) -> AsyncIterator[None]:
        try:
            async with self._lock:
                yield
        except EngineApiError as error:
            raise FailedPrecondition(
                f"cannot change the marker of moved volume {name}: {to_single_line(error.message)}",
                retryable=True,
                hint=f"remove the containers that have it, then run `docker volume rm {name}`",
            ) from error
