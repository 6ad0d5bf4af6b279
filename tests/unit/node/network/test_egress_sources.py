"""Containers reach the outside from the address that their host uses."""

from __future__ import annotations

import pytest

from dray.node.network.core.observed import Link, Route
from dray.node.network.core.table.egress import build_egress_entries

FLOATING, OWN, ROUTER = "192.0.2.50", "203.0.113.11", "172.31.1.1"
DEFAULT = Route("default", "eth0", gateway=ROUTER, source=OWN, metric=100)


@pytest.mark.parametrize(
    ("addresses", "routes", "sources"),
    [
        ((FLOATING, OWN), [DEFAULT], [OWN]),
        (
            (FLOATING, OWN),
            [Route("10.9.0.0/16", "eth0", "unicast", ROUTER, FLOATING), DEFAULT],
            [OWN],
        ),
        ((OWN,), [DEFAULT], []),
        ((FLOATING, OWN), [Route("default", "eth0", gateway=ROUTER)], []),
    ],
    ids=["a floating address is first", "two routes", "one address", "no source"],
)
def test_the_routes_source_replaces_masquerading_where_there_is_a_choice(
    addresses, routes, sources
):
    """Without a source in the route, `masquerade` chooses as the host does."""
    links = {"eth0": Link("eth0", addresses=tuple(f"{address}/32" for address in addresses))}
    entries = build_egress_entries(links, routes)
    assert [(entry.key, source) for entry, source in entries.items()] == [
        (f'"eth0" . {ROUTER}', source) for source in sources
    ]
