"""Parses the previous daemon's nftables table, to keep its entries while gossip catches up.

Until the handover ends (`handover.py`), the previous entries stay in the new table, with lower
precedence than everything that this daemon knows. A service that gossip reports replaces its old
entries, and local containers that have exited are dropped immediately.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from dray.node.network.core.table.ruleset import (
    DNAT_MAP_FAMILIES,
    STATIC_ADDRESSES_SET,
    backend_map_name,
    picker_chain_name,
)
from dray.node.network.core.table.state import NftEntries, NftEntry

__all__ = ["PreviousTable"]

_NFT_SET_PATTERN: Final = re.compile(
    r"^\t(?:set|map) (\S+) \{\n(.*?)^\t\}", re.MULTILINE | re.DOTALL
)
_NFT_ELEMENTS_PATTERN: Final = re.compile(r"elements = \{(.*?)\}", re.DOTALL)


@dataclass(frozen=True, slots=True)
class _BackendList:
    """The backend list of one key."""

    backends: tuple[str, ...]
    is_sticky: bool


class PreviousTable:
    """The services, and the containers of other nodes, in a previous table."""

    def __init__(self, listing: str) -> None:
        """Read what `nft list table` printed; unknown parts are left out."""
        sets = {
            match[1]: dict(_parse_elements(match[2]))
            for match in _NFT_SET_PATTERN.finditer(listing)
        }
        self._membership_entries = {
            NftEntry(name, key): ""
            for name, elements in sets.items()
            if name in ("known", STATIC_ADDRESSES_SET) or name.startswith("net_")
            for key in elements
        }
        self._backend_lists: dict[NftEntry, _BackendList] = {}
        for family in DNAT_MAP_FAMILIES:
            for key, verdict in sets.get(f"{family}s", {}).items():
                pick = re.fullmatch(rf"goto {family}_(pick|stick)_(\d+)", verdict)
                places = [
                    sets.get(backend_map_name(family, place), {}).get(key, "")
                    for place in range(int(pick[2]) if pick else 0)
                ]
                if pick and all(places):
                    target = _BackendList(tuple(places), pick[1] == "stick")
                    self._backend_lists[NftEntry(f"{family}s", key)] = target

    def entries(self) -> NftEntries:
        """Return its entries for the new table."""
        entries: dict[NftEntry, str] = dict(self._membership_entries)
        for entry, target in self._backend_lists.items():
            family, count = entry.set_name.removesuffix("s"), len(target.backends)
            entries[entry] = f"goto {picker_chain_name(family, count, is_sticky=target.is_sticky)}"
            for place, backend in enumerate(target.backends):
                entries[NftEntry(backend_map_name(family, place), entry.key)] = backend
        return entries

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


def _backend_address(place: str) -> str:
    return place.partition(" ")[0]
