"""Tracks the current network faults of the node, and when each one started."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Final

from dray.clock import Clock
from dray.cluster.port_reports import ServicePorts
from dray.daemon.log import Logger
from dray.model import UNPUBLISHED, Fault, FaultKind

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

    def replace_refusals(self, services: Iterable[ServicePorts]) -> None:
        """Replace the faults for the ports that cannot be published."""
        service_by_message = {}
        for ports in services:
            name = f"{ports.service.project}/{ports.service.service}"
            for refusal in ports.refusals:
                service_by_message[f"{name}{UNPUBLISHED}{refusal.reason}"] = name
        self.replace_faults("ports", service_by_message)
        faults = self._faults_by_source["ports"]
        for text, name in service_by_message.items():
            faults[text] = replace(faults[text], unpublished=(name,), is_only_unpublished=True)

    def replace_silent_peers(self, address_by_message: Mapping[str, str]) -> None:
        """Replace the faults for the peers that do not respond through the tunnel."""
        self.replace_faults("tunnel", address_by_message)
        faults = self._faults_by_source["tunnel"]
        for text, address in address_by_message.items():
            faults[text] = replace(faults[text], silent_peers=(address,))

    def has_faults(self, source: str) -> bool:
        """Return whether a source has a fault."""
        return bool(self._faults_by_source.get(source))

    def list_faults(self) -> tuple[Fault, ...]:
        """Return the faults of all sources, at most `FAULTS_MAX`."""
        all_faults = [
            fault for faults in self._faults_by_source.values() for fault in faults.values()
        ]
        return tuple(all_faults[:FAULTS_MAX])
