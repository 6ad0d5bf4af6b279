"""Tracks the current network faults of the node, and when each one started."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from dray.clock import Clock
from dray.daemon.log import Logger
from dray.model import Fault, FaultKind

FAULTS_MAX: Final = 32  # reported at once


class NetworkFaults:
    """Faults by source: each part of the network replaces its own."""

    def __init__(self, clock: Clock, log: Logger) -> None:
        """Start without a fault."""
        self._clock = clock
        self._log = log
        self._faults_by_source: dict[str, dict[str, Fault]] = {}

    def replace_faults(self, source: str, messages: Iterable[str]) -> None:
        """Replace the faults of one source; those that were there keep their time."""
        before, current = self._faults_by_source.get(source, {}), dict[str, Fault]()
        for message in messages:
            if message not in before:
                self._log.warning("network fault", reason=message)
            since_s = self._clock.unix_s()
            current[message] = before.get(message) or Fault(
                FaultKind.NETWORK_BROKEN, since_s, message
            )
        self._faults_by_source[source] = current

    def has_faults(self, source: str) -> bool:
        """Return whether a source has a fault."""
        return bool(self._faults_by_source.get(source))

    def list_faults(self) -> tuple[Fault, ...]:
        """Return the faults of all sources, at most `FAULTS_MAX`."""
        all_faults = [
            fault for faults in self._faults_by_source.values() for fault in faults.values()
        ]
        return tuple(all_faults[:FAULTS_MAX])
