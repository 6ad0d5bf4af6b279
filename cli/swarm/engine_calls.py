"""Calls a Docker Engine's Swarm API, and turns error responses into DrayErrors."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from urllib.parse import urlsplit

from docker.errors import APIError

from dray.docker_api.core.requests import get_object, get_string
from dray.docker_api.core.values import Json
from dray.errors import DrayError, FailedPrecondition, InvalidRequest
from dray.machine.engine_client import EngineClient, EngineSession

__all__ = ["call_swarm", "get_container_id", "list_tasks"]


async def call_swarm(engine: EngineClient, request: Callable[[EngineSession], Any]) -> Any:
    """Return the result of an SDK call to a Swarm manager.

    Raises:
        DrayError: The engine refuses, or does not respond.
    """

    def run(api: EngineSession) -> Any:
        try:
            return request(api)
        except APIError as error:
            raise _convert_refusal(error) from error

    return await engine.call(run)


def _convert_refusal(error: APIError) -> DrayError:
    message = error.explanation or ""
    if error.status_code == 503 and "swarm" in message.lower():
        return FailedPrecondition(
            "the Docker Engine on this host is not a Swarm manager",
            hint="run the command on a manager, where `docker node ls` works",
        )
    assert error.response is not None
    request = f"{error.response.request.method} {urlsplit(error.response.url).path}"
    return InvalidRequest(f"the Docker Engine refuses {request}: {message}")


async def list_tasks(engine: EngineClient, *service_ids: str) -> list[Json]:
    """Return the tasks of services, including removed services whose tasks are still stopping."""
    tasks = await call_swarm(engine, lambda api: api.tasks()) or []
    return [task for task in tasks if get_string(task, "ServiceID") in service_ids]


def get_container_id(task: Json) -> str:
    """Return the id of a task's container; empty if it has none yet."""
    return get_string(get_object(get_object(task, "Status"), "ContainerStatus"), "ContainerID")
