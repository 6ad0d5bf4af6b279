"""Writes the leader's `IngressKey` records, each with the events that report the change."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

from dray.clock import Clock
from dray.errors import Unavailable
from dray.model import StoreRevision
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.events import EventDraft, event_puts
from dray.scheduler.store.core.keys import ingress_key
from dray.scheduler.store.core.records import IngressKey
from dray.scheduler.store.core.sealing import Sealer
from dray.scheduler.store.interface import (
    Committed,
    Compare,
    CompareField,
    Delete,
    Operation,
    Put,
    Store,
    Txn,
)
from dray.scheduler.store.mirror import StoreCache

WRITE_ATTEMPTS_MAX: Final = 8

RecordChange = Callable[[IngressKey], tuple[IngressKey, Sequence[EventDraft]]]
"""Returns a changed record and its events. It must be idempotent: a response may be lost."""


class IngressKeyStore:
    """The ingress keys in the store. A write returns once the mirror shows it.

    Writes raise a `DrayError` if the store is unavailable or this scheduler no longer leads.
    """

    def __init__(
        self, store: Store, mirror: StoreCache, sealer: Sealer, leader_fence: Compare, clock: Clock
    ) -> None:
        """Store the dependencies; `leader_fence` holds while this scheduler leads."""
        self._store = store
        self._mirror = mirror
        self._sealer = sealer
        self._leader_fence = leader_fence
        self._clock = clock
        self._update_lock = asyncio.Lock()  # concurrent updates would conflict in the event ring

    def read_decrypted(self, name: str) -> IngressKey | None:
        """Return a record with its private key; None: there is none."""
        stored = self._mirror.snapshot.ingress_keys.get(name)
        return None if stored is None else self._sealer.unseal(stored)

    async def encrypt_and_put(self, record: IngressKey) -> None:
        """Replace a record that only the leader writes."""
        sealed = self._sealer.seal(record)
        await self._commit_as_leader(Put(ingress_key(record.name), encode(sealed)))

    async def delete(self, name: str) -> None:
        """Delete a record."""
        await self._commit_as_leader(Delete(ingress_key(name)))

    async def update(self, name: str, change: RecordChange, *, delete: str = "") -> None:
        """Change a certificate's record, which users' requests and re-encryption write too.

        Args:
            name: The host name; `change` gets an empty record if there is none.
            change: Computes the new record from the stored one, whose key stays encrypted.
            delete: Another record to delete in the same transaction.
        """
        async with self._update_lock:
            for attempt in range(1, WRITE_ATTEMPTS_MAX + 1):
                snapshot = self._mirror.snapshot
                old = snapshot.ingress_keys.get(name, IngressKey(name))
                record, drafts = change(old)
                if record == old:
                    return
                events = event_puts(
                    snapshot.events,
                    # A busy event ring must not keep a certificate from being stored.
                    drafts if attempt < WRITE_ATTEMPTS_MAX else (),
                    now_unix_s=self._clock.unix_s(),
                    events_max=snapshot.cluster.limits.events_max,
                    projects=snapshot.projects,
                )
                puts = (Put(ingress_key(name), encode(record)), *events)
                revisions = snapshot.mod_revisions
                unchanged = [
                    Compare(
                        put.key, CompareField.MOD_REVISION, revisions.get(put.key, StoreRevision(0))
                    )
                    for put in puts
                ]
                deletes = (Delete(ingress_key(delete)),) if delete else ()
                if await self._commit(unchanged, (*puts, *deletes)):
                    return
        raise Unavailable("another scheduler leads, or the record keeps changing")

    async def _commit_as_leader(self, operation: Put | Delete) -> None:
        if (
            isinstance(operation, Delete)
            and operation.key not in self._mirror.snapshot.mod_revisions
        ):
            return  # it would create no revision that the mirror could wait for
        if not await self._commit((), (operation,)):
            raise Unavailable("another scheduler leads")

    async def _commit(self, compares: Sequence[Compare], operations: tuple[Operation, ...]) -> bool:
        txn = Txn((self._leader_fence, *compares), operations, is_safe_to_retry=True)
        outcome = await self._store.commit(txn)
        if isinstance(outcome, Committed):
            await self._mirror.wait_revision(outcome.revision)
            return True
        # Not the store's revision: in a shared etcd that may be one that the mirror never sees.
        revisions = (item.mod_revision for item in outcome.current_items)
        await self._mirror.wait_revision(max(revisions, default=StoreRevision(0)))
        return False
