"""Speeds up leader failover when gossip finds the current leader's host unreachable.

A host that loses power closes no connection, so a node's stream to it lasts another 5 to 7 s.
Gossip notices sooner. So the node reports its probe results to the other schedulers, which elect a
new leader when other nodes agree. The node keeps its stream until a scheduler names another leader:
a few lost packets are no reason to drop it.

Only a host that *becomes* unreachable counts. One that already was when the stream began has its
gossip port behind a firewall, perhaps like all schedulers, and elections would never end.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from dray.addresses import HostPort
from dray.clock import Clock
from dray.daemon.tasks import wait_for_first
from dray.model import Member, MemberState, ReachKind
from dray.node.interfaces import Discovery, wait_for_member_change
from dray.utils.backoff import Backoff

CHECK_INTERVAL_S: Final = 0.1  # view changes within this time are checked together
RETRY_BACKOFF: Final = Backoff(first_s=0.25, max_s=8.0)  # after each round of the schedulers


def is_host_unresponsive(discovery: Discovery, host: str) -> bool:
    """Return whether the host at an address responds to nothing at all.

    Uses this node's own probe result or, without one, the reason for which peers declared it dead.
    A node that is cut off itself cannot tell. A member that is alive again has responded to some
    node, so an older local result, which stays until this node probes it again, is ignored.
    """
    members = discovery.view().members()
    member = next((candidate for candidate in members if candidate.address == host), None)
    if member is None or member.state is MemberState.ALIVE:
        return False
    local_report = next(
        (report for report in discovery.evidence() if report.target == member.node_id), None
    )
    if local_report is None:
        return _is_reported_unresponsive(member)
    return local_report.reach is ReachKind.SILENT and not local_report.cut_off


def _is_reported_unresponsive(member: Member) -> bool:
    return member.state is MemberState.DEAD and member.heard_reach is ReachKind.SILENT


async def wait_for_next_leader(
    leader: HostPort,
    schedulers: Callable[[], Sequence[HostPort]],
    query_leader: Callable[[HostPort], Awaitable[HostPort | None]],
    discovery: Discovery,
    clock: Clock,
) -> HostPort:
    """Return the next leader, once a scheduler names one. Run it while there is a stream.

    Args:
        leader: The leader that the stream goes to.
        schedulers: Returns the addresses of all schedulers.
        query_leader: Tells a scheduler what this node found; returns the leader that it names, or
            None.
        discovery: Knows who is silent.
    """
    while True:
        await _wait_for_responsiveness_change(discovery, leader.host, clock, is_unresponsive=False)
        await _wait_for_responsiveness_change(discovery, leader.host, clock, is_unresponsive=True)
        rounds = 0
        while is_host_unresponsive(discovery, leader.host):
            for address in schedulers():
                if address.host != leader.host and not is_host_unresponsive(
                    discovery, address.host
                ):
                    new_leader = await query_leader(address)
                    if new_leader is not None and new_leader != leader:
                        return new_leader
            rounds += 1
            await clock.sleep(RETRY_BACKOFF.step_s(rounds))


async def _wait_for_responsiveness_change(
    discovery: Discovery, host: str, clock: Clock, *, is_unresponsive: bool
) -> None:
    """Wait until `is_host_unresponsive` for a host equals `is_unresponsive`."""
    number = -1
    while True:
        view = discovery.view()  # first, because gossip's thread may replace it
        if is_host_unresponsive(discovery, host) is is_unresponsive:
            return
        results = await wait_for_first(
            wait_for_member_change(discovery, view), discovery.wait_evidence(number)
        )
        number = results.get(1, number)
        await clock.sleep(CHECK_INTERVAL_S)
