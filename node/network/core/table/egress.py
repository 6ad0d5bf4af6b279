"""Chooses the source address of containers' connections to the outside.

It must be the one that the host's own connections get. `masquerade` ignores a route's `src`, and
takes the first address of the interface that suits the router (`nf_nat_masquerade_ipv4`). That may
be a floating address which another node holds, and the replies would then go there.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Final

from dray.node.network.core.observed import Link, Route
from dray.node.network.core.table.ruleset import EGRESS_SOURCES_MAP
from dray.node.network.core.table.state import NftEntries, NftEntry

_QUOTABLE_NAME: Final = re.compile(r"[\w.@+-]+", re.ASCII)


def build_egress_entries(links: Mapping[str, Link], routes: Iterable[Route]) -> NftEntries:
    """Return the source address by interface and router, where `masquerade` has a choice.

    An interface with one address keeps `masquerade`, which follows a change of it at once.
    """
    entries: dict[NftEntry, str] = {}
    for route in sorted(routes, key=lambda route: (route.destination != "default", route.metric)):
        has_choice = route.device in links and len(links[route.device].addresses) > 1
        if has_choice and route.gateway and route.source and _QUOTABLE_NAME.fullmatch(route.device):
            key = f'"{route.device}" . {route.gateway}'
            entries.setdefault(NftEntry(EGRESS_SOURCES_MAP, key), route.source)
    return entries
