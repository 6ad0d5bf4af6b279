"""Finds the next leader while the last one's host is silent, long before the stream ends.

A machine without power ends no connection: a node's stream to it lasts another 5 to 7 s. Gossip
knows sooner. So a node tells the other schedulers what its probes found, and they elect a new
leader when others say the same. It keeps its stream until one of them names another leader: a few
lost packets are no reason to give it up.

Only a host that falls silent tells something. One that was silent when the stream began has its
gossip behind a firewall, perhaps like those of all schedulers: elections would never end.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from dray.addresses import HostPort
from dray.clock import Clock
from dray.model import Member, MemberState, ReachKind
from dray.node.interfaces import Discovery
from dray.retry import Backoff
from dray.tasks import first_of

__all__ = ["is_silent", "next_leader"]

LOOK_PAUSE_S: Final = 0.1  # changes of the view within this time are one look
ASK_AGAIN: Final = Backoff(first_s=0.25, max_s=8.0)  # after each round of the schedulers


def is_silent(discovery: Discovery, host: str) -> bool:
    """Return whether nothing comes back from the machine at an address.

    That is what this node's own probes found, or what made the others declare it dead. Who is cut
    off itself cannot tell. Who is alive again has answered somebody: a finding from before, which
    stays until this node's turn to probe comes again, is no reason.
    """
    members = discovery.view().members()
    member = next((each for each in members if each.address == host), None)
    if member is None or member.state is MemberState.ALIVE:
        return False
    own = next((each for each in discovery.evidence() if each.target == member.node_id), None)
    if own is None:
        return _is_told_silent(member)
    return own.reach is ReachKind.SILENT and not own.cut_off


def _is_told_silent(member: Member) -> bool:
    return member.state is MemberState.DEAD and member.heard_reach is ReachKind.SILENT


async def next_leader(
    leader: HostPort,
    schedulers: Callable[[], Sequence[HostPort]],
    ask: Callable[[HostPort], Awaitable[HostPort | None]],
    discovery: Discovery,
    clock: Clock,
) -> HostPort:
    """Return the next leader, once a scheduler names one. Run it while there is a stream.

    Args:
        leader: The leader that the stream goes to.
        schedulers: Returns the addresses of all schedulers.
        ask: Tells a scheduler what this node found; returns the leader that it names, or None.
        discovery: Knows who is silent.
        clock: Waits.
    """
    while True:
        await _until(discovery, leader.host, clock, is_quiet=False)
        await _until(discovery, leader.host, clock, is_quiet=True)
        rounds = 0
        while is_silent(discovery, leader.host):
            for address in schedulers():
                if address.host != leader.host and not is_silent(discovery, address.host):
                    named = await ask(address)
                    if named is not None and named != leader:
                        return named
            rounds += 1
            await clock.sleep(ASK_AGAIN.step_s(rounds))


async def _until(discovery: Discovery, host: str, clock: Clock, *, is_quiet: bool) -> None:
    """Wait until a machine is silent, or until it is not."""
    view = number = -1
    while is_silent(discovery, host) is not is_quiet:
        found = await first_of(discovery.wait_view(view), discovery.wait_evidence(number))
        view = found[0].sequence if 0 in found else view
        number = found.get(1, number)
        await clock.sleep(LOOK_PAUSE_S)
