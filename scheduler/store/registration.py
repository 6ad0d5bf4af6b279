"""Updates a scheduler's own registration record, which is recreated with each lease."""

from __future__ import annotations

from collections.abc import Callable

from dray.names import SchedulerId
from dray.scheduler.store.core.codec import decode_as, encode
from dray.scheduler.store.core.keys import scheduler_key
from dray.scheduler.store.core.records import SchedulerRecord
from dray.scheduler.store.interface import Compare, CompareField, Put, Store, Txn
from dray.scheduler.store.mirror import StoreCache


async def update_scheduler_record(
    store: Store,
    mirror: StoreCache,
    scheduler_id: SchedulerId,
    change: Callable[[SchedulerRecord], SchedulerRecord],
) -> None:
    """Apply a change to the record unless it is already there; call it periodically.

    Raises:
        DrayError: A store call failed.
    """
    known = mirror.snapshot.schedulers.get(scheduler_id)
    if known is None or change(known) == known:
        return
    key = scheduler_key(scheduler_id)
    item = (await store.get(key)).item
    if item is None:
        return
    is_unchanged = Compare(key, CompareField.MOD_REVISION, item.mod_revision)
    put = Put(key, encode(change(decode_as(item, SchedulerRecord))), item.lease)
    await store.commit(Txn((is_unchanged,), (put,), is_safe_to_retry=True))
