"""Tells from the engine's recent events whether `docker stop` has ended a container.

Its record does not show that. The events are requested in a new call rather than taken from the
open stream: an engine that shuts down also stops its containers, but it has closed its API by then.
"""

from __future__ import annotations

import asyncio
import json
from typing import Final

from dray.clock import SystemClock
from dray.errors import DeadlineExceeded, PeerMisbehaved
from dray.node.runtime.docker.client import EngineClient
from dray.node.runtime.interface import Container

STOP_EVENT_WAIT_S: Final = 0.5  # the engine records a stop right after the container's end
TIMEOUT_S: Final = 5.0


async def was_stopped(client: EngineClient, exited: Container) -> bool:
    """Return whether the engine has recorded a stop since a container's last start."""
    now_unix_s = SystemClock().unix_s()
    try:
        async with asyncio.timeout(TIMEOUT_S):
            is_signalled = await _has_event(client, exited, ["kill", "stop"], now_unix_s)
            until_unix_s = now_unix_s + STOP_EVENT_WAIT_S
            return is_signalled and await _has_event(client, exited, ["stop"], until_unix_s)
    except TimeoutError as error:
        raise DeadlineExceeded("the Docker Engine does not list its events") from error


async def _has_event(
    client: EngineClient, container: Container, actions: list[str], until_unix_s: float
) -> bool:
    query = {
        "since": f"{container.started_unix_s:.9f}",
        "until": f"{until_unix_s:.9f}",
        "filters": json.dumps({"container": [container.container_id], "event": actions}),
    }
    async with client.stream("GET", "/events", query=query) as stream:
        if stream.status >= 400:
            raise PeerMisbehaved(f"the Docker Engine failed: {await stream.read_error_message()}")
        return bool((await stream.read_line()).strip())
