"""Tells from the engine's recent events whether `docker stop` or `docker kill` ended a container.

Its record does not show that. The events are requested in a new call rather than taken from the
open stream: an engine that shuts down also stops its containers, but it has closed its API by then.
"""

from __future__ import annotations

import asyncio
import json
import signal
from typing import Final

from dray.clock import SystemClock
from dray.errors import DeadlineExceeded, PeerMisbehaved
from dray.node.runtime.docker.client import EngineClient
from dray.node.runtime.docker.core.answers import EngineJson
from dray.node.runtime.interface import Container

STOP_EVENT_WAIT_S: Final = 0.5  # the engine records a stop right after the container's end
TIMEOUT_S: Final = 5.0
TERMINATION_MAX_S: Final = 10.0  # a program that ends later has survived its SIGTERM


async def was_stopped(client: EngineClient, exited: Container, kills_since_unix_s: float) -> bool:
    """Return whether the engine has recorded a stop, or a fatal signal, in a container's last run.

    Args:
        kills_since_unix_s: When this process began. dray stops containers with signals, so an
            earlier one may be that of a daemon which did not live to record its stop.
    """
    now_unix_s = SystemClock().unix_s()
    try:
        async with asyncio.timeout(TIMEOUT_S):
            events = await _list_events(client, exited, ["kill", "stop"], now_unix_s)
            if any(_is_final(event, exited, kills_since_unix_s) for event in events):
                return True
            until_unix_s = now_unix_s + STOP_EVENT_WAIT_S
            return bool(events and await _list_events(client, exited, ["stop"], until_unix_s))
    except TimeoutError as error:
        raise DeadlineExceeded("the Docker Engine does not list its events") from error


def _is_final(event: EngineJson, exited: Container, kills_since_unix_s: float) -> bool:
    """Return whether an event shows that a user wanted a container to end.

    Other signals ask for a reload or the like, so an exit after one is a crash.
    """
    if event.get("Action") == "stop":
        return True
    sent_unix_s = event.get("timeNano", 0) / 1e9
    if sent_unix_s < kills_since_unix_s or exited.damage:  # `docker rm --force` kills it too
        return False
    number = ((event.get("Actor") or {}).get("Attributes") or {}).get("signal")
    is_prompt = exited.finished_unix_s - sent_unix_s < TERMINATION_MAX_S
    return number == f"{signal.SIGKILL:d}" or (number == f"{signal.SIGTERM:d}" and is_prompt)


async def _list_events(
    client: EngineClient, container: Container, actions: list[str], until_unix_s: float
) -> list[EngineJson]:
    query = {
        "since": f"{container.started_unix_s:.9f}",
        "until": f"{until_unix_s:.9f}",
        "filters": json.dumps({"container": [container.container_id], "event": actions}),
    }
    events: list[EngineJson] = []
    async with client.stream("GET", "/events", query=query) as stream:
        if stream.status >= 400:
            raise PeerMisbehaved(f"the Docker Engine failed: {await stream.read_error_message()}")
        while line := (await stream.read_line()).strip():
            try:
                events.append({**json.loads(line)})
            except (ValueError, TypeError) as error:
                raise PeerMisbehaved("the Docker Engine has sent an invalid event") from error
    return events
