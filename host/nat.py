"""Finds out whether a joining host is behind NAT, and so needs a mesh address."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from typing import Final

from dray.addresses import HostPort
from dray.client import Client, ClientLimits
from dray.errors import DrayError
from dray.host.addresses import find_source_address
from dray.tls import Tls

__all__ = ["detect_nat"]

_TIMEOUTS: Final = ClientLimits(call_s=5.0, attempt_s=5.0, unreachable_s=5.0)


async def detect_nat(advertised: Sequence[HostPort], tls: Tls) -> str | None:
    """Return the address that the managers see this host at, if it is not its own.

    Args:
        advertised: The schedulers at their advertised addresses.
        tls: The node's credentials.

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
    with contextlib.suppress(DrayError):
        if source := await asyncio.to_thread(find_source_address, [manager]):
            async with Client([manager], tls=tls, limits=_TIMEOUTS) as client:
                seen = (await client.get_cluster_info()).caller_address
            return "" if seen == source[0] else seen
    return None
