"""Defines the header of every API response: the cluster, scheduler and store revision."""

from __future__ import annotations

from dataclasses import dataclass

from dray.model import StoreRevision
from dray.names import ClusterId, SchedulerId

__all__ = ["NO_HEADER", "ResponseHeader"]

_NO_REVISION = StoreRevision(0)


@dataclass(frozen=True, slots=True)
class ResponseHeader:
    """Identifies the scheduler that responded and the store revision of the response.

    Attributes:
        cluster_id: The cluster that answered.
        generation: How often it was restored from a backup, from 1. Store revisions of different
            generations do not compare.
        store_revision: The store revision that the response reflects.
        scheduler_id: The scheduler that answered.
        is_observed: Observed state came from a leader. False: none could be asked, and everything
            observed in the reply is *unknown*, not "not running".
        warnings: Warnings for the user, one sentence each; at most 100.
        scheduler_addresses: Of the running schedulers, at most 16; empty from older releases.
    """

    cluster_id: ClusterId | None = None
    generation: int = 0
    store_revision: StoreRevision = _NO_REVISION
    scheduler_id: SchedulerId | None = None
    is_observed: bool = False
    warnings: tuple[str, ...] = ()
    scheduler_addresses: tuple[str, ...] = ()


NO_HEADER = ResponseHeader()
"""A placeholder, replaced with the real header when the response is sent."""
