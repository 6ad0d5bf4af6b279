"""A node looks for a new leader when its leader's host stops responding."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from types import SimpleNamespace
from typing import cast

import pytest

from dray.addresses import HostPort
from dray.clock import ManualClock
from dray.model import Member, MemberState, ReachKind, WitnessEvidence
from dray.node.agent.null_adapters import EmptyView, NullDiscovery
from dray.node.session.leader_failover import is_host_unresponsive, wait_for_next_leader
from tests.support.builders import node_id

LEADER, OTHER, DEAD = (HostPort(f"10.0.0.{number}", 7400) for number in (1, 2, 3))


class Peers(NullDiscovery):
    """Three machines, and what this node's probes found of them."""

    def __init__(self, *silent: int) -> None:
        super().__init__()
        self.found = dict.fromkeys(silent, ReachKind.SILENT)
        self.heard: dict[int, ReachKind] = {}
        self.is_cut_off = False
        self.is_back = False

    def view(self) -> EmptyView:
        """Return a view of them."""
        heard, found, is_back = self.heard, self.found, self.is_back

        class View(EmptyView):
            def members(self) -> Iterator[Member]:
                """Yield them; those that the others found dead are."""
                for number in (1, 2, 3):
                    state = MemberState.DEAD if number in heard else MemberState.ALIVE
                    if number in found and number not in heard and not is_back:
                        state = MemberState.SUSPECT
                    seen = SimpleNamespace(
                        node_id=node_id(number),
                        address=f"10.0.0.{number}",
                        state=state,
                        heard_reach=heard.get(number),
                    )
                    yield cast("Member", seen)

        return View()

    def evidence(self) -> tuple[WitnessEvidence, ...]:
        """Return the findings."""
        return tuple(
            WitnessEvidence(node_id(9), node_id(number), 1, reach, 0.0, cut_off=self.is_cut_off)
            for number, reach in self.found.items()
        )

    async def wait_evidence(self, after: int) -> int:
        """Wait for a change."""
        return await self.changed.wait(after)


async def test_other_schedulers_are_asked_once_the_leader_is_silent() -> None:
    """The stream is left when one of them names another leader, not before."""
    peers, clock = Peers(3), ManualClock()
    asked: list[HostPort] = []
    named = LEADER

    async def ask(address: HostPort) -> HostPort | None:
        asked.append(address)
        return named

    looking = asyncio.create_task(
        wait_for_next_leader(LEADER, lambda: (LEADER, OTHER, DEAD), ask, peers, clock)
    )
    await clock.advance(10.0)
    assert asked == []
    peers.found[1] = ReachKind.SILENT
    peers.changed.notify()
    await clock.advance(1.0)
    assert set(asked) == {OTHER}
    assert not looking.done()
    named = OTHER
    await clock.advance(1.0)
    assert await looking == OTHER


async def test_schedulers_are_asked_only_if_the_leader_turns_silent_after_responding() -> None:
    """Its gossip may be blocked, as that of every scheduler: each would be deposed in turn."""
    peers, clock = Peers(1), ManualClock()
    asked: list[HostPort] = []

    async def ask(address: HostPort) -> HostPort | None:
        asked.append(address)
        return OTHER

    looking = asyncio.create_task(wait_for_next_leader(LEADER, lambda: (OTHER,), ask, peers, clock))
    await clock.advance(60.0)
    assert asked == []
    del peers.found[1]
    peers.changed.notify()
    await clock.advance(1.0)
    peers.found[1] = ReachKind.SILENT
    peers.changed.notify()
    await clock.advance(1.0)
    assert await looking == OTHER


@pytest.mark.parametrize(
    ("found", "heard", "silent"),
    [
        (None, None, False),
        (ReachKind.SILENT, None, True),
        (ReachKind.REFUSED, ReachKind.SILENT, False),
        (None, ReachKind.SILENT, True),
        (None, ReachKind.REFUSED, False),
    ],
)
def test_own_probe_results_override_gossip_on_whether_a_host_is_unresponsive(
    found: ReachKind | None, heard: ReachKind | None, silent: bool
) -> None:
    """A machine whose daemon alone is gone may still run the leader."""
    peers = Peers()
    peers.found = {} if found is None else {1: found}
    peers.heard = {} if heard is None else {1: heard}
    assert is_host_unresponsive(peers, LEADER.host) is silent
    peers.is_cut_off = True
    assert is_host_unresponsive(peers, LEADER.host) is (silent and found is None)


def test_a_host_that_has_since_responded_is_not_silent() -> None:
    """This node's own finding is as old as its last probe of that machine."""
    peers = Peers(1)
    assert is_host_unresponsive(peers, LEADER.host)
    peers.is_back = True
    assert not is_host_unresponsive(peers, LEADER.host)
