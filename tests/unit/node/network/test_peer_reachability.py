"""What pings through the tunnel say about peers and the routes to them."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from dray.node.interfaces import NetworkPeer
from dray.node.network import peer_paths
from dray.node.network.faults import NetworkFaults
from dray.node.network.peer_paths import PeerPathMonitor
from tests.unit.node.network.builders import node_id
from tests.unit.node.network.sample_network import CONFIG, RIGHT

PEER = NetworkPeer(node_id(2), "192.0.2.2", "10.192.4.0/23")


async def tested(monkeypatch: pytest.MonkeyPatch, *sizes: int) -> PeerPathMonitor:
    """Return the paths after tests in which packets of these sizes came back."""
    paths = PeerPathMonitor(0.0)
    paths.load_observed_mtus(RIGHT)
    for size in sizes:

        async def passing(addresses, largest, size=size):
            return dict.fromkeys(addresses, size)

        monkeypatch.setattr(peer_paths, "probe_path_mtus", passing)
        await paths.probe_peers(CONFIG, [PEER], 0.0)
    return paths


@pytest.mark.parametrize(
    ("sizes", "mtu"),
    [((1450,), None), ((1350,), 1350), ((1350, 0), 1350), ((1350, 1450), None)],
    ids=["full", "smaller", "no answer", "full again"],
)
async def test_a_route_gets_the_measured_path_mtu(
    monkeypatch: pytest.MonkeyPatch, sizes, mtu
) -> None:
    """The route gets what passes, until a full packet passes again."""
    assert (await tested(monkeypatch, *sizes)).path_mtus_by_subnet.get(PEER.subnet) == mtu


@pytest.mark.parametrize(("before", "mtu"), [(1450, None), (1350, 1350)])
async def test_rate_limited_pings_do_not_give_a_tiny_mtu(
    monkeypatch: pytest.MonkeyPatch, before: int, mtu
) -> None:
    """A firewall passes a small one and drops the rest: no route gets an MTU of 28 bytes."""
    paths = await tested(monkeypatch, before, 28, 28)
    assert paths.path_mtus_by_subnet.get(PEER.subnet) == mtu
    assert paths.unreachable_messages == {}


async def test_a_silent_peer_is_reported_after_two_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Once may be chance; it is reported after the second test."""
    assert (await tested(monkeypatch, 0)).unreachable_messages == {}
    faults = NetworkFaults(Mock(), Mock())
    faults.replace_silent_peers((await tested(monkeypatch, 0, 0)).unreachable_messages)
    (fault,) = faults.list_faults()
    assert fault.silent_peers == (PEER.address,)
    assert fault.message.startswith("192.0.2.2 does not respond through the tunnel")
