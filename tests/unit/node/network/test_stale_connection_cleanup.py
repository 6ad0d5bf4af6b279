"""The table writer closes connections to removed endpoints, and claims ports again, promptly."""

from __future__ import annotations

import asyncio
import contextlib
import errno
from collections.abc import AsyncIterator, Callable, Collection
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from dray.clock import ManualClock
from dray.daemon.log import get_logger
from dray.errors import Unavailable
from dray.model import FactView, PublishedPort
from dray.node.core.gossiped_ports import pack_ports
from dray.node.gossip.core.facts.store import FactStore
from dray.node.interfaces import NetworkConfig
from dray.node.network import table_writer
from dray.node.network.connection_closer import CONNTRACK_DELAY_MAX_S
from dray.node.network.faults import NetworkFaults
from dray.node.network.linux import port_claims
from dray.node.network.linux.bridge_ports import HairpinModeTracker
from dray.node.network.linux.port_claims import PortClaims
from tests.unit.node.network import balancer_rig
from tests.unit.node.network.balancer_rig import WrittenFirewall, heard, task
from tests.unit.node.network.builders import LAYOUT, facts, node_id, task_id

A, B, C, D = (f"10.192.4.{number}" for number in (3, 4, 5, 6))
PORTS = (PublishedPort(80, 8080),)
STEP_S = 0.3  # longer than the pause between two writes


class SlowClock(ManualClock):
    """A clock that also moves while a search blocks."""

    blocked_s = 0.0

    def monotonic_s(self) -> float:
        """Return the virtual time."""
        return super().monotonic_s() + self.blocked_s


class GatedWorker:
    """A worker whose calls take as long as the test wants."""

    def __init__(self) -> None:
        """Let calls pass."""
        self.gate = asyncio.Event()
        self.gate.set()

    async def run(self, call: Callable[[], object]) -> object:
        """Do the call once the gate is open."""
        await self.gate.wait()
        return call()


class Node(WrittenFirewall):
    """All that a table writer needs: firewall, worker and gossip."""

    def __init__(self) -> None:
        """Know of nothing."""
        super().__init__()
        self.clock = SlowClock()
        self.faults = NetworkFaults(self.clock, get_logger(__name__))
        self.searches: list[set[str]] = []
        self.is_broken = False
        self.scan_worker = GatedWorker()
        self._store = FactStore()
        self._views: asyncio.Queue[FactView] = asyncio.Queue()
        self._version = 0

    def delete_conntrack_entries(self, addresses: Collection[str], **_) -> list:
        """Take as long as on a busy machine."""
        if self.is_broken:
            raise Unavailable("no netlink")
        self.clock.blocked_s += 0.1
        self.searches.append(set(addresses))
        return []

    async def run(self, call: Callable[[], object]) -> object:
        """Do a worker's call in place."""
        return call()

    async def wait_view(self, _: int) -> FactView:
        """Return what `serve` has made."""
        return await self._views.get()

    async def serve(self, *addresses: str) -> None:
        """Let gossip tell of these endpoints, and let them be written."""
        self._version += 1
        heard(self._store, 2, *addresses, version=self._version)
        self._views.put_nowait(self._store.view())
        await self.clock.advance(STEP_S)


@contextlib.asynccontextmanager
async def following(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Node]:
    """Give a node whose table leads to four endpoints."""
    node: Any = Node()
    monkeypatch.setattr(table_writer, "Firewall", lambda _: node)
    monkeypatch.setattr(table_writer, "SerialThreadWorker", lambda _: node.scan_worker)
    monkeypatch.setattr(HairpinModeTracker, "enable_on_new_ports", lambda _: None)
    writer = node.writer = table_writer.TableWriter(PortClaims(), node, node.faults, node.clock, 0)
    ranges = (LAYOUT.subnet, LAYOUT.range_cidr, LAYOUT.vip_range_cidr)
    await writer.start(NetworkConfig(node_id(1), "10.0.0.1", *ranges), {}, "")
    async with asyncio.TaskGroup() as group:
        loop = group.create_task(writer.sync_with_gossip(node))
        await node.serve(A, B, C, D)
        yield node
        loop.cancel()


async def test_a_table_write_does_not_wait_for_the_connection_scan(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The search comes without further news."""
    async with following(monkeypatch) as node:
        for left in ((B, C, D), (C, D), (D,)):
            await node.serve(*left)
            assert node.served() == [*left]
            assert node.searches == [{A}]
        await node.clock.advance(CONNTRACK_DELAY_MAX_S)
        assert node.searches == [{A}, {B, C}]
        assert node.clock.sleeper_count == 0


async def test_an_address_that_returns_before_the_scan_keeps_its_connections(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """They may be new ones."""
    async with following(monkeypatch) as node:
        for left in ((B, C, D), (C, D), (B, C, D)):
            await node.serve(*left)
        await node.clock.advance(2 * CONNTRACK_DELAY_MAX_S)
        assert node.searches == [{A}]


async def test_a_failed_scan_is_a_fault_until_one_succeeds(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is tried again, and other writes meanwhile do not hide it."""
    async with following(monkeypatch) as node:
        node.is_broken = True
        await node.serve(B, C, D)
        await node.serve(C, D)
        assert node.faults.has_faults("conntrack")
        node.is_broken = False
        await node.clock.advance(CONNTRACK_DELAY_MAX_S)
        assert node.searches == [{A, B}]
        assert not node.faults.list_faults()


async def test_a_start_waits_only_for_the_scan_of_its_own_address(monkeypatch) -> None:
    """That scan would close the new container's connections too."""
    other, reused = task(8, "shop_default"), task(9, "shop_default")
    async with following(monkeypatch) as node:
        await node.serve(A, reused.firewall_info.address)
        await node.clock.advance(2 * CONNTRACK_DELAY_MAX_S)
        node.scan_worker.gate.clear()
        await node.serve(A)
        starts = [
            asyncio.create_task(node.writer.set_task(task_id(number), attached))
            for number, attached in enumerate((reused, other))
        ]
        await node.clock.advance(STEP_S)
        assert [start.done() for start in starts] == [False, True]
        assert other.firewall_info.address in node.nft.elements["locals"]
        node.scan_worker.gate.set()
        await starts[0]
        assert node.searches[-1] == {reused.firewall_info.address}


@pytest.mark.parametrize("was_published", [True, False])
async def test_only_a_port_that_was_given_up_is_claimed_as_soon_as_it_is_free(
    monkeypatch, was_published
):
    """Any other one belongs to a program of the host, which may only be restarting."""
    monkeypatch.setattr(port_claims, "_bind_port", bind := Mock())

    async def announce(ports):
        settings = replace(facts(), published=pack_ports(ports))
        monkeypatch.setattr(balancer_rig, "facts", lambda: settings)
        await node.serve(A)

    async with following(monkeypatch) as node:
        await announce(PORTS * was_published)
        await announce(())
        assert bind.return_value.close.call_count == was_published
        bind.side_effect = OSError(errno.EADDRINUSE, "")
        await announce(PORTS)
        for _ in range(5):  # the connections of the other endpoints are closed meanwhile
            await node.clock.advance(table_writer.RECLAIM_INTERVAL_S)
        bind.reset_mock(side_effect=True)
        for _ in range(2):
            await node.clock.advance(table_writer.RECLAIM_INTERVAL_S)
        assert (bind.call_count, node.clock.sleeper_count) == (was_published, 0)
