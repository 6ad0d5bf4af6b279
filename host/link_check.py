"""Verifies that a node that has just joined exchanges packets with the cluster.

A response through the tunnel proves the whole path: each side has learned the other's address by
gossip, has configured its network, and receives the other's packets.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from typing import Final

from dray.addresses import HostPort
from dray.client import Client
from dray.errors import DrayError
from dray.host.addresses import find_source_address
from dray.host.checks import read_routes
from dray.host.core.link import explain_missing_link, select_peers
from dray.host.steps import READY_TIMEOUT_S, SetupSteps
from dray.model import NO_KEY
from dray.node.agent.disk.data_directory import DataDirectory
from dray.node.interfaces import NetworkPeer
from dray.node.network.core.ipam import gateway_address_of
from dray.node.network.core.table.ruleset import TUNNEL_NAME
from dray.node.network.linux.ping import open_pinger
from dray.tls import Tls

__all__ = ["verify_link"]

LINK_TIMEOUT_S: Final = 60.0  # from when the node has its tunnel; a link usually takes a second
PING_INTERVAL_S: Final = 0.1


async def verify_link(
    steps: SetupSteps, address: str, managers: Sequence[HostPort], tls: Tls, *, is_manager: bool
) -> None:
    """Wait until another node responds through the tunnel, and print which one.

    Args:
        steps: The setup of this host, whose node daemon runs.
        address: The node's advertise address.
        managers: The schedulers on other hosts.
        tls: The node's credentials.
        is_manager: Whether this host is a manager too.

    Raises:
        FailedPrecondition: No node responds in time. The node daemon is stopped then.
    """
    layout, clock = steps.layout, steps.clock
    manager_addresses = {manager.host for manager in managers}

    def read_peers() -> tuple[bool, list[NetworkPeer]]:
        config = DataDirectory(layout.node_data_directory).read_network()
        if config is None or not (layout.root / "sys/class/net" / TUNNEL_NAME).exists():
            return False, []
        return True, select_peers(config, read_routes(layout.root), manager_addresses)

    deadline_s = clock.monotonic_s() + READY_TIMEOUT_S
    with open_pinger() as pinger:
        while True:
            has_tunnel, peers = await asyncio.to_thread(read_peers)
            by_gateway = {gateway_address_of(peer.subnet): peer for peer in peers}
            if responding := await pinger.find_responding(by_gateway, PING_INTERVAL_S):
                steps.report_progress(f"{'tunnel':<10} {by_gateway[responding].address} responds")
                return
            if has_tunnel:
                deadline_s = min(deadline_s, clock.monotonic_s() + LINK_TIMEOUT_S)
            if clock.monotonic_s() > deadline_s:
                break
    source = await asyncio.to_thread(find_source_address, managers)
    faults = await _fetch_faults(await asyncio.to_thread(steps.ensure_node_id), managers, tls)
    await steps.service_manager.stop("node")  # or it would get tasks that nothing can reach
    config = await asyncio.to_thread(DataDirectory(layout.node_data_directory).read_network)
    raise explain_missing_link(
        *(address, source[0] if source else "", peers, faults),
        is_manager=is_manager,
        key_number=config.sending_key_number if config else NO_KEY,
    )


async def _fetch_faults(node_id: str, managers: Sequence[HostPort], tls: Tls) -> list[str]:
    """Return the faults that the node has reported; none if no manager responds."""
    with contextlib.suppress(DrayError):
        async with Client(managers, tls=tls) as client:
            node = (await client.get_node(node_id)).node
        return [fault.message for fault in node.faults] if node else []
    return []
