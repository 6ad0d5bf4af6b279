"""Answers the engine's calls to the network driver `dray`.

The engine calls it before a container starts, so the filter and DNS know a guest before its first
packet. The driver names no gateway: the engine then adds its own `docker_gwbridge` to a container
that has no other way out, unless the network is internal. That also serves its published ports.
"""

from __future__ import annotations

import re
from typing import Any, Final

from dray.errors import InvalidRequest, NotFound
from dray.node.features.guests.core import NETWORK_OPTION
from dray.node.features.guests.guests import Guests

_MAC_ADDRESS_PATTERN: Final = re.compile(r"[0-9a-f]{2}(:[0-9a-f]{2}){5}")
_NEXT_HOP_ROUTE: Final = 0


class GuestDriver:
    """The driver's calls.

    Attributes:
        names_by_id: The names of the Docker networks that have this driver.
    """

    def __init__(self, guests: Guests) -> None:
        self._guests = guests
        self.names_by_id: dict[str, str] = {}

    async def respond(self, call: str, request: Any) -> dict[str, Any]:
        """Return the response to a call; most need none.

        Raises:
            DrayError: The engine passes the message on to its user.
        """
        match call:
            case "CreateNetwork":
                self._create_network(request)
            case "DeleteNetwork":
                self.names_by_id.pop(request["NetworkID"], None)
            case "CreateEndpoint":
                return await self._create_endpoint(request)
            case "Join":
                return await self._join(request)
            case "DeleteEndpoint":  # it follows `Leave`, once the engine has taken its veth back
                await self._guests.remove(request["EndpointID"])
        return {}

    def _create_network(self, request: Any) -> None:
        options = (request.get("Options") or {}).get("com.docker.network.generic") or {}
        if NETWORK_OPTION not in options:
            raise InvalidRequest("only dray creates such networks: declare it in a Compose file")
        self.names_by_id[request["NetworkID"]] = str(options[NETWORK_OPTION])

    async def _create_endpoint(self, request: Any) -> dict[str, Any]:
        if (network := self.names_by_id.get(request["NetworkID"])) is None:
            raise NotFound("the network was removed")
        mac_address = (request.get("Interface") or {}).get("MacAddress") or ""
        if mac_address and not _MAC_ADDRESS_PATTERN.fullmatch(mac_address):
            raise InvalidRequest(f"{mac_address!r} is not an Ethernet address")
        guest = await self._guests.create(request["EndpointID"], network, mac_address)
        interface = {"Address": f"{guest.address}/{self._guests.layout.subnet.partition('/')[2]}"}
        if not mac_address:  # the engine refuses one that it has chosen itself
            interface["MacAddress"] = guest.mac_address
        return {"Interface": interface}

    async def _join(self, request: Any) -> dict[str, Any]:
        guest = await self._guests.join(request["EndpointID"], request["SandboxKey"])
        if guest.needs_interface:
            return {}
        layout = self._guests.layout
        return {
            "InterfaceName": {"SrcName": guest.container_interface, "DstPrefix": "eth"},
            "StaticRoutes": [
                {"Destination": cidr, "RouteType": _NEXT_HOP_ROUTE, "NextHop": layout.gateway}
                for cidr in (layout.range_cidr, layout.vip_range_cidr)
            ],
        }
