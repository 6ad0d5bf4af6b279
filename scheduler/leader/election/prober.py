"""Detects that the leader's process or host is dead, long before its lease expires.

A follower keeps a TCP connection to the leader's address. When a process dies, its kernel closes
the connection at once; when the address then refuses two new ones, nothing listens there any more.
Silence proves nothing, since the network may be cut: then the lease has to expire.

A node's Hello carries the result of its probes of the last leader's host. A refused connection
proves only that the node daemon there is gone. If as many nodes as a down verdict needs
(`WITNESSES_NEEDED_FOR_SILENCE`) get no response at about the same time, the host is down, and its
scheduler with it. A wrong conclusion costs an election.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from dray.addresses import HostPort, parse_host_port
from dray.clock import Clock
from dray.errors import InvalidRequest
from dray.model import NO_EPOCH, Epoch, ReachKind, StoreRevision, WitnessEvidence
from dray.names import NodeId, SchedulerId
from dray.scheduler.leader.election.driver import Election
from dray.scheduler.nodes.core.conditions import WITNESSES_NEEDED_FOR_SILENCE
from dray.scheduler.store.core.snapshot import Leader, Snapshot
from dray.scheduler.store.mirror import StoreCache
from dray.utils.timeouts import cancel_and_wait

CONNECTION_REFUSED_REASON: Final = "its address refuses connections"
CONNECT_TIMEOUT_S: Final = 2.0
REFUSED_CONNECTIONS_MIN: Final = 2  # in a row
RECONNECT_DELAY_S: Final = 0.1  # between connections
INCONCLUSIVE_PROBE_DELAY_S: Final = 1.0  # after an attempt that proved nothing
_READ_CHUNK_BYTES: Final = 4_096

REPORTING_NODES_MIN: Final = 2  # a single one may be cut off itself
REPORT_WINDOW_S: Final = 10.0  # reports in this window count together; nodes repeat theirs sooner


async def watch_leader(
    mirror: StoreCache,
    scheduler_id: SchedulerId,
    prove_death: Callable[[StoreRevision, str], None],
    clock: Clock,
) -> None:
    """Watch the current leader until cancelled.

    Args:
        scheduler_id: This scheduler, which does not watch itself.
        prove_death: Called with the create revision of a dead leader's key, and the proof.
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
                await cancel_and_wait(probing)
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
        except OSError, TimeoutError:  # only a refusal proves that it has exited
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
        with contextlib.suppress(ConnectionError):  # a reset ends the connection like EOF
            while await reader.read(_READ_CHUNK_BYTES):
                pass
    finally:
        writer.close()
        with contextlib.suppress(OSError):  # the peer has already closed the connection
            await writer.wait_closed()


class LeaderHostFailureDetector:
    """Collects nodes' probe results for the leader's host, and informs the election."""

    def __init__(self, election: Election, mirror: StoreCache, clock: Clock) -> None:
        """Start without a witness.

        Args:
            election: Gets epochs and proofs.
        """
        self._election = election
        self._mirror = mirror
        self._clock = clock
        self._epoch = NO_EPOCH
        self._no_response_at_s_by_node: dict[NodeId, float] = {}  # time of each node's report

    def record_probe_result(self, evidence: WitnessEvidence, epoch: Epoch) -> None:
        """Record a node's probe result for the host of the leader of an epoch."""
        self._election.report_seen_epoch(epoch)
        leader = self._mirror.snapshot.leader if self._mirror.revision else None
        if leader is None or self._election.is_leading:
            return
        if epoch != Epoch(leader.record.generation, leader.create_revision):
            return
        if epoch != self._epoch:
            self._epoch = epoch
            self._no_response_at_s_by_node.clear()
        now_s = self._clock.monotonic_s()
        self._no_response_at_s_by_node.pop(evidence.reporter, None)
        if evidence.reach is ReachKind.SILENT and not evidence.cut_off:
            self._no_response_at_s_by_node[evidence.reporter] = now_s
        count = sum(
            now_s - at_s < REPORT_WINDOW_S for at_s in self._no_response_at_s_by_node.values()
        )
        if count >= self._reporting_nodes_needed():
            reason = f"{count} nodes get no response from its host"
            self._election.report_leader_dead(StoreRevision(epoch.create_revision), reason)

    def _reporting_nodes_needed(self) -> int:
        """Return how many nodes have to agree: fewer where there are not so many others."""
        snapshot = self._mirror.snapshot
        down = sum(verdict.down_since_unix_s > 0 for verdict in snapshot.node_verdicts.values())
        others = len(snapshot.nodes) - down - 1  # without the leader's host
        return max(REPORTING_NODES_MIN, min(WITNESSES_NEEDED_FOR_SILENCE, others))
