"""Finds out whether a joining host is behind NAT, and verifies its link once it has joined."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from typing import Final

from dray.addresses import HostPort, parse_host_port
from dray.client import Client, ClientLimits
from dray.client.joining import JoinResult
from dray.cluster.mesh import derive_mesh_address, is_mesh_address
from dray.cluster.ports import API_PORT
from dray.errors import DrayError
from dray.host.addresses import find_source_address
from dray.host.checks import read_routes
from dray.host.core.reachability import (
    check_address_family,
    check_mesh_node,
    check_public_addresses,
    explain_missing_link,
    select_peers,
)
from dray.host.steps import READY_TIMEOUT_S, HostOptions, SetupSteps
from dray.model import NO_KEY, ClusterRecord
from dray.node.agent.disk.data_directory import DataDirectory
from dray.node.interfaces import NetworkPeer
from dray.node.network.core.ipam import gateway_address_of
from dray.node.network.core.table.ruleset import TUNNEL_NAME
from dray.node.network.linux.ping import open_pinger
from dray.tls import Tls

_TIMEOUTS: Final = ClientLimits(call_s=5.0, attempt_s=5.0, unreachable_s=5.0)

LINK_TIMEOUT_S: Final = 60.0  # from when the node has its tunnel; a link usually takes a second
PING_INTERVAL_S: Final = 0.1


def list_advertised(admitted: JoinResult) -> list[HostPort]:
    """Return the schedulers at their advertised addresses."""
    return [parse_host_port(text, API_PORT) for text in admitted.reply.schedulers]


async def confirm_address(
    steps: SetupSteps,
    options: HostOptions,
    address: str,
    admitted: JoinResult,
    cluster: ClusterRecord,
    *,
    is_manager: bool,
) -> str:
    """Return the address to advertise in a cluster: a mesh address if the host is behind NAT.

    Args:
        options: Its options; an address in them is not questioned.
        address: The result of `resolve_advertise_address`.
        admitted: The cluster's response to its token.
        is_manager: Whether it will run etcd and a scheduler.

    Raises:
        FailedPrecondition: It cannot be a node of this cluster at its address.
    """
    advertised, reason = list_advertised(admitted), ""
    is_encrypted = cluster.encryption is not None and cluster.encryption.is_enforced
    is_ipv6 = any(":" in manager.host for manager in advertised)
    if options.is_behind_nat or is_mesh_address(options.address):
        reason = "is behind NAT"
    if advertised and (reason or not options.address):
        if seen := await _detect_nat(advertised, admitted.tls):
            reason = f"is behind NAT: the managers see it as {seen}"
        # Without encryption it goes on: a firewall may block only the port that SSH tunnels.
        elif seen is None and is_encrypted and not is_manager:
            reason = f"does not reach {advertised[0]}"
            if len(advertised) > 1:
                check_public_addresses(admitted.reply.managers_without_public_address)
    if not reason:
        check_address_family(address, is_ipv6=is_ipv6)
        return address
    check_mesh_node(reason, is_manager=is_manager, is_encrypted=is_encrypted, is_ipv6=is_ipv6)
    address = derive_mesh_address(await asyncio.to_thread(steps.ensure_node_id))
    steps.report_progress(f"{'address':<10} {address} (inside WireGuard: this host {reason})")
    return address


async def _detect_nat(advertised: Sequence[HostPort], tls: Tls) -> str | None:
    """Return the address that the managers see this host at, if it is not its own.

    Returns:
        Empty if there is no NAT between; None if no manager responds at these addresses.
    """
    async with asyncio.TaskGroup() as group:
        queries = [group.create_task(_query_manager(manager, tls)) for manager in advertised]
        seen = None
        for query in asyncio.as_completed(queries):
            if (seen := await query) is not None:
                break
        for task in queries:
            task.cancel()
    return seen


async def _query_manager(manager: HostPort, tls: Tls) -> str | None:
    with contextlib.suppress(DrayError):  # an unreachable manager gives no result
        if source := await asyncio.to_thread(find_source_address, [manager]):
            async with Client([manager], tls=tls, limits=_TIMEOUTS) as client:
                seen = (await client.get_cluster_info()).caller_address
            return "" if seen == source[0] else seen
    return None


async def verify_link(
    steps: SetupSteps, address: str, managers: Sequence[HostPort], tls: Tls, *, is_manager: bool
) -> None:
    """Wait until another node responds through the tunnel, and print which one.

    A response through the tunnel proves the whole path: each side has learned the other's address
    by gossip, has configured its network, and receives the other's packets.

    Args:
        steps: The setup of this host, whose node daemon runs.
        managers: The schedulers on other hosts.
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
    with contextlib.suppress(DrayError):  # an unreachable manager gives no result
        async with Client(managers, tls=tls) as client:
            node = (await client.get_node(node_id)).node
        return [fault.message for fault in node.faults] if node else []
    return []
