"""Resolves `host-gateway` for the engines that forget its address when they reload."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Final

from dray.machine.restart_settings import (
    is_damaged_by_reload,
    read_engine_flags,
    read_engine_settings,
)
from dray.node.runtime.docker.client import EngineApiError, EngineClient
from dray.node.runtime.interface import ContainerRequest

_NAME: Final = "host-gateway"


async def resolve_host_gateway(
    client: EngineClient, request: ContainerRequest, root: Path = Path("/")
) -> ContainerRequest:
    """Return a request with the addresses that the engine would use before a reload."""
    hosts = request.spec.extra_hosts
    if all(address != _NAME for _, address in hosts):
        return request
    if not is_damaged_by_reload(str((await client.fetch_version()).get("Version"))):
        return request
    addresses = await asyncio.to_thread(_read_configured_addresses, root)
    addresses = addresses or await _fetch_bridge_addresses(client) or [_NAME]
    resolved = tuple(
        (name, target)
        for name, address in hosts
        for target in (addresses if address == _NAME else [address])
    )
    return replace(request, spec=replace(request.spec, extra_hosts=resolved))


def _read_configured_addresses(root: Path) -> list[str]:
    """Return the addresses in the engine's flags or settings, which its API does not report."""
    flags = read_engine_flags(root)
    if addresses := flags.get("host-gateway-ip"):
        return addresses
    settings = read_engine_settings(flags, root)
    listed = settings.get("host-gateway-ips") or [settings.get("host-gateway-ip")]
    return [str(address) for address in listed if address] if isinstance(listed, list) else []


async def _fetch_bridge_addresses(client: EngineClient) -> list[str]:
    try:
        network = await client.call("GET", "/networks/bridge")
    except EngineApiError:  # it has no default bridge, and says so when the container starts
        return []
    pools = (network.get("IPAM") or {}).get("Config") or ()
    return [pool["Gateway"].partition("/")[0] for pool in pools if pool.get("Gateway")]
