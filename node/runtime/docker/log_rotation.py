"""Reads the Docker Engine's default log configuration, and whether a log was rotated."""

from __future__ import annotations

import asyncio
import contextlib
import os
from dataclasses import replace

from dray.model import ImageOptions, Logging, string_map
from dray.node.runtime.docker.client import EngineApiError, EngineClient
from dray.node.runtime.docker.core.answers import EngineJson
from dray.node.runtime.docker.core.create_request import JsonObject
from dray.node.runtime.docker.core.log_rotation import (
    JSON_DRIVER,
    add_default_rotation,
    may_be_unlimited,
)
from dray.node.runtime.docker.storage import HELPER_LABELS
from dray.node.runtime.interface import ContainerRequest

__all__ = ["LogDefaults", "is_log_rotated"]


class LogDefaults:
    """The engine's default log driver and options.

    The API reveals the options only in a created container, so one is created and never started.
    """

    def __init__(self, client: EngineClient) -> None:
        """Start without knowing them."""
        self._client = client
        self._defaults: Logging | None = None
        self._lock = asyncio.Lock()

    def forget(self) -> None:
        """Read them again when they are next needed; they change only when the engine restarts."""
        self._defaults = None

    async def apply(self, request: ContainerRequest) -> ContainerRequest:
        """Return a request whose log has a limit."""
        spec = request.spec
        if not may_be_unlimited(spec.logging):
            return request
        async with self._lock:
            defaults = self._defaults = self._defaults or await self._read(spec.image)
        if defaults is None:
            return request
        logging = add_default_rotation(spec.logging, defaults, is_job=request.is_job)
        return replace(request, spec=replace(spec, logging=logging))

    async def _read(self, image: ImageOptions) -> Logging | None:
        """Return the defaults; None: the engine refuses the image, as it will for the task."""
        body: JsonObject = {
            "Image": image.reference,
            "Cmd": ["never-runs"],
            "Labels": HELPER_LABELS,
            "HostConfig": {"NetworkMode": "none"},
        }
        query = {"platform": image.platform} if image.platform else None
        with contextlib.suppress(EngineApiError):
            created = await self._client.call(
                "POST", "/containers/create", query=query, body=body, blames_request=True
            )
            path = f"/containers/{created['Id']}"
            try:
                config = (await self._client.call("GET", f"{path}/json"))["HostConfig"]["LogConfig"]
            finally:
                with contextlib.suppress(EngineApiError):
                    await self._client.call("DELETE", path, query={"v": "1"})
            return Logging(config["Type"], string_map(config.get("Config") or {}))
        return None


async def is_log_rotated(details: EngineJson) -> bool:
    """Return whether a container has all the log files that it may have, so older ones may be gone.

    Args:
        details: The response of `GET /containers/{id}/json`.
    """
    config = (details.get("HostConfig") or {}).get("LogConfig") or {}
    count = str((config.get("Config") or {}).get("max-file", ""))
    if config.get("Type") != JSON_DRIVER or not count.isdecimal() or not details.get("LogPath"):
        return False
    oldest = f"{details['LogPath']}.{int(count) - 1}"
    return await asyncio.to_thread(lambda: os.path.exists(oldest) or os.path.exists(f"{oldest}.gz"))
