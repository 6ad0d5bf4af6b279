"""Reads the Docker Engine's default log configuration, and whether a log was rotated."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from typing import Final

from dray.errors import FailedPrecondition
from dray.model import ImageOptions, Logging, string_map
from dray.node.runtime.docker.client import EngineApiError, EngineClient
from dray.node.runtime.docker.core.answers import EngineJson, parse_rfc3339_ns
from dray.node.runtime.docker.core.create_request import JsonObject
from dray.node.runtime.docker.core.log_rotation import (
    add_default_rotation,
    find_rotated_files,
    may_be_unlimited,
)
from dray.node.runtime.docker.storage import HELPER_LABELS
from dray.node.runtime.docker.streams import open_logs
from dray.node.runtime.failures import EngineFailed
from dray.node.runtime.interface import ContainerRequest, LogQuery

FIRST_LINE_DELAY_MAX_NS: Final = 1_000_000_000  # after the start, in a log that counts as complete


class LogDefaults:
    """The engine's default log driver and options.

    The API reveals the options only in a created container, so one is created and never started.
    """

    def __init__(self, client: EngineClient) -> None:
        self._client = client
        self._defaults: Logging | None = None

    def forget(self) -> None:
        """Read them again when they are next needed; they change only when the engine restarts."""
        self._defaults = None

    async def apply(
        self,
        request: ContainerRequest,
        acquire_slot: Callable[[], AbstractAsyncContextManager[None]],
    ) -> ContainerRequest:
        """Return a request whose log has a limit; `acquire_slot` limits concurrent creates."""
        spec = request.spec
        if not may_be_unlimited(spec.logging):
            return request
        if self._defaults is None:
            async with acquire_slot():  # with a lock, the timeouts of a frozen engine would add up
                self._defaults = self._defaults or await self._read(spec.image) or self._defaults
        if (defaults := self._defaults) is None:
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
        with contextlib.suppress(EngineApiError):  # creating the task's container reports it
            created = await self._client.call(
                "POST", "/containers/create", query=query, body=body, blames_request=True
            )
            path = f"/containers/{created['Id']}"
            try:
                config = (await self._client.call("GET", f"{path}/json"))["HostConfig"]["LogConfig"]
            finally:
                # It never ran, and must not fail the task.
                with contextlib.suppress(EngineApiError, EngineFailed):
                    await self._client.call("DELETE", path, query={"v": "1"})
            return Logging(config["Type"], string_map(config.get("Config") or {}))
        return None


async def is_log_rotated(client: EngineClient, details: EngineJson) -> bool:
    """Return whether rotation may have dropped lines of a container's log.

    That is so once it has all the files that it may have. A single file is emptied without a trace,
    so it counts as complete only if it begins at the container's start.

    Args:
        details: The response of `GET /containers/{id}/json`.
    """
    if (files := find_rotated_files(details)) is None:
        return False
    path, count = files
    if count > 1:
        names = (f"{path}.{count - 1}", f"{path}.{count - 1}.gz")
        return await asyncio.to_thread(lambda: any(map(os.path.exists, names)))
    started_ns = parse_rfc3339_ns(details["State"]["StartedAt"]) or 0
    with contextlib.suppress(FailedPrecondition):  # reported when the log is read
        async with open_logs(client, details["Id"], LogQuery()) as chunks:
            async for chunk in chunks:
                return chunk.unix_ns > started_ns + FIRST_LINE_DELAY_MAX_NS
    return False
