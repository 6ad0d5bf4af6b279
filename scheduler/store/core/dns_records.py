"""Defines the stored records of the public DNS names that dray keeps."""

from __future__ import annotations

from dataclasses import dataclass, field

from dray.views import DnsName, DnsNameStatus


@dataclass(frozen=True, slots=True)
class DnsZoneRecord:
    """A zone, and those of its names that an admin has handed over.

    Attributes:
        server: The name server or the API's URL; empty: the provider's usual one.
        credentials: Encrypted unless `sealed_by` is 0.
        sealed_by: Number of the key that encrypted them.
        paused_names: Those not handed over again since the cluster was restored from a backup.
    """

    zone: str
    provider: str = ""
    server: str = ""
    names: tuple[DnsName, ...] = ()
    credentials: bytes = field(default=b"", repr=False)
    sealed_by: int = 0
    paused_names: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class DnsZoneStatus:
    """What the provider last reported of a zone's names. Only the leader writes it."""

    names: tuple[DnsNameStatus, ...] = ()
