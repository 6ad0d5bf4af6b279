"""Commits a change atomically even when it is too large for one etcd transaction.

1. Values that have no effect until something refers to them are stored first: large environments
   (`shared_environments`).
2. The change's writes are stored as data, in parts below a change id. They have no effect yet:
   `StoreTables` keeps them separate.
3. One small transaction, with all compares of the change, writes the project's record and a
   `PendingRecord` that names the change. From its revision on every reader sees all of it.
4. The writes are applied, in one transaction per part, which also deletes the part. The last
   transaction deletes the `PendingRecord`.

A writer that dies before step 3 has changed nothing, and the leader removes its leftovers
(`leader/store_maintenance.py`). One that dies after it has committed everything, and the project's
next writer, or the leader, completes step 4. Several may do so concurrently, since a part is
applied only while it exists. Until then no other write of the project is accepted
(`commands/commit.py`).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from dray.model import StoreRevision
from dray.names import RequestId
from dray.scheduler.store.core.codec import decode_as, encode
from dray.scheduler.store.core.keys import KeyKind, pending_change_key, prefix_of, staged_change_key
from dray.scheduler.store.core.records import PendingRecord, StagedRecord, StagedWrite
from dray.scheduler.store.interface import (
    TXN_BYTES_MAX,
    TXN_KEYS_MAX,
    Committed,
    Compare,
    CompareField,
    Conflict,
    Delete,
    Operation,
    Put,
    Store,
    Txn,
)

PART_KEYS_MAX: Final = TXN_KEYS_MAX - 1  # one is for the part's own key
PART_BYTES_MAX: Final = TXN_BYTES_MAX - 65_536  # the rest is for per-write overhead

KeyReservation = tuple[Compare, Put]
"""A key that is reserved before a change, and the condition for writing it."""


def operation_size_bytes(operation: Operation) -> int:
    """Return the bytes of a write."""
    return len(operation.key) + (len(operation.value) if isinstance(operation, Put) else 0)


def split_into_transactions(operations: Iterable[Operation]) -> Iterator[tuple[Operation, ...]]:
    """Split writes into groups that fit into one transaction each."""
    part: list[Operation] = []
    remaining_bytes = PART_BYTES_MAX
    for operation in operations:
        size_bytes = operation_size_bytes(operation)
        if part and (len(part) == PART_KEYS_MAX or size_bytes > remaining_bytes):
            yield tuple(part)
            part, remaining_bytes = [], PART_BYTES_MAX
        part.append(operation)
        remaining_bytes -= size_bytes
    if part:
        yield tuple(part)


async def store_prerequisite_values(store: Store, puts: Iterable[Put]) -> None:
    """Store values that have no effect before something refers to them."""
    for part in split_into_transactions(puts):
        await store.commit(Txn((), part, is_safe_to_retry=True))


async def reserve_keys(store: Store, claims: Iterable[KeyReservation]) -> Conflict | None:
    """Reserve keys before a change; return the conflict if one is already taken."""
    compares = {put.key: compare for compare, put in claims}
    for part in split_into_transactions(put for _, put in claims):
        txn = Txn(tuple(compares[put.key] for put in part), part, is_safe_to_retry=True)
        outcome = await store.commit(txn)
        if isinstance(outcome, Conflict) and not _is_own_write(outcome, part):
            return outcome
    return None


def _is_own_write(conflict: Conflict, part: tuple[Operation, ...]) -> bool:
    """Return whether a conflict is with our own earlier write, whose response was lost."""
    current = {item.key: item.value for item in conflict.current_items}
    return all(
        isinstance(operation, Put) and current.get(operation.key) == operation.value
        for operation in part
    )


async def stage_change(
    store: Store, change_id: RequestId, operations: Iterable[Operation]
) -> PendingRecord:
    """Store the writes of a change; return the record that makes them take effect."""
    for number, part in enumerate(split_into_transactions(operations)):
        writes = tuple(
            StagedWrite(operation.key, operation.value if isinstance(operation, Put) else None)
            for operation in part
        )
        put = Put(staged_change_key(change_id, number), encode(StagedRecord(writes)))
        await store.commit(Txn((), (put,), is_safe_to_retry=True))
    return PendingRecord(change_id)


async def finish_staged_change(store: Store, project: str) -> StoreRevision | None:
    """Apply the remaining writes of a project's staged change; return the final revision.

    Safe to call concurrently. None: there is nothing to do, or another caller finished it.
    """
    marker = await store.get(pending_change_key(project))
    if marker.item is None:
        return None
    fence = Compare(marker.item.key, CompareField.MOD_REVISION, marker.item.mod_revision)
    pending = decode_as(marker.item, PendingRecord)
    for item in (await store.list(prefix_of(KeyKind.STAGED_CHANGE, pending.change_id))).items:
        part_unchanged = Compare(item.key, CompareField.MOD_REVISION, item.mod_revision)
        writes = decode_as(item, StagedRecord).writes
        operations = tuple(
            Delete(write.key) if write.value is None else Put(write.key, write.value)
            for write in writes
        )
        await store.commit(Txn((fence, part_unchanged), (*operations, Delete(item.key)), True))
    outcome = await store.commit(Txn((fence,), (Delete(fence.key),), is_safe_to_retry=True))
    return outcome.revision if isinstance(outcome, Committed) else None
