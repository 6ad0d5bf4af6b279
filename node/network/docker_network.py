"""Creates, reads and removes dray's network in the Docker Engine."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from dray.errors import FailedPrecondition
from dray.names import DOCKER_NETWORK, GUEST_DRIVER
from dray.node.network.core.observed import DockerNetwork
from dray.node.network.driver_socket import serve_driver
from dray.node.runtime.docker.client import EngineApiError, EngineClient
from dray.node.runtime.docker.core.answers import EngineJson
from dray.node.runtime.docker.core.create_request import JsonObject
from dray.node.runtime.docker.core.errors import to_single_line
from dray.node.runtime.failures import EngineFailed, EngineFailures

RESPONSE_TIMEOUT_S: Final = 20.0
_BRIDGE_NAME_OPTION: Final = "com.docker.network.bridge.name"
_MASQUERADE_OPTION: Final = "com.docker.network.bridge.enable_ip_masquerade"
_MTU_OPTION: Final = "com.docker.network.driver.mtu"
_MTU_DEFAULT: Final = 1_500
_GATEWAY_MODE_OPTION: Final = "com.docker.network.bridge.gateway_mode_ipv4"
_NAT_UNPROTECTED: Final = "nat-unprotected"  # refused by Docker 27; older engines ignore the option
NAT_UNPROTECTED_OPTION: Final = f"{_GATEWAY_MODE_OPTION}={_NAT_UNPROTECTED}"
_NAT_UNPROTECTED_MIN_API: Final = (1, 48)  # API of Docker 28.0
_NETWORK_API_PATH: Final = f"/networks/{DOCKER_NETWORK}"


class DockerNetworkClient:
    """Manages dray's bridge network in one Docker Engine."""

    def __init__(self, socket_path: Path, failures: EngineFailures | None = None) -> None:
        """Create the client without connecting; it adds those of its calls to `failures`."""
        self._client = EngineClient(
            socket_path, answer_timeout_s=RESPONSE_TIMEOUT_S, failures=failures
        )

    async def inspect_network(self) -> DockerNetwork | None:
        """Return dray's network, or None if the engine has none.

        Raises:
            Unavailable: The engine cannot be reached.
            DeadlineExceeded: It does not answer.
        """
        try:
            response = await self._client.call("GET", _NETWORK_API_PATH)
        except EngineApiError as error:
            if error.status == 404:
                return None
            raise _make_engine_error("inspect", error) from error
        network = _parse_network(response)
        if network.is_nat_unprotected or network.running_containers:
            return network
        return replace(network, has_stopped_containers=await self._has_stopped_containers())

    async def supports_nat_unprotected(self) -> bool:
        """Return whether the engine can create open networks; see `DockerNetwork`.

        Raises:
            Unavailable: The engine cannot be reached.
            DeadlineExceeded: It does not answer.
        """
        # Asked each time, as the engine may have been upgraded.
        version = await self._client.fetch_version()
        return tuple(map(int, version["ApiVersion"].split("."))) >= _NAT_UNPROTECTED_MIN_API

    async def get_engine_info(self) -> EngineJson:
        """Return the engine's `docker info`, with `FirewallBackend` (API 1.49) if it has that.

        Raises:
            Unavailable: The engine cannot be reached.
            DeadlineExceeded: It does not answer.
        """
        try:
            return await self._client.fetch_latest_info()
        except EngineApiError as error:
            message = f"`docker info` failed: {to_single_line(error.message)}"
            raise FailedPrecondition(message, retryable=True) from error

    async def _has_stopped_containers(self) -> bool:
        """Return whether stopped containers belong to the network."""
        try:
            entries = await self._client.list_containers(
                with_stopped=True, network=[DOCKER_NETWORK]
            )
        except EngineApiError as error:
            raise _make_engine_error("list the containers of", error) from error
        return bool(entries)

    async def create(self, network: DockerNetwork) -> None:
        """Create the network, and with it the bridge.

        Raises:
            FailedPrecondition: The engine refuses; the message has its words.
        """
        is_open = network.is_nat_unprotected and await self.supports_nat_unprotected()
        body: JsonObject = {
            "Name": DOCKER_NETWORK,
            "Driver": "bridge",
            "IPAM": {"Config": [{"Subnet": network.subnet, "Gateway": network.gateway}]},
            "Options": {
                _BRIDGE_NAME_OPTION: network.bridge,
                _MASQUERADE_OPTION: "true" if network.masquerades else "false",
                _MTU_OPTION: str(network.mtu),
                **({_GATEWAY_MODE_OPTION: _NAT_UNPROTECTED} if is_open else {}),
            },
        }
        try:
            await self._client.call("POST", "/networks/create", body=body, blames_request=True)
        except EngineApiError as error:
            raise _make_engine_error("create", error) from error

    async def remove(self) -> None:
        """Remove the network, if there is one.

        Raises:
            FailedPrecondition: Containers are attached to it.
        """
        try:
            await self._client.call("DELETE", _NETWORK_API_PATH)
        except EngineApiError as error:
            if error.status != 404:
                raise _make_engine_error("remove", error) from error

    async def remove_guest_networks(self) -> None:
        """Remove the networks through which plain containers join those of projects.

        Their containers are disconnected, and keep running. The engine asks the driver first, so
        this serves it in place of the daemon: no user could disconnect them without that.

        Raises:
            DrayError: The engine refused or failed.
        """
        listed = await self._client.call("GET", "/networks")
        network_ids = [entry["Id"] for entry in listed if entry["Driver"] == GUEST_DRIVER]
        if not network_ids:
            return
        async with serve_driver(_agree):
            for network_id in network_ids:
                try:
                    await self._disconnect_all(network_id)
                    await self._client.call(
                        "DELETE", f"/networks/{network_id}", blames_request=True
                    )
                except EngineApiError as error:
                    if error.status != 404:
                        raise FailedPrecondition(
                            to_single_line(error.message),
                            hint="stop or disconnect the containers on that network",
                        ) from error

    async def _disconnect_all(self, network_id: str) -> None:
        network = await self._client.call("GET", f"/networks/{network_id}")
        for endpoint in (network.get("Containers") or {}).values():
            # By name, the engine also finds the endpoint of a container that is gone.
            body: JsonObject = {"Container": endpoint.get("Name"), "Force": True}
            with contextlib.suppress(EngineApiError):  # the removal reports one that has stayed
                await self._client.call(
                    "POST", f"/networks/{network_id}/disconnect", body=body, blames_request=True
                )

    async def list_veth_indexes(self) -> frozenset[int]:
        """Return the interface indexes of the host side of the containers' veth pairs.

        This costs a call for every container, so it is for repairs only.
        """
        try:
            containers = (await self._client.call("GET", _NETWORK_API_PATH)).get("Containers") or {}
        except EngineApiError as error:
            raise _make_engine_error("list the containers of", error) from error
        indexes = set()
        for container_id in containers:
            # A container that is damaged, or ends meanwhile, is left out.
            with contextlib.suppress(EngineApiError, EngineFailed, OSError, ValueError):
                container = await self._client.call("GET", f"/containers/{container_id}/json")
                indexes.add(
                    await asyncio.to_thread(_read_veth_peer_index, int(container["State"]["Pid"]))
                )
        return frozenset(indexes)

    async def close(self) -> None:
        """Close the connection to the engine."""
        self._client.close()


