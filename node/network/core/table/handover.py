"""Parses the previous daemon's nftables table, and decides how long its entries are kept.

A daemon that just started has not yet heard of other nodes' services, which does not mean that
there are none. The previous entries are kept until gossip has found peers and brought nothing new
for `GOSSIP_QUIET_PERIOD_S`, or for at most `HANDOVER_MAX_S`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Final

from dray.model import FactView, Member, MemberState
from dray.names import NodeId
from dray.node.network.core.table.admission import COPY_MAPS, HINTS_MAP
from dray.node.network.core.table.load_balancing import Frontend, build_dnat_entries
from dray.node.network.core.table.ranges import RANGE_RULES, parse_range_chain
from dray.node.network.core.table.return_path import RETURNING_PEERS_SET
from dray.node.network.core.table.ruleset import (
    DNAT_MAP_FAMILIES,
    HOST_PORTS_SET,
    STATIC_ADDRESSES_SET,
    AddressLayout,
    backend_map_name,
)
from dray.node.network.core.table.state import NftEntries, NftEntry

HANDOVER_MAX_S: Final = 60.0  # a node that has found no peer by then is alone
GOSSIP_QUIET_PERIOD_S: Final = 2.0  # gossip brings the parts of a full state within one

_INHERITED_SETS: Final = ("known", STATIC_ADDRESSES_SET, HOST_PORTS_SET, RETURNING_PEERS_SET)
_NFT_SET_PATTERN: Final = re.compile(
    r"^\t(?:set|map) (\S+) \{\n(.*?)^\t\}", re.MULTILINE | re.DOTALL
)
_NFT_ELEMENTS_PATTERN: Final = re.compile(r"elements = \{(.*?)\}", re.DOTALL)
_LIST_RULE_PATTERN: Final = re.compile(r"numgen random mod (\d+) map @(\w+)(?: ?: ?(\d+))?")


@dataclass(frozen=True, slots=True)
class TableHandover:
    """The progress of gossip since this daemon started.

    Attributes:
        started_at_s: When it began, monotonic.
        member_and_service_counts: How many members and services the latest view had.
        quiet_since_s: Since when no more of them came, monotonic; None: no peer was found yet.
        timeout_s: After which it ends in any case.
    """

    started_at_s: float
    member_and_service_counts: tuple[int, int] = (0, 0)
    quiet_since_s: float | None = None
    timeout_s: float = HANDOVER_MAX_S

    def updated_with_view(
        self, view: FactView, own: NodeId, peers: Collection[NodeId], now_s: float
    ) -> TableHandover:
        """Return the state after a newer view.

        Args:
            peers: The other nodes; without any, this node's services are all there are.
            now_s: Monotonic clock.
        """
        members = tuple(view.members())
        counts = (len(members), sum(1 for _ in view.services()))
        has_gossip_data = (
            counts[1] > 0 if not peers else any(_is_live_peer(member, own) for member in members)
        )
        if not has_gossip_data or counts == self.member_and_service_counts:
            return self
        return replace(self, member_and_service_counts=counts, quiet_since_s=now_s)

    @property
    def ends_at_s(self) -> float:
        """When it ends if gossip brings nothing more, monotonic."""
        deadline_s = self.started_at_s + self.timeout_s
        return (
            deadline_s
            if self.quiet_since_s is None
            else min(deadline_s, self.quiet_since_s + GOSSIP_QUIET_PERIOD_S)
        )


def _is_live_peer(member: Member, own: NodeId) -> bool:
    return member.node_id != own and member.state is MemberState.ALIVE


# ---- previous table ------------------------------------------------------------------------------
# Parses the previous daemon's nftables table, to keep its entries while gossip catches up. Until
# the handover ends (`handover.py`), the previous entries stay in the new table, with lower
# precedence than everything that this daemon knows. A service that gossip reports replaces its old
# entries, and local containers that have exited are dropped immediately.


@dataclass(frozen=True, slots=True)
class _BackendList:
    """The backend list of one key."""

    backends: tuple[str, ...]
    is_sticky: bool


class PreviousTable:
    """The services, and the containers of other nodes, in a previous table."""

    def __init__(self, listing: str, *, has_lists: bool = True) -> None:
        """Read what `nft list table` printed; unknown parts are left out."""
        self._has_lists = has_lists
        sets = {
            match[1]: dict(_parse_elements(match[2]))
            for match in _NFT_SET_PATTERN.finditer(listing)
        }
        self._membership_entries = {
            NftEntry(name, key): ""
            for name, elements in sets.items()
            if name in _INHERITED_SETS or name.startswith("net_")
            for key in elements
        }
        self._admission_entries = {
            NftEntry(name, _to_decimal(key)): value
            for name in (*COPY_MAPS, HINTS_MAP)
            for key, value in sets.get(name, {}).items()
        }
        self._backend_lists = {
            NftEntry(RANGE_RULES, match): _BackendList(tuple(backends), is_sticky)
            for (match, is_sticky), backends in parse_range_chain(listing).items()
        }
        lists = {
            f"goto {name}": [
                f"{address} . {port}" if address and port else address
                for address in (sets.get(name, {}).get(str(n), "") for n in range(int(count)))
            ]
            for count, name, port in _LIST_RULE_PATTERN.findall(listing)
        }
        for family in DNAT_MAP_FAMILIES:
            for key, verdict in sets.get(f"{family}s", {}).items():
                pick = re.fullmatch(rf"goto {family}_(pick|stick)_(\d+)", verdict)
                places = lists.get(verdict) or [
                    sets.get(backend_map_name(family, place), {}).get(key, "")
                    for place in range(int(pick[2]) if pick else 0)
                ]
                if places and all(places):
                    target = _BackendList(tuple(places), "_stick_" in verdict)
                    self._backend_lists[NftEntry(f"{family}s", key)] = target

    def entries(self) -> NftEntries:
        """Return its entries for the new table."""
        entries: dict[NftEntry, str] = dict(self._membership_entries)
        for entry, target in self._backend_lists.items():
            family, port = entry.set_name.removesuffix("s"), target.backends[0].partition(" . ")[2]
            entries |= build_dnat_entries(
                Frontend(family, entry.key, int(port) if port else None, self._has_lists),
                [_backend_address(place) for place in target.backends],
                is_sticky=target.is_sticky,
            )
        return entries

    def select_admission_entries(self, layout: AddressLayout) -> NftEntries:
        """Return its entries for the maps of `admission.py` that the new table has."""
        return {
            entry: value
            for entry, value in self._admission_entries.items()
            if (layout.has_return_path if entry.set_name == HINTS_MAP else layout.has_admission)
        }

    def backend_addresses(self) -> frozenset[str]:
        """Return the addresses of the containers that it forwards to."""
        return frozenset(
            _backend_address(place)
            for target in self._backend_lists.values()
            for place in target.backends
        )

    def drop_backends(
        self, is_gone: Callable[[str], bool], only: Iterable[NftEntry] | None = None
    ) -> bool:
        """Leave out containers that have ended; return whether anything changed.

        Args:
            is_gone: Whether the container with an address has ended.
            only: The keys to search; None: all.
        """
        candidates = (
            self._backend_lists.keys() if only is None else self._backend_lists.keys() & set(only)
        )
        changed = False
        for entry in list(candidates):
            target = self._backend_lists[entry]
            kept = [place for place in target.backends if not is_gone(_backend_address(place))]
            if len(kept) == len(target.backends):
                continue
            changed = True
            if not kept:
                del self._backend_lists[entry]
                continue
            # Spreads the clients of the missing endpoints over the others.
            count = len(target.backends) if target.is_sticky else len(kept)
            places = tuple(kept[place % len(kept)] for place in range(count))
            self._backend_lists[entry] = _BackendList(places, target.is_sticky)
        return changed


def _parse_elements(body: str) -> Iterator[tuple[str, str]]:
    match = _NFT_ELEMENTS_PATTERN.search(body)
    for element in match[1].split(",") if match else ():
        key, _, value = " ".join(element.split()).partition(" : ")
        if key:
            yield key, value


def _to_decimal(key: str) -> str:
    """Return a key as dray writes it; nftables lists marks in hexadecimal."""
    return re.sub(r"0x[0-9a-f]+", lambda match: str(int(match[0], 16)), key)


def _backend_address(place: str) -> str:
    return place.partition(" ")[0]
