"""Asks nodes whether a new floating address is on their network, and unused."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from dray.cluster.relay_messages import OpenRelay
from dray.errors import AlreadyExists, DeadlineExceeded, DrayError, ErrorCode, FailedPrecondition
from dray.model import NodeRecord
from dray.scheduler.features.ingress.entry.core import floating
from dray.scheduler.planning.reconcile import ObservedState
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.environment import SchedulerEnvironment
from dray.views import FloatingAddress

NODE_TIMEOUT_S: Final = 8.0
NODES_AT_ONCE_MAX: Final = 8


async def check_new_addresses(
    environment: SchedulerEnvironment, state: ClusterState, addresses: Sequence[FloatingAddress]
) -> None:
    """Raise the DrayError that refuses one of the addresses that are not stored yet."""
    snapshot = state.snapshot
    observed = state.leader_state.observed if state.leader_state else ObservedState()
    nodes = [
        snapshot.nodes[node_id]
        for node_id, node in observed.nodes.items()
        if node.condition in floating.CONNECTED_CONDITIONS and node_id in snapshot.nodes
    ]
    for item in addresses:
        if item not in floating.list_addresses(snapshot):
            floating.reject_node_address(snapshot, observed, item.address)
            await _check_address(environment, nodes, item.address)


async def _check_address(
    environment: SchedulerEnvironment, nodes: Sequence[NodeRecord], address: str
) -> None:
    """Return once a node could take the address. Each node checks again before it does.

    Raises:
        AlreadyExists: A machine has it.
        FailedPrecondition: No node could take it.
    """
    reason = "it is not on the network of any connected node"
    for start in range(0, len(nodes), NODES_AT_ONCE_MAX):
        batch = nodes[start : start + NODES_AT_ONCE_MAX]
        errors = await asyncio.gather(*(_ask_node(environment, node, address) for node in batch))
        for node, error in zip(batch, errors, strict=True):
            if error is None or error.code is ErrorCode.NOT_FOUND:
                continue
            reason = f"on {node.name}, {error.message}"
            if error.code is ErrorCode.ALREADY_EXISTS:
                raise AlreadyExists(f"{node.name} reports that {error.message}")
        if None in errors:
            return
    raise FailedPrecondition(f"no node can take {address}: {reason}")


async def _ask_node(
    environment: SchedulerEnvironment, node: NodeRecord, address: str
) -> DrayError | None:
    request = OpenRelay(check_address=FloatingAddress(address))
    try:
        async with (
            asyncio.timeout(NODE_TIMEOUT_S),
            environment.relays.open(node.node_id, request) as relay,
        ):
            async for _ in relay.output():
                pass
    except DrayError as error:
        return error
    except TimeoutError:
        return DeadlineExceeded("the check has timed out")
    return None
