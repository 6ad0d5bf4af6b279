"""Adds or removes a floating address, and waits until the nodes confirm it."""

from __future__ import annotations

import ipaddress
from typing import Final

from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.views.ingress import describe_floating_address
from dray.client import Client
from dray.clock import SystemClock
from dray.errors import DeadlineExceeded
from dray.utils.polling import poll
from dray.views import FloatingAddress, FloatingStatus

POLL_INTERVAL_S: Final = 1.0
TIMEOUT_S: Final = 60.0


async def add_address(client: Client, context: Context, address: str) -> ExitCode:
    """Add an address, and wait until exactly one node has it."""
    await client.update_entry(added_addresses=[FloatingAddress(address)])
    status = FloatingStatus(address)
    async for _ in poll(SystemClock(), POLL_INTERVAL_S, TIMEOUT_S):
        previous, status = status, await _find_status(client, address) or FloatingStatus(address)
        # If VRRP is filtered, the other nodes take the address a moment after the first.
        if len(status.holders) == 1 and status == previous:
            print(describe_floating_address(status), file=context.out)
            return ExitCode.CONVERGED
    raise DeadlineExceeded(
        describe_floating_address(status),
        hint="the nodes must receive each other's VRRP (IP protocol 112); "
        f"to give up, run `dray ingress address rm {address}`",
    )


async def remove_address(client: Client, context: Context, address: str) -> ExitCode:
    """Remove an address, and wait until no connected node has it."""
    await client.update_entry(removed_addresses=[address])
    async for _ in poll(SystemClock(), POLL_INTERVAL_S, TIMEOUT_S):
        if await _find_status(client, address) is None:
            print(
                f"floating address {address} is removed from all connected nodes", file=context.out
            )
            return ExitCode.CONVERGED
    raise DeadlineExceeded(f"a node still has {address}", hint="see `dray ingress status`")


async def _find_status(client: Client, address: str) -> FloatingStatus | None:
    normal = str(ipaddress.ip_address(address))
    reply = await client.get_ingress()
    if not reply.header.is_observed:
        return FloatingStatus(normal, problems=("no leader responds",))
    statuses = reply.floating_addresses
    return next((status for status in statuses if status.address == normal), None)
