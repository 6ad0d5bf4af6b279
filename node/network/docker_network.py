"""Creates, reads and removes dray's network in the Docker Engine."""

from __future__ import annotations

import asyncio
import contextlib
import json
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from dray.errors import FailedPrecondition
from dray.names import DOCKER_NETWORK
from dray.node.network.core.observed import DockerNetwork
from dray.node.runtime.docker.client import EngineClient, EngineRefusal
from dray.node.runtime.docker.core.answers import Answer
from dray.node.runtime.docker.core.create_request import Fields
from dray.node.runtime.docker.core.errors import one_line

__all__ = ["OPEN_OPTION", "EngineNetworks"]

ANSWER_TIMEOUT_S: Final = 20.0
_BRIDGE: Final = "com.docker.network.bridge.name"
_MASQUERADE: Final = "com.docker.network.bridge.enable_ip_masquerade"
_MTU: Final = "com.docker.network.driver.mtu"
_MTU_DEFAULT: Final = 1_500
_MODE: Final = "com.docker.network.bridge.gateway_mode_ipv4"
_OPEN: Final = "nat-unprotected"  # refused by Docker 27; older engines ignore the option
OPEN_OPTION: Final = f"{_MODE}={_OPEN}"
_OPEN_SINCE: Final = (1, 48)  # API of Docker 28.0
_PATH: Final = f"/networks/{DOCKER_NETWORK}"


class EngineNetworks:
    """dray's network in one engine."""

    def __init__(self, socket_path: Path) -> None:
        """Refer to an engine; nothing is connected yet."""
        self._client = EngineClient(socket_path, answer_timeout_s=ANSWER_TIMEOUT_S)

    async def find(self) -> DockerNetwork | None:
        """Return dray's network, or None if the engine has none.

        Raises:
            Unavailable: The engine cannot be reached.
            DeadlineExceeded: It does not answer.
        """
        try:
            found = await self._client.call("GET", _PATH)
        except EngineRefusal as error:
            if error.status == 404:
                return None
            raise _refused("look for", error) from error
        network = _network(found)
        if network.is_open or network.containers:
            return network
        return replace(network, is_kept=await self._has_ended_ones())

    async def opens_networks(self) -> bool:
        """Return whether the engine can create open networks; see `DockerNetwork`.

        Raises:
            Unavailable: The engine cannot be reached.
            DeadlineExceeded: It does not answer.
        """
        # Asked each time, as the engine may have been upgraded.
        said = await self._client.version()
        return tuple(map(int, said["ApiVersion"].split("."))) >= _OPEN_SINCE

    async def info(self) -> Answer:
        """Return the engine's `docker info`.

        Raises:
            Unavailable: The engine cannot be reached.
            DeadlineExceeded: It does not answer.
        """
        try:
            found: Answer = await self._client.call("GET", "/info")
        except EngineRefusal as error:
            raise _refused("describe", error) from error
        return found

    async def _has_ended_ones(self) -> bool:
        """Return whether stopped containers belong to the network."""
        filters = json.dumps({"network": [DOCKER_NETWORK]})
        query = {"all": "1", "limit": "1", "filters": filters}
        try:
            found = await self._client.call("GET", "/containers/json", query=query)
        except EngineRefusal as error:
            raise _refused("look into", error) from error
        return bool(found)

    async def create(self, network: DockerNetwork) -> None:
        """Create the network, and with it the bridge.

        Raises:
            FailedPrecondition: The engine refuses; the message has its words.
        """
        is_open = network.is_open and await self.opens_networks()
        body: Fields = {
            "Name": DOCKER_NETWORK,
            "Driver": "bridge",
            "IPAM": {"Config": [{"Subnet": network.subnet, "Gateway": network.gateway}]},
            "Options": {
                _BRIDGE: network.bridge,
                _MASQUERADE: "true" if network.masquerades else "false",
                _MTU: str(network.mtu),
                **({_MODE: _OPEN} if is_open else {}),
            },
        }
        try:
            await self._client.call("POST", "/networks/create", body=body, blames_request=True)
        except EngineRefusal as error:
            raise _refused("create", error) from error

    async def remove(self) -> None:
        """Remove the network, if there is one.

        Raises:
            FailedPrecondition: Containers are attached to it.
        """
        try:
            await self._client.call("DELETE", _PATH)
        except EngineRefusal as error:
            if error.status != 404:
                raise _refused("remove", error) from error

    async def container_ends(self) -> frozenset[int]:
        """Return the kernel's numbers of the host's ends of the containers' interfaces.

        This costs a call for every container, so it is for repairs only.
        """
        try:
            found = (await self._client.call("GET", _PATH)).get("Containers") or {}
        except EngineRefusal as error:
            raise _refused("look into", error) from error
        ends = set()
        for container_id in found:
            # A container that ends meanwhile is left out.
            with contextlib.suppress(EngineRefusal, OSError, ValueError):
                each = await self._client.call("GET", f"/containers/{container_id}/json")
                ends.add(await asyncio.to_thread(_end, int(each["State"]["Pid"])))
        return frozenset(ends)

    async def close(self) -> None:
        """Let go of the engine."""
        self._client.close()


def _end(pid: int) -> int:
    """Return the interface number of the host's end of a container's interface."""
    return int(Path(f"/proc/{pid}/root/sys/class/net/eth0/iflink").read_text())


def _network(found: dict[str, Any]) -> DockerNetwork:
    pools = (found.get("IPAM") or {}).get("Config") or [{}]
    options = found.get("Options") or {}
    containers = (found.get("Containers") or {}).values()
    mtu = options.get(_MTU, "")
    return DockerNetwork(
        subnet=str(pools[0].get("Subnet", "")),
        gateway=str(pools[0].get("Gateway", "")).partition("/")[0],
        bridge=str(options.get(_BRIDGE, "")),
        mtu=int(mtu) if mtu.isdecimal() else _MTU_DEFAULT,
        masquerades=options.get(_MASQUERADE, "true") == "true",
        containers=tuple(sorted(str(each.get("Name", "")) for each in containers)),
        is_open=options.get(_MODE) == _OPEN,
    )


def _refused(verb: str, error: EngineRefusal) -> FailedPrecondition:
    said = one_line(error.message)
    return FailedPrecondition(
        f"the Docker Engine did not {verb} the network {DOCKER_NETWORK}: {said}", retryable=True
    )
