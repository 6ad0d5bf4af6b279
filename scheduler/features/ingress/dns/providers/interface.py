"""Defines what the worker needs from a DNS provider."""

from __future__ import annotations

from typing import Final, Protocol

from dray.scheduler.features.ingress.dns.core.record_sets import RecordSet

REQUEST_TIMEOUT_S: Final = 10.0


class Provider(Protocol):
    """One zone at a provider. Calls block, and raise the errors of the provider's library."""

    def read(self, name: str) -> dict[str, RecordSet]:
        """Return a name's own records by type: at least A, AAAA, CNAME and TXT, if it has them."""

    def write(self, name: str, record_type: str, records: RecordSet) -> None:
        """Replace a set of the name that was read last, and keep its other settings.

        The set is never empty in between, even if the call fails.
        """
