"""Detects that the leader's process is dead, long before its lease expires.

A follower keeps a TCP connection to the leader's address. When a process dies, its kernel closes
the connection at once; when the address then refuses two new ones, nothing listens there any more.
Silence proves nothing, since the network may be cut: then the lease has to expire.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from dray.addresses import HostPort, parse_host_port
from dray.clock import Clock
from dray.errors import InvalidRequest
from dray.model import StoreRevision
from dray.names import SchedulerId
from dray.scheduler.store.core.snapshot import Leader, Snapshot
from dray.scheduler.store.mirror import StoreCache

__all__ = ["CONNECTION_REFUSED_REASON", "watch_leader"]

CONNECTION_REFUSED_REASON: Final = "its address refuses connections"
CONNECT_TIMEOUT_S: Final = 2.0
REFUSED_CONNECTIONS_MIN: Final = 2  # in a row
RECONNECT_DELAY_S: Final = 0.1  # between connections
INCONCLUSIVE_PROBE_DELAY_S: Final = 1.0  # after an attempt that proved nothing
_READ_CHUNK_BYTES: Final = 4_096


async def watch_leader(
    mirror: StoreCache,
    scheduler_id: SchedulerId,
    prove_death: Callable[[StoreRevision, str], None],
    clock: Clock,
) -> None:
    """Watch the current leader until cancelled.

    Args:
        mirror: Names the leader.
        scheduler_id: This scheduler, which does not watch itself.
        prove_death: Called with the create revision of a dead leader's key, and the proof.
        clock: Waits.
    """
    snapshot = await mirror.wait_changed(StoreRevision(-1))
    while True:
        leader = snapshot.leader
        if leader is not None and leader.record.scheduler_id != scheduler_id:
            probing = asyncio.create_task(
                _probe_leader_forever(leader, prove_death, clock), name="watch the leader"
            )
            try:
                snapshot = await _wait_for_leader_change(mirror, leader, snapshot.revision)
            finally:
                probing.cancel()
                await asyncio.wait({probing})
        else:
            snapshot = await mirror.wait_changed(snapshot.revision)


async def _wait_for_leader_change(
    mirror: StoreCache, leader: Leader, revision: StoreRevision
) -> Snapshot:
    """Wait until the mirror names another leader, or none."""
    while True:
        snapshot = await mirror.wait_changed(revision)
        if snapshot.leader is None or snapshot.leader.create_revision != leader.create_revision:
            return snapshot
        revision = snapshot.revision


async def _probe_leader_forever(
    leader: Leader, prove_death: Callable[[StoreRevision, str], None], clock: Clock
) -> None:
    """Probe a leader, and report its death each time that it is found dead."""
    while True:
        if await _is_refusing_connections(leader.record.address, clock):
            prove_death(leader.create_revision, CONNECTION_REFUSED_REASON)
            await clock.sleep(INCONCLUSIVE_PROBE_DELAY_S)


async def _is_refusing_connections(address: str, clock: Clock) -> bool:
    """Stay connected as long as possible; return whether the address then refuses connections."""
    try:
        endpoint = parse_host_port(address)
    except InvalidRequest:
        await clock.sleep(INCONCLUSIVE_PROBE_DELAY_S)
        return False
    refusals = 0
    while refusals < REFUSED_CONNECTIONS_MIN:
        try:
            await _connect_until_closed(endpoint)
        except ConnectionRefusedError:
            refusals += 1
        except (OSError, TimeoutError):
            await clock.sleep(INCONCLUSIVE_PROBE_DELAY_S)
            return False
        else:
            refusals = 0
            await clock.sleep(RECONNECT_DELAY_S)
            return False
        await clock.sleep(RECONNECT_DELAY_S)
    return True


async def _connect_until_closed(endpoint: HostPort) -> None:
    """Connect, and return when the other side has ended the connection."""
    async with asyncio.timeout(CONNECT_TIMEOUT_S):
        reader, writer = await asyncio.open_connection(endpoint.host, endpoint.port)
    try:
        with contextlib.suppress(ConnectionError):
            while await reader.read(_READ_CHUNK_BYTES):
                pass
    finally:
        writer.close()
        with contextlib.suppress(OSError):
            await writer.wait_closed()
