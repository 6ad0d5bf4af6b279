"""Defines `Store`, the interface to the cluster's key-value store, and its value types.

`etcd/` and `tests/support/fakes/store.py` implement it; both pass the tests in
`tests/contract/store`. Callers may rely only on these guarantees of etcd's v3 API:

- One total order. Every commit that changes something gets the next revision; readers never see a
  partial revision.
- Compare-and-swap. A `Txn` applies atomically, if all of its compares hold at one revision.
- A watch loses and repeats nothing: after `RevisionChanges` of revision r every later change
  arrives once, in order, or the watch ends with `Compacted`. A lost connection is repaired inside
  the adapter and does not end the watch.
- The adapter retries a write only if it was provably not applied, or is idempotent: `revoke_lease`,
  `compact`, `grant_lease` (an extra lease expires), and a `Txn` marked `is_safe_to_retry`.
  Otherwise it raises `AmbiguousWrite`.
"""

from __future__ import annotations

import enum
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Final, NewType, Protocol, TypeAlias

from dray.errors import DrayError, ErrorCode
from dray.model import StoreRevision

LeaseId = NewType("LeaseId", int)

TXN_KEYS_MAX: Final = 127  # etcd takes 128 operations and 128 compares; one compare is the fence
TXN_BYTES_MAX: Final = 1_048_576  # etcd takes 1.5 MiB a request
KEY_BYTES_MAX: Final = 1_024  # ours are below 200


@dataclass(frozen=True, slots=True)
class Item:
    """A key and its value at some revision.

    Attributes:
        key: The key, "/dray/v1/…".
        create_revision: Revision at which the key was created.
        mod_revision: Revision of its last write.
        lease: The lease that it is attached to; 0: none.
    """

    key: str
    value: bytes
    create_revision: StoreRevision
    mod_revision: StoreRevision
    lease: LeaseId = LeaseId(0)


@dataclass(frozen=True, slots=True)
class GetResult:
    """The result of reading one key: the item or None, and the store's revision at the time."""

    item: Item | None
    revision: StoreRevision


@dataclass(frozen=True, slots=True)
class ListResult:
    """All items below a prefix, sorted by key, and the revision at which all of them were read."""

    items: tuple[Item, ...]
    revision: StoreRevision


class CompareField(enum.Enum):
    """The field of a key that is compared. The revision of a key that does not exist is 0."""

    CREATE_REVISION = 1
    MOD_REVISION = 2


@dataclass(frozen=True, slots=True)
class Compare:
    """A condition of a transaction: `field` of `key` equals `revision`.

    The leader's fence is `Compare(leader_key, CREATE_REVISION, token)`; "create if absent" is
    `CREATE_REVISION` 0.
    """

    key: str
    field: CompareField
    revision: StoreRevision


@dataclass(frozen=True, slots=True)
class Put:
    """Write a value; with a lease, the key is deleted when the lease expires."""

    key: str
    value: bytes
    lease: LeaseId = LeaseId(0)


@dataclass(frozen=True, slots=True)
class Delete:
    """Remove one key; a key that does not exist is not an error."""

    key: str


Operation: TypeAlias = Put | Delete


@dataclass(frozen=True, slots=True)
class Txn:
    """Writes that apply atomically, or not at all when a compare fails.

    Attributes:
        compares: At most `TXN_KEYS_MAX` and one (the fence).
        operations: At most `TXN_KEYS_MAX`, no key twice, at most `TXN_BYTES_MAX` in all.
        is_safe_to_retry: It is safe to retry after a lost response: either one of its compares
            fails once it is applied, or it is idempotent. A `Conflict` may then be caused by the
            first attempt; the caller can tell from the current values, or need not care.
    """

    compares: tuple[Compare, ...]
    operations: tuple[Operation, ...]
    is_safe_to_retry: bool = False

    def __post_init__(self) -> None:
        """Check etcd's limits; a failure is a bug in the caller's batching."""
        assert len(self.compares) <= TXN_KEYS_MAX + 1, f"{len(self.compares)} compares"
        assert len(self.operations) <= TXN_KEYS_MAX, f"{len(self.operations)} operations"
        keys = {operation.key for operation in self.operations}
        assert len(keys) == len(self.operations), "a key is written twice in one transaction"
        assert all(len(key.encode()) <= KEY_BYTES_MAX for key in keys), "a key is too long"
        assert self.size_bytes <= TXN_BYTES_MAX, f"{self.size_bytes} bytes"

    @property
    def size_bytes(self) -> int:
        """Bytes of all keys and values that are written."""
        return sum(
            len(operation.key.encode())
            + (len(operation.value) if isinstance(operation, Put) else 0)
            for operation in self.operations
        )


@dataclass(frozen=True, slots=True)
class Committed:
    """The transaction was applied at `revision`.

    Without operations, the revision at which it was compared.
    """

    revision: StoreRevision


@dataclass(frozen=True, slots=True)
class Conflict:
    """Nothing was changed: a compare did not hold.

    Attributes:
        revision: Revision of the store at the comparison.
        current_items: The compared keys as they were then, those that exist, sorted by key.
    """

    revision: StoreRevision
    current_items: tuple[Item, ...]


