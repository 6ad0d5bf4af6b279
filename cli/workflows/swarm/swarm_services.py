"""Stops, starts and removes services of a Swarm."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, Final

from dray.cli.workflows.swarm.core.local_data import build_data_constraints, find_service_data
from dray.cli.workflows.swarm.core.suspension import (
    build_suspended_spec,
    is_suspended,
    restore_original_spec,
)
from dray.cli.workflows.swarm.engine_calls import call_swarm, list_tasks, read_swarm
from dray.clock import Clock
from dray.docker_api.core.values import Json, get_object, get_string
from dray.errors import DeadlineExceeded
from dray.machine.engine_client import EngineClient
from dray.utils.polling import poll

_POLL_INTERVAL_S: Final = 0.1
_FINISHED_TASK_STATES: Final = frozenset(
    {"complete", "shutdown", "failed", "rejected", "remove", "orphaned"}
)


class SwarmServices:
    """The services of a Swarm, by id."""

    def __init__(self, engine: EngineClient, clock: Clock, timeout_s: float) -> None:
        """Use a Swarm manager's engine; `timeout_s` bounds the wait for tasks to stop."""
        self._engine = engine
        self._clock = clock
        self._timeout_s = timeout_s

    async def stop(self, services: Collection[str]) -> None:
        """Stop all tasks of services, saving each service's spec and data nodes in its labels.

        Raises:
            DeadlineExceeded: Some tasks are still running.
        """
        listing = await read_swarm(self._engine)
        for service in await self._fetch_services(services):
            if not is_suspended(service):
                homes = find_service_data(service, listing).node_ids
                pins = build_data_constraints(service, listing)
                await self._update_service(
                    service, build_suspended_spec(get_object(service, "Spec"), homes, pins)
                )
        await self._wait_until_stopped(services)

    async def start_again(self, services: Collection[str]) -> None:
        """Restore stopped services to their saved specs."""
        for service in await self._fetch_services(services):
            if is_suspended(service):
                await self._update_service(
                    service, get_object(restore_original_spec(service), "Spec")
                )

    async def remove(self, services: Collection[str]) -> None:
        """Remove services, and wait until their tasks have stopped.

        Raises:
            DeadlineExceeded: Some tasks are still running.
        """
        for service in await self._fetch_services(services):
            await self._remove_service(get_string(service, "ID"))
        await self._wait_until_stopped(services)

    async def _remove_service(self, service_id: str) -> None:
        await call_swarm(self._engine, lambda api: api.remove_service(service_id))

    async def _fetch_services(self, services: Collection[str]) -> list[Json]:
        listed: list[Any] = await call_swarm(self._engine, lambda api: api.services()) or []
        return [service for service in listed if get_string(service, "ID") in services]

    async def _update_service(self, service: Json, spec: Json) -> None:
        # `update_service` would drop fields that it does not know, and replace the service's
        # registry login with this user's.
        path = f"/services/{get_string(service, 'ID')}/update"
        version = str(get_object(service, "Version").get("Index", 0))
        await call_swarm(self._engine, lambda api: api.post_verbatim(path, spec, version=version))

    async def _wait_until_stopped(self, services: Collection[str]) -> None:
        async for _ in poll(self._clock, _POLL_INTERVAL_S, self._timeout_s):
            running = [
                task
                for task in await list_tasks(self._engine, *services)
                if get_string(task, "NodeID")
                and get_string(get_object(task, "Status"), "State") not in _FINISHED_TASK_STATES
            ]
            if not running:
                return
        node = get_string(running[0], "NodeID")
        raise DeadlineExceeded(
            f"{len(running)} tasks of the Swarm have not stopped after {self._timeout_s:g} "
            f"s, one of them on its node {node}",
            hint="see `docker node ls`",
        )
