"""Defines SWIM membership updates (rumours) and the precedence between conflicting ones.

A rumour gives a member's state as of one (life, incarnation), where `life` is its daemon's boot
number. The higher (life, incarnation, state) wins, with states in the descending order LEFT, DEAD,
STALLED, SUSPECT, ALIVE. This is a total order: rumours may arrive in any order, twice or not at
all, and nodes that received the same set agree. Only a member itself raises its incarnation, to
refute a suspicion. A restart raises the boot number, which outranks all earlier rumours.
"""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass
from typing import Final

from dray.model import Member, MemberState, ReachKind
from dray.names import NodeId
from dray.node.gossip.core.interface import GossipAddress

BOOT_NUMBER_MAX: Final = 2**63 - 1
INCARNATION_MAX: Final = 2**32 - 1

GOSSIPED_STATES: Final = (
    MemberState.ALIVE,
    MemberState.SUSPECT,
    MemberState.STALLED,
    MemberState.DEAD,
    MemberState.LEFT,
)
_STATE_RANKS: Final = {state: rank for rank, state in enumerate(GOSSIPED_STATES)}
_PRESENT_STATES: Final = frozenset((MemberState.ALIVE, MemberState.SUSPECT, MemberState.STALLED))


@dataclass(frozen=True, slots=True)
class Rumour:
    """A claim about a member's state.

    Attributes:
        life: Life that it is about, 1 to `BOOT_NUMBER_MAX`.
        incarnation: Incarnation that it is about, 0 to `INCARNATION_MAX`.
        state: One of `GOSSIPED_STATES`.
        name: The member's name, with ALIVE; else empty.
        address: Where its gossip listens, with ALIVE; else None.
        accuser: With SUSPECT, STALLED and DEAD: who says so, first hand; None: hearsay.
        accuser_probe_result: What the accuser's probes found.
    """

    node_id: NodeId
    life: int
    incarnation: int
    state: MemberState
    name: str = ""
    address: GossipAddress | None = None
    accuser: NodeId | None = None
    accuser_probe_result: ReachKind | None = None


def rumour_precedence(about: Rumour | Member) -> tuple[int, int, int]:
    """Return the sort key of a claim about a member: the greater wins."""
    return (about.life, about.incarnation, _STATE_RANKS[about.state])


def is_present(member: Member) -> bool:
    """Return whether a member counts as present: it is probed, helps, and is in the digest."""
    return member.state in _PRESENT_STATES


def rumour_from_member(member: Member, *, as_alive: bool = False) -> Rumour:
    """Build the rumour that describes a member's current state.

    With `as_alive` a suspicion is omitted, so that a node that does not know the member learns its
    address.
    """
    if member.state is MemberState.ALIVE or (as_alive and is_present(member)):
        return Rumour(
            member.node_id,
            member.life,
            member.incarnation,
            MemberState.ALIVE,
            member.name,
            GossipAddress(member.address, member.gossip_port),
        )
    return Rumour(
        member.node_id,
        member.life,
        member.incarnation,
        member.state,
        accuser=member.heard_from,
        accuser_probe_result=member.heard_reach,
    )


def is_daemon_down(member: Member) -> bool:
    """Return whether a dead member's host is still up, with only its daemon stopped.

    Uses this node's own probe result or, if there is none, the reported one.
    """
    local_result = member.seen if member.seen is not ReachKind.ANSWERED else None
    return (
        member.state is MemberState.DEAD
        and (local_result or member.heard_reach) is ReachKind.REFUSED
    )


def get_announced_fields(member: Member) -> tuple[MemberState, int, str, int]:
    """Return the fields of a member whose change triggers `MemberChanged`."""
    return (member.state, member.life, member.address, member.gossip_port)


def apply_rumour(known: Member, rumour: Rumour, now_s: float, *, is_direct: bool) -> Member:
    """Return a member as it is after a rumour that outranks what was known.

    `is_direct`: the member said so itself, so that what others said of it stays as it was.
    """
    is_new_state = rumour.state is not known.state
    member = dataclasses.replace(
        known,
        life=rumour.life,
        incarnation=rumour.incarnation,
        state=rumour.state,
        heard_state=known.heard_state if is_direct else rumour.state,
        heard_from=rumour.accuser,
        heard_reach=rumour.accuser_probe_result,
        state_since_s=now_s if is_new_state else known.state_since_s,
    )
    if rumour.address is not None:
        host, port = rumour.address.host, rumour.address.port
        member = dataclasses.replace(member, name=rumour.name, address=host, gossip_port=port)
    if known.state is MemberState.DEAD and is_present(member):
        member = dataclasses.replace(member, flaps=known.flaps + 1)
    if rumour.life > known.life:
        member = dataclasses.replace(
            member, seen=None, seen_at_s=0.0, last_contact_at_s=None, rtt_s=None
        )
    return member
