"""Plans rotation of etcd's CA without losing quorum.

1. The new CA is stored. Each manager presents a certificate from it, cross-signed by the old CA.
2. Once all do, an operator retires the old CA. The etcd servers then restart one at a time, because
they read their trusted CAs only at startup.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable
from dataclasses import dataclass

from dray.access.certificate_info import read_ca_ids
from dray.names import SchedulerId
from dray.scheduler.store.core.records import AuthorityRecord, SchedulerRecord
from dray.scheduler.store.core.snapshot import Snapshot


@dataclass(frozen=True, slots=True)
class EtcdTlsState:
    """The TLS state of one manager's etcd server.

    Attributes:
        signer_ca_id: Id of the CA that signed its certificate.
        trusted_ca_ids: Ids of the CAs that it trusts until it restarts.
    """

    signer_ca_id: str
    trusted_ca_ids: tuple[str, ...]

    def apply_to_record(self, record: SchedulerRecord) -> SchedulerRecord:
        """Return a scheduler's record updated with this state."""
        return dataclasses.replace(
            record, store_signer=self.signer_ca_id, store_trusted=self.trusted_ca_ids
        )


def etcd_ca_ids(record: AuthorityRecord) -> tuple[str, ...]:
    """Return the ids of etcd's CAs, the signing one first."""
    return tuple(read_ca_ids(ca.certificate)[0] for ca in record.store)


def managers_not_ready_for_rotation(snapshot: Snapshot) -> tuple[str, ...]:
    """Return the addresses of managers whose etcd would reject certificates of a new CA.

    The stored CAs cross-sign the new one, so an etcd must trust one of them. It does not if an
    older release started it, or if its restart from the last rotation is still pending.
    """
    known = {*etcd_ca_ids(snapshot.authority)} if snapshot.authority else set()
    return _sorted_addresses(
        scheduler
        for scheduler in snapshot.schedulers.values()
        if known.isdisjoint(scheduler.store_trusted)
    )


def managers_on_old_ca(snapshot: Snapshot) -> tuple[str, ...]:
    """Return the addresses of managers that still use or trust an older CA."""
    record = snapshot.authority
    if record is None or not record.store:
        return ()
    wanted = etcd_ca_ids(record)
    if len(wanted) > 1:
        return _sorted_addresses(
            scheduler
            for scheduler in snapshot.schedulers.values()
            if scheduler.store_signer != wanted[0]
        )
    return _sorted_addresses(
        scheduler
        for scheduler in snapshot.schedulers.values()
        if {*scheduler.store_trusted} - {*wanted}
    )


def is_next_to_restart(snapshot: Snapshot, me: SchedulerId) -> bool:
    """Return whether this manager's etcd restarts next, provided that all others are healthy.

    Managers restart in id order. One that has not reported its restart may still be starting.
    """
    record, own_record = snapshot.authority, snapshot.schedulers.get(me)
    if record is None or own_record is None or len(wanted := etcd_ca_ids(record)) != 1:
        return False
    earlier = (scheduler for other, scheduler in snapshot.schedulers.items() if other < me)
    is_outdated = bool({*own_record.store_trusted} - {*wanted})
    return is_outdated and all(scheduler.store_trusted == wanted for scheduler in earlier)


def _sorted_addresses(records: Iterable[SchedulerRecord]) -> tuple[str, ...]:
    return tuple(sorted(record.address for record in records))