async def _agree(call: str, _: Any) -> dict[str, Any]:
    """Respond as a driver that has nothing left to undo."""
    return {"Err": "this host is leaving its cluster"} if call.startswith("Create") else {}


def _read_veth_peer_index(pid: int) -> int:
    """Return the interface index of the host side of a container's veth pair."""
    return int(Path(f"/proc/{pid}/root/sys/class/net/eth0/iflink").read_text())


def _parse_network(response: dict[str, Any]) -> DockerNetwork:
    pools = (response.get("IPAM") or {}).get("Config") or [{}]
    options = response.get("Options") or {}
    containers = (response.get("Containers") or {}).values()
    mtu = options.get(_MTU_OPTION, "")
    return DockerNetwork(
        subnet=str(pools[0].get("Subnet", "")),
        gateway=str(pools[0].get("Gateway", "")).partition("/")[0],
        bridge=str(options.get(_BRIDGE_NAME_OPTION, "")),
        mtu=int(mtu) if mtu.isdecimal() else _MTU_DEFAULT,
        masquerades=options.get(_MASQUERADE_OPTION, "true") == "true",
        running_containers=tuple(
            sorted(str(container.get("Name", "")) for container in containers)
        ),
        is_nat_unprotected=options.get(_GATEWAY_MODE_OPTION) == _NAT_UNPROTECTED,
    )


def _make_engine_error(verb: str, error: EngineApiError) -> FailedPrecondition:
    message = to_single_line(error.message)
    return FailedPrecondition(
        f"the Docker Engine failed to {verb} the network {DOCKER_NETWORK}: {message}",
        retryable=True,
    )
