"""Which addresses are probed, and which results count as a closed port."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from dray.cli.workflows.ingress import port_probes
from dray.cli.workflows.ingress.port_probes import PortState, choose_addresses, find_closed_ports

OPEN, REFUSED, BLOCKED, LOCAL = PortState


@pytest.mark.parametrize(
    ("states", "is_listening", "closed"),
    [
        ({80: OPEN, 443: OPEN}, True, ()),
        ({80: OPEN}, True, (443,)),
        ({22: OPEN}, False, (80, 443)),
        ({22: OPEN, 80: REFUSED, 443: REFUSED}, True, (80, 443)),
        ({22: OPEN, 80: REFUSED, 443: REFUSED}, False, ()),
        ({}, True, None),
        ({22: LOCAL, 80: LOCAL, 443: LOCAL}, True, None),
    ],
)
async def test_blocked_ports_are_reported_only_if_another_port_of_the_address_responds(
    states, is_listening, closed
):
    """An address without a route, or the computer's own, gives no result."""

    async def probe(_address, port):
        return states.get(port, BLOCKED)

    assert await find_closed_ports("", (80, 443), is_listening=is_listening, probe=probe) == closed


@pytest.mark.parametrize(
    ("entry", "expected"),
    [
        ("10.0.0.9", {"manager": "10.0.0.1", "private": "10.0.0.2", "public": "192.0.2.3"}),
        ("192.0.2.1", {"public": "192.0.2.3"}),
        ("127.0.0.1", {}),
    ],
)
def test_private_addresses_are_probed_only_from_their_network(entry, expected, monkeypatch):
    """A worker behind NAT never is."""
    monkeypatch.setattr(port_probes, "is_mesh_address", "10.0.0.4".__eq__)
    nodes = [
        SimpleNamespace(
            record=SimpleNamespace(
                name=name,
                labels={"public-address": "192.0.2.3"} if name == "public" else {},
            ),
            info=SimpleNamespace(advertise_address=f"10.0.0.{number}"),
        )
        for number, name in enumerate(("manager", "private", "public", "nat"), 1)
    ]
    assert choose_addresses(nodes, [entry]) == expected