@dataclass(frozen=True, slots=True)
class Change:
    """One key's change: the new item, or None when the key was deleted (or its lease ended)."""

    key: str
    item: Item | None


@dataclass(frozen=True, slots=True)
class RevisionChanges:
    """All changes below a prefix that one revision made, in the order of the transaction."""

    revision: StoreRevision
    changes: tuple[Change, ...]


@dataclass(frozen=True, slots=True)
class StoreMember:
    """One server of the store.

    Attributes:
        healthy: Whether it answered.
        is_leader: Whether it leads the store.
        version: Its version; empty when it did not answer.
        size_bytes: Size of its database file.
        size_in_use_bytes: Of that, what a defragmentation would keep.
        quota_bytes: Size at which it refuses writes; 0: unknown (etcd before 3.6).
        alarms: Its alarms, "NOSPACE" …
        problem: Why it did not answer; empty when it did.
        lacks_leader: It answered, but knows no leader: it can neither read nor write.
    """

    address: str
    healthy: bool
    is_leader: bool = False
    version: str = ""
    size_bytes: int = 0
    size_in_use_bytes: int = 0
    alarms: tuple[str, ...] = ()
    problem: str = ""
    quota_bytes: int = 0
    lacks_leader: bool = False


@dataclass(frozen=True, slots=True)
class StoreStatus:
    """Health and size of every server, and the newest revision that any of them named."""

    members: tuple[StoreMember, ...]
    revision: StoreRevision


class Compacted(DrayError):
    """The history that a watch or read needs is gone.

    List again, then watch from the listing's revision.
    """

    code = ErrorCode.OUT_OF_RANGE


class Restored(Compacted):
    """The store's history is not the one that a watch has seen: it was restored from a backup."""


class LeaseLost(DrayError):
    """The lease does not exist: it expired or was revoked, and its keys are gone."""

    code = ErrorCode.NOT_FOUND


class Store(Protocol):
    """The scheduler's store.

    Every method may raise `Unavailable` or `DeadlineExceeded`; state is then unchanged.

    Writes (`commit`, `grant_lease`, `revoke_lease`, `compact`) raise `AmbiguousWrite` when they
    were sent and the response was lost. `ResourceExhausted` means that the store is full. Every
    method has a timeout, and fails over from an unresponsive server to the next.
    """

    async def get(self, key: str) -> GetResult:
        """Return one key as it is now (linearizable)."""
        ...

    async def list(self, prefix: str) -> ListResult:
        """Return all keys that start with `prefix`, read in pages at one revision.

        Raises:
            Compacted: The revision was compacted away between two pages; call again.
        """
        ...

    async def commit(self, txn: Txn) -> Committed | Conflict:
        """Apply `txn` if all of its compares hold, else change nothing.

        Raises:
            AmbiguousWrite: It was sent, and whether it was applied is not known. Read, then decide.
            LeaseLost: A `Put` names a lease that does not exist. Nothing was changed.
        """
        ...

    def watch(
        self, prefix: str, *, after: StoreRevision
    ) -> AbstractAsyncContextManager[AsyncIterator[RevisionChanges]]:
        """Follow all changes below `prefix` that come after a revision.

        Args:
            after: Changes of this and earlier revisions are not delivered; `ListResult.revision`
                fits exactly.

        Returns:
            A context that owns the watch; its iterator yields `RevisionChanges` in revision order,
            each once, and waits when there are none. Giving up a wait loses nothing. It is for one
            reader. Leaving the context ends the watch; after `close` the iterator stops.

        Raises:
            Compacted: From the iterator: changes after `after` are no longer kept, or the store is
                older than `after` (restored from a backup). Nothing was skipped silently.
        """
        ...

    async def grant_lease(self, ttl_s: int) -> LeaseId:
        """Grant a lease that expires at least `ttl_s` seconds (>= 1) after its last renewal.

        The store may choose a longer time (etcd: 2 s at least, and longer after a change of its
        leader); `renew_lease` returns it.
        """
        ...

    async def renew_lease(self, lease: LeaseId) -> float:
        """Renew a lease and return its time to live in seconds.

        Counted by the caller from *before* the call. A call that failed may have renewed it.

        Raises:
            LeaseLost: It does not exist any more.
        """
        ...

    async def revoke_lease(self, lease: LeaseId) -> None:
        """Revoke a lease and delete its keys. One that does not exist is not an error."""
        ...

    async def compact(self, revision: StoreRevision) -> None:
        """Discard history up to `revision`; current values stay.

        A watch after `revision` or a later one can still be opened, an earlier one cannot; watches
        that are open and keep up are not disturbed. A revision already compacted is not an error.

        Raises:
            InvalidRequest: The store has not reached `revision`. Nothing was changed.
        """
        ...

    async def status(self) -> StoreStatus:
        """Return the status of every server; one that does not answer is reported, not raised."""
        ...

    async def close(self) -> None:
        """Close all watches and connections; later calls raise `Unavailable`.

        Idempotent.
        """
        ...
