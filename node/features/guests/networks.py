"""Keeps a Docker network for each network of the cluster, and follows the containers on them."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Sequence
from typing import Any, Final

from dray.cluster.node_messages import ProjectNetwork
from dray.daemon.failures import log_failure
from dray.daemon.log import Logger
from dray.daemon.tasks import wait_for_first
from dray.errors import DeadlineExceeded, Unavailable
from dray.names import GUEST_DRIVER
from dray.node.features.guests import core
from dray.node.features.guests.driver import GuestDriver
from dray.node.features.guests.guests import Guests
from dray.node.runtime.docker.client import EngineApiError, EngineClient, quote_path_segment
from dray.node.runtime.docker.core.answers import EngineJson
from dray.node.runtime.docker.http import EngineStream
from dray.node.runtime.docker.reconnection import reconnect_network
from dray.node.runtime.failures import EngineFailed
from dray.node.system.signals import wait_at_most

RESTORE_TIMEOUT_S: Final = 3.0  # for which the removal of one network waits for its successor
_EVENT_FILTERS: Final = {
    "type": ["network", "container"],
    "event": ["connect", "disconnect", "destroy", "rename", "start"],
}


class GuestNetworks:
    """The Docker networks that have the driver `dray`."""

    def __init__(
        self, client: EngineClient, driver: GuestDriver, guests: Guests, log: Logger
    ) -> None:
        self._client = client
        self._driver = driver
        self._guests = guests
        self._log = log
        self._wanted: Sequence[ProjectNetwork] = ()
        self._needs_sync = asyncio.Event()
        self._is_synced = asyncio.Event()
        self._is_removing = False
        self._has_outdated = False  # a network waits for its last guest to leave
        self._has_restarted = False

    def set_wanted(self, networks: Sequence[ProjectNetwork]) -> None:
        """Set the networks of the cluster."""
        if networks != self._wanted:
            self._wanted = networks
            self._guests.set_offered({network.name for network in networks})
            self._needs_sync.set()

    async def respond(self, call: str, request: Any) -> dict[str, Any]:
        """Answer a call to the driver; a prune returns only when its networks exist again.

        The engine has freed a network's name by the time that it calls, and ignores a refusal.
        """
        response = await self._driver.respond(call, request)
        if call == "DeleteNetwork" and not self._is_removing:
            self._is_synced.clear()
            self._needs_sync.set()
            await wait_at_most(self._is_synced.wait(), RESTORE_TIMEOUT_S)
        return response

    async def list_networks(self) -> list[EngineJson]:
        """Return all networks of the engine, and tell the driver of its own."""
        listed: list[EngineJson] = await self._client.call("GET", "/networks")
        for entry in listed:
            if entry["Driver"] == GUEST_DRIVER:
                self._driver.names_by_id[entry["Id"]] = entry["Name"]
        return listed

    async def follow(self) -> None:
        """Keep networks and guests in step with the engine until its events end.

        Raises:
            DrayError: The engine failed.
        """
        query = {"filters": json.dumps(_EVENT_FILTERS)}
        async with self._client.stream("GET", "/events", query=query) as events:
            if events.status >= 400:
                raise Unavailable(f"the Docker Engine failed: {await events.read_error_message()}")
            self._needs_sync.set()
            await wait_for_first(self._follow_guests(events), self._keep_networks())

    # ---- networks

    async def _keep_networks(self) -> None:
        while True:
            await self._needs_sync.wait()
            self._needs_sync.clear()
            await self._guests.apply_offered()
            outdated, missing = core.plan_networks(self._wanted, await self.list_networks())
            self._has_outdated = bool(outdated)
            created = {network.name: await self._create(network) for network in missing}
            for network_id in outdated:
                await self._remove(network_id)
            if created := {name: new_id for name, new_id in created.items() if new_id}:
                await self._reconnect_stopped(created)
            if not self._needs_sync.is_set():
                self._is_synced.set()
            if created:  # each time, the engine moves its firewall rules above the node's
                await self._guests.repair_network()
            if not self._has_restarted:
                await self._restart_failed()
                self._has_restarted = True

    async def _create(self, network: ProjectNetwork) -> str:
        """Return the id of a new network; empty if the engine refuses it."""
        body = core.build_network_request(network)
        with log_failure(self._log, "network not created", EngineApiError):
            new = await self._client.call(
                "POST", "/networks/create", body=body, blames_request=True
            )
            return str(new["Id"])
        return ""

    async def _remove(self, network_id: str) -> None:
        self._is_removing = True
        try:
            with contextlib.suppress(EngineApiError):  # it has guests, or is gone
                await self._client.call("DELETE", f"/networks/{network_id}", blames_request=True)
        finally:
            self._is_removing = False

    async def _reconnect_stopped(self, ids_by_name: dict[str, str]) -> None:
        """Move stopped containers to the successors of pruned networks: they store the old id."""
        for entry in await self._client.list_containers(with_stopped=True, status=["exited"]):
            for name, endpoint in core.get_endpoints(entry).items():
                if name not in ids_by_name or endpoint.get("NetworkID") in ("", ids_by_name[name]):
                    continue
                if (container := await self._inspect(entry["Id"])) is not None:
                    await reconnect_network(self._client, container, name)

    async def _restart_failed(self) -> None:
        """Start the guests that the engine could not restart without the driver, as at a boot."""
        names = set(self._driver.names_by_id.values())
        for entry in await self._client.list_containers(with_stopped=True, status=["exited"]):
            if names.isdisjoint(core.get_endpoints(entry)):
                continue
            container = await self._inspect(entry["Id"])
            if container is not None and core.has_failed_to_restart(container):
                with log_failure(self._log, "guest not restarted", EngineApiError):
                    path = f"/containers/{entry['Id']}/start"
                    await self._client.call("POST", path, blames_request=True)

    # ---- guests

    async def _follow_guests(self, events: EngineStream) -> None:
        await self._catch_up()
        while line := await events.read_line():
            try:
                event = json.loads(line)
                kind, action, actor = event["Type"], event["Action"], event["Actor"]
            except (ValueError, KeyError, TypeError) as error:
                raise EngineFailed("the Docker Engine sent a malformed event") from error
            attributes = actor.get("Attributes") or {}
            is_guest = kind == "network" and attributes.get("type") == GUEST_DRIVER
            frees_name = (kind, action) == ("network", "destroy")
            if frees_name or (is_guest and action == "disconnect" and self._has_outdated):
                self._needs_sync.set()
            elif is_guest and action == "connect":
                await self._complete(attributes.get("container", ""))
            elif action in ("rename", "start") and any(
                action == "rename" or not guest.names  # its `connect` may have been missed
                for guest in self._guests.list_joined()
            ):
                await self._complete(actor["ID"])

    async def _catch_up(self) -> None:
        """Apply what happened without the daemon, or while the engine crashed."""
        await self._guests.release_unused_addresses()
        if not (guests := self._guests.list_joined()):
            return
        containers = {
            endpoint.get("EndpointID"): entry["Id"]
            for entry in await self._client.list_containers(with_stopped=False)
            for endpoint in core.get_endpoints(entry).values()
        }
        for guest in guests:
            if guest.endpoint_id in containers:
                with log_failure(self._log, "guest not inspected", DeadlineExceeded):
                    await self._complete(containers[guest.endpoint_id])
            elif not await self._has_endpoint(guest):  # a starting container is not listed yet
                await self._guests.remove(guest.endpoint_id)

    async def _has_endpoint(self, guest: core.Guest) -> bool:
        with contextlib.suppress(EngineApiError):  # the network is gone
            path = f"/networks/{quote_path_segment(guest.network)}"
            endpoints = ((await self._client.call("GET", path)).get("Containers") or {}).values()
            return any(endpoint.get("EndpointID") == guest.endpoint_id for endpoint in endpoints)
        return False

    async def _complete(self, container_id: str) -> None:
        # The engine responds once the container's start is over.
        if (container := await self._inspect(container_id)) is not None:
            await self._guests.complete(core.read_names(container))

    async def _inspect(self, container_id: str) -> EngineJson | None:
        """Return a container; None if it is gone or damaged, which must not stop the others."""
        with (
            log_failure(self._log, "guest not inspected", EngineFailed),
            contextlib.suppress(EngineApiError),  # it is gone
        ):
            path = f"/containers/{quote_path_segment(container_id)}/json"
            container: EngineJson = await self._client.call("GET", path)
            return container
        return None
