"""Calls a Docker Engine's Swarm API, and turns error responses into DrayErrors."""

from __future__ import annotations

import json
from typing import Any
from urllib.parse import urlencode

from dray.docker_api.core.requests import get_object, get_string
from dray.docker_api.core.values import Json
from dray.docker_api.engine import Engine
from dray.errors import FailedPrecondition, InvalidRequest

__all__ = ["container_of", "request_json", "request_raw", "tasks_of", "with_query"]


def with_query(path: str, **values: str) -> str:
    """Return a path with a query."""
    return f"{path}?{urlencode(values)}"


async def request_raw(
    engine: Engine, method: str, uri: str, body: Json | bytes | None = None
) -> bytes:
    """Send a request and return the raw response body.

    Raises:
        DrayError: It refuses, or does not respond.
    """
    sent = json.dumps(body).encode() if isinstance(body, dict) else body or b""
    reply = await engine.ask(method, uri, body=sent)
    if reply.status < 400:
        return reply.body
    message = get_string(reply.json(), "message")
    if reply.status == 503 and "swarm" in message.lower():
        raise FailedPrecondition(
            "this machine's engine is not a manager of a Docker Swarm",
            hint="run the command on one: `docker node ls` works there",
        )
    raise InvalidRequest(f"the Docker Engine refuses {method} {uri.partition('?')[0]}: {message}")


async def request_json(engine: Engine, method: str, uri: str, body: Json | None = None) -> Any:
    """Send a request and return the JSON response, or None if empty. Raises as `request_raw`."""
    response = await request_raw(engine, method, uri, body)
    return json.loads(response) if response.strip() else None


async def tasks_of(engine: Engine, *services: str) -> list[Json]:
    """Return the tasks of services, including removed services whose tasks are still stopping."""
    tasks = await request_json(engine, "GET", "/tasks") or []
    return [task for task in tasks if get_string(task, "ServiceID") in services]


def container_of(task: Json) -> str:
    """Return the id of a task's container; empty: it has none yet."""
    return get_string(get_object(get_object(task, "Status"), "ContainerStatus"), "ContainerID")
