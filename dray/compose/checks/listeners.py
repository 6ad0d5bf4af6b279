"""Tracks which services bind one port on which host addresses, to detect port conflicts."""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from itertools import chain
from typing import Generic, TypeVar

__all__ = ["PortListeners"]

_T = TypeVar("_T", bound=Hashable)


class PortListeners(Generic[_T]):
    """The listeners of one port, by address. A wildcard address conflicts with all others."""

    def __init__(self) -> None:
        """Start empty."""
        self._by_address: dict[str, dict[_T, None]] = {}

    def add(self, address: str, listener: _T) -> None:
        """Add a listener; an empty address is the wildcard."""
        self._by_address.setdefault(address, {})[listener] = None

    def find_conflicts(self, address: str) -> Iterator[_T]:
        """Yield the listeners that conflict with an address."""
        if not address:
            return chain.from_iterable(self._by_address.values())
        return chain(self._by_address.get("", ()), self._by_address.get(address, ()))
