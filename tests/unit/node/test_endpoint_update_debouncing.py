"""Urgent changes are passed on at once, added endpoints once a second."""

from __future__ import annotations

import asyncio
import itertools

from dray.clock import ManualClock
from dray.model import MemberState, ServiceKey
from dray.node.dns.debounce import DebouncedViewSource
from tests.contract.facts.builders import WEB, member
from tests.unit.node.gossip_views import Gossip


class Follower:
    """Follows patient views, and writes down when it heard of which slots of `WEB`."""

    def __init__(self, gossip: Gossip, clock: ManualClock) -> None:
        """Follow from now on."""
        self._views = DebouncedViewSource(gossip, clock)
        self._clock = clock
        self._begin_s = clock.monotonic_s()
        self.heard: list[tuple[float, list[int]]] = []
        self.task = asyncio.create_task(self._follow())

    async def _follow(self) -> None:
        view = self._views.view()
        while True:
            view = await self._views.wait_view(view.sequence)
            slots = [found.endpoint.slot.slot for found in view.endpoints(WEB)]
            self.heard.append((round(self._clock.monotonic_s() - self._begin_s, 2), slots))


async def test_added_endpoints_are_batched_once_a_second() -> None:
    """The first endpoint and the first addition are told at once, further ones together."""
    gossip, clock = Gossip(), ManualClock()
    follower = Follower(gossip, clock)
    await clock.advance(0.0)
    for count in range(1, 9):
        await gossip.publish("a", *range(1, count + 1))
        await clock.advance(0.2)
    await clock.advance(5.0)
    follower.task.cancel()
    assert follower.heard[:2] == [(0.0, [1]), (0.2, [1, 2])]
    later = [at_s for at_s, _ in follower.heard[1:]]
    assert all(1.0 <= after - before <= 1.1 for before, after in itertools.pairwise(later))
    assert len(later) == 3
    assert follower.heard[-1][1] == list(range(1, 9))


async def test_a_removal_is_delivered_at_once_with_pending_changes() -> None:
    """A withdrawal, a death and the first endpoint of a service wait for nothing."""
    gossip, clock = Gossip(), ManualClock()
    follower = Follower(gossip, clock)
    await clock.advance(0.0)
    await gossip.publish("a", 1)
    await clock.advance(0.0)
    await gossip.publish("b", 2)
    await clock.advance(0.0)
    await gossip.publish("a", 1, 3)  # waits
    await clock.advance(0.1)
    assert follower.heard[-1][1] == [1, 2]
    await gossip.publish("b")
    await clock.advance(0.1)
    assert follower.heard[-1] == (0.1, [1, 3])
    await gossip.publish("a", 1, 3, 4)  # waits
    await gossip.publish("a", 1, service=ServiceKey("shop", "db"))
    await clock.advance(0.0)
    assert follower.heard[-1] == (0.2, [1, 3, 4])
    gossip.store.put_member(member("a", MemberState.SUSPECT, incarnation=1))
    await gossip.tell()
    await clock.advance(0.0)
    follower.task.cancel()
    assert [slots for _, slots in follower.heard] == [[1], [1, 2], [1, 3], [1, 3, 4], [1, 3, 4]]


async def test_after_a_withdrawal_an_addition_does_not_wait() -> None:
    """A container that restarts with another address is found as soon as it runs."""
    gossip, clock = Gossip(), ManualClock()
    follower = Follower(gossip, clock)
    await gossip.publish("a", 1)
    await gossip.publish("b", 2)
    await clock.advance(10.0)
    await gossip.publish("b")
    await clock.advance(0.3)
    await gossip.publish("b", 2)
    await clock.advance(0.0)
    follower.task.cancel()
    assert [heard for heard in follower.heard if heard[0] >= 10.0] == [(10.0, [1]), (10.3, [1, 2])]


async def test_a_reader_with_an_outdated_view_is_notified_at_once() -> None:
    """A follower that begins again has not seen what was told last: it waits for nothing."""
    gossip, clock = Gossip(), ManualClock()
    views = DebouncedViewSource(gossip, clock)
    await gossip.publish("a", 1)
    assert (await views.wait_view(-1)).sequence == gossip.view().sequence
    await gossip.publish("a", 1, 2)
    assert (await views.wait_view(-1)).sequence == gossip.view().sequence
