"""Commits an API write exactly once, despite retries, lost responses and concurrent writers.

The response is stored under the call's `request_id`, in the same transaction as the change:

- A retried call, on any scheduler, finds the response. Two racing calls cannot both succeed, and
  the store may resend the transaction if etcd's leader fails in the middle of it.
- On a conflict with another write, the change is drafted again from a newer snapshot.
- On a refusal, a stored response is looked up; then the change is drafted again if there is a newer
  snapshot, since this scheduler may not have seen another one's latest write yet.
- If etcd's response is lost, the stored response is looked up once. If it is missing, the caller is
  told to retry with the same id.

A change too large for one transaction is staged first, and still takes effect with that one
transaction; see `store/core/staging.py`. Its writes are applied before the call returns, or by the
project's next writer if this scheduler dies first.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from google.protobuf.message import Message

from dray import views
from dray.api.v1 import cluster_pb2
from dray.clock import Clock
from dray.convert import from_proto, parse, to_proto
from dray.errors import (
    AlreadyExists,
    AmbiguousWrite,
    DrayError,
    InvalidRequest,
    ResourceExhausted,
    RevisionConflict,
    Unavailable,
)
from dray.model import StoreRevision
from dray.names import IdFactory, RequestId
from dray.scheduler.commands.core.draft import Draft
from dray.scheduler.store.core.codec import decode_as, encode
from dray.scheduler.store.core.keys import pending_change_key, request_key
from dray.scheduler.store.core.records import RequestRecord
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.core.staging import (
    finish_staged_change,
    operation_size_bytes,
    reserve_keys,
    stage_change,
    store_prerequisite_values,
)
from dray.scheduler.store.interface import (
    Committed,
    Compare,
    CompareField,
    Conflict,
    Item,
    LeaseId,
    LeaseLost,
    Put,
    Store,
    Txn,
)
from dray.scheduler.store.mirror import StoreCache

RESPONSE_TTL_S: Final = 3_600  # a response can be found by its request id for at least this long
_LEASE_REUSE_PERIOD_S: Final = 600.0  # new responses share one lease for this long, to save grants
_RESPONSE_BYTES_MAX: Final = 60_000  # a longer response is stored without its diffs
_QUOTA_CHECK_BYTES_MIN: Final = 8_388_608  # smaller writes skip the quota check
_ETCD_DEFAULT_QUOTA_BYTES: Final = (
    2_147_483_648  # etcd's default; before 3.6 it does not report its quota
)
_QUOTA_FRACTION_MAX: Final = 0.85  # a large write must leave space for elections
_RESPONSE_WITH_SERVICES_BYTES_MAX: Final = (
    262_144  # a response that is still longer loses its services
)


@dataclass(frozen=True, slots=True)
class CommitLimits:
    """The retry and time limits of a write.

    Attributes:
        attempts_max: Drafts that may conflict with other writes before the call is refused.
        catch_up_timeout_s: How long to wait for the mirror to show a conflicting write.
        catch_up_before_refusal_s: How long to wait for the mirror before refusing a call. Short,
            because in a shared etcd the newest revision may belong to other keys, which the mirror
            never sees.
        staging_timeout_s: How long staging may take; older staged parts may have been
            garbage-collected, and are stored again.
    """

    attempts_max: int = 10
    catch_up_timeout_s: float = 3.0
    catch_up_before_refusal_s: float = 1.0
    staging_timeout_s: float = 300.0


@dataclass(frozen=True, slots=True)
class WriteIntent:
    """The identity of a write, which makes it idempotent.

    Attributes:
        method: Name of the RPC.
        request_sha256: Digest of the request; reusing the id for another request is refused.
    """

    request_id: RequestId
    method: str
    request_sha256: bytes

    @classmethod
    def from_request(cls, request_id: RequestId, request: Message) -> WriteIntent:
        """Return the intent of a request; it ignores the header, which forwarding changes."""
        bare = type(request)()
        bare.CopyFrom(request)
        bare.ClearField("header")
        digest = hashlib.sha256(bare.SerializeToString(deterministic=True)).digest()
        return cls(request_id, request.DESCRIPTOR.name.removesuffix("Request"), digest)

    @property
    def reply_type(self) -> type[Message]:
        """The response message type of the RPC."""
        message_type: type[Message] = getattr(cluster_pb2, f"{self.method}Response")
        return message_type


@dataclass(frozen=True, slots=True)
class WriteOutcome:
    """The result of a write.

    Attributes:
        reply: The draft's reply, or that of an earlier call.
        is_replayed: Whether an earlier call had carried it out.
    """

    reply: Any
    revision: StoreRevision
    is_replayed: bool = False


@dataclass(frozen=True, slots=True)
class _StaleSnapshot:
    """Another write was first: draft again from a snapshot of at least this revision."""

    revision: StoreRevision


class Committer:
    """Makes the writes of one scheduler."""

    def __init__(
        self,
        store: Store,
        mirror: StoreCache,
        *,
        clock: Clock,
        ids: IdFactory,
        limits: CommitLimits = CommitLimits(),
    ) -> None:
        """Write through `store`, draft from snapshots of `mirror`; `ids` name staged changes."""
        self._store = store
        self._ids = ids
        self._mirror = mirror
        self._clock = clock
        self._limits = limits
        self._response_lease_id = LeaseId(0)
        self._lease_reuse_until_s = 0.0
        self._lease_lock = asyncio.Lock()

    async def write(
        self, intent: WriteIntent, draft_of: Callable[[Snapshot], Draft], *, is_large: bool = False
    ) -> WriteOutcome:
        """Commit a write exactly once.

        Args:
            draft_of: Makes the write from a snapshot; called again when another write was first.
            is_large: Draft in a thread: the event loop also answers nodes' pings.

        Raises:
            DrayError: It was refused: nothing was changed.
            AmbiguousWrite: It is not known whether it was carried out.
        """
        known: StoreRevision | None = None  # a refusal stands if its snapshot was at least this new
        for _ in range(self._limits.attempts_max):
            snapshot = self._mirror.snapshot
            try:
                draft = (
                    await asyncio.to_thread(draft_of, snapshot) if is_large else draft_of(snapshot)
                )
            except DrayError:
                if known is not None and snapshot.revision >= known:
                    raise
                reading = await self._store.get(request_key(intent.request_id))
                if reading.item is not None:
                    return _outcome_from_stored_response(intent, reading.item)
                known = reading.revision
                if snapshot.revision >= known or not await self._try_wait_for_mirror(known):
                    raise
                continue
            if draft.project in snapshot.pending:
                await self._finish_pending_change(draft.project, snapshot)
                continue
            outcome = await self._commit(intent, draft)
            if not isinstance(outcome, _StaleSnapshot):
                return outcome
            await self._wait_for_mirror(outcome.revision)
        raise RevisionConflict(
            f"the write conflicted with other writes {self._limits.attempts_max} times",
            retryable=True,
            hint="try again",
        )

    # --- inside ---

    async def _finish_pending_change(self, project: str, snapshot: Snapshot) -> None:
        """Finish another writer's change of a project, and wait until the mirror shows that."""
        revision = await finish_staged_change(self._store, project)
        if revision is not None:
            await self._wait_for_mirror(revision)
        elif self._mirror.snapshot.revision == snapshot.revision:  # that writer was faster
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._limits.catch_up_before_refusal_s):
                    await self._mirror.wait_changed(snapshot.revision)

    async def _commit(self, intent: WriteIntent, draft: Draft) -> WriteOutcome | _StaleSnapshot:
        """Store a draft and its response in one transaction."""
        record = RequestRecord(
            intent.request_id,
            intent.method,
            intent.request_sha256,
            _serialize_bounded(to_proto(draft.reply, intent.reply_type)),
            self._clock.unix_s(),
        )
        key = request_key(intent.request_id)
        put = Put(key, encode(record), await self._response_lease())
        is_new = Compare(key, CompareField.MOD_REVISION, StoreRevision(0))
        operations = (put, *draft.operations)
        if draft.prerequisite_puts or draft.address_claims or draft.staged_operations:
            if (earlier := await self.find_earlier_outcome(intent)) is not None:
                return earlier
            pending = await self._store_prerequisites(draft)
            if isinstance(pending, _StaleSnapshot):
                return pending
            operations += (pending,) if pending else ()
        txn = Txn((is_new, *draft.compares), operations, is_safe_to_retry=True)
        try:
            outcome = await self._store.commit(txn)
        except LeaseLost:
            self._lease_reuse_until_s = 0.0
            return _StaleSnapshot(draft.snapshot_after.revision)
        except AmbiguousWrite as error:
            return await self._resolve_ambiguous_write(intent, error)
        if isinstance(outcome, Committed):
            if (
                draft.staged_operations
            ):  # already committed: if applying fails, the next writer finishes it
                with contextlib.suppress(DrayError):  # the next writer reports a lasting failure
                    if (done := await finish_staged_change(self._store, draft.project)) is not None:
                        await self._try_wait_for_mirror(done)
            return WriteOutcome(draft.reply, outcome.revision)
        for item in outcome.current_items:
            if item.key == key:
                return _outcome_from_stored_response(intent, item)
        return _stale_snapshot_from_conflict(draft, outcome)

    async def _store_prerequisites(self, draft: Draft) -> _StaleSnapshot | Put | None:
        """Store what must be there before a write, which changes nothing yet.

        Returns:
            The write that lets the staged part take effect; None: there is no such part. Or that
            another write was first.
        """
        started_s = self._clock.monotonic_s()
        await self._check_etcd_quota(draft)
        pending = None
        try:
            await store_prerequisite_values(self._store, draft.prerequisite_puts)
            conflict = await reserve_keys(self._store, draft.address_claims)
            if conflict is not None:
                return _stale_snapshot_from_conflict(draft, conflict)
            if draft.staged_operations:
                change = await stage_change(
                    self._store, RequestId(self._ids.new()), draft.staged_operations
                )
                pending = Put(pending_change_key(draft.project), encode(change))
        except AmbiguousWrite as error:
            raise Unavailable(
                f"etcd does not respond; nothing of project {draft.project} was changed: "
                f"{error.message}"
            ) from error
        if self._clock.monotonic_s() - started_s > self._limits.staging_timeout_s:
            raise Unavailable(
                f"storing project {draft.project} took more than "
                f"{self._limits.staging_timeout_s:g} s; nothing was changed",
                hint="see `dray status`; etcd needs a faster disk",
            )
        return pending

    async def _check_etcd_quota(self, draft: Draft) -> None:
        """Refuse a large write that would fill the store: then nothing could be written at all.

        Raises:
            ResourceExhausted: It would.
        """
        size_bytes = sum(
            map(
                operation_size_bytes,
                (*draft.prerequisite_puts, *draft.staged_operations, *draft.staged_operations),
            )
        )
        if size_bytes < _QUOTA_CHECK_BYTES_MIN:
            return
        for member in (await self._store.status()).members:
            quota_bytes = member.quota_bytes or max(_ETCD_DEFAULT_QUOTA_BYTES, member.size_bytes)
            free_bytes = int(quota_bytes * _QUOTA_FRACTION_MAX) - member.size_in_use_bytes
            if member.healthy and size_bytes > free_bytes:
                raise ResourceExhausted(
                    f"project {draft.project} needs {size_bytes} bytes in etcd, whose server "
                    f"{member.address} has {max(0, free_bytes)} left; nothing was changed",
                    hint="remove projects that are not needed, then try again after 10 minutes; or "
                    "raise etcd's --quota-backend-bytes",
                )

    async def _resolve_ambiguous_write(
        self, intent: WriteIntent, error: AmbiguousWrite
    ) -> WriteOutcome:
        """Look up the stored response once; without it the write may still be applied."""
        try:
            earlier = await self.find_earlier_outcome(intent)
        except DrayError:  # the write stays ambiguous, which is raised below
            earlier = None
        if earlier is not None:
            return earlier
        raise AmbiguousWrite(
            f"it is not known whether {intent.method} was applied: {error.message}",
            hint="retry it with the same request id",
            context={"request_id": intent.request_id},
        ) from error

    async def find_earlier_outcome(self, intent: WriteIntent) -> WriteOutcome | None:
        """Return the outcome of the same call, if it was carried out before."""
        reading = await self._store.get(request_key(intent.request_id))
        return None if reading.item is None else _outcome_from_stored_response(intent, reading.item)

    async def _response_lease(self) -> LeaseId:
        """Return a lease that outlives `RESPONSE_TTL_S`; many responses share one."""
        if self._clock.monotonic_s() < self._lease_reuse_until_s:
            return self._response_lease_id
        async with self._lease_lock:
            if self._clock.monotonic_s() >= self._lease_reuse_until_s:
                ttl_s = RESPONSE_TTL_S + int(_LEASE_REUSE_PERIOD_S) + 60
                self._response_lease_id = await self._store.grant_lease(ttl_s)
                self._lease_reuse_until_s = self._clock.monotonic_s() + _LEASE_REUSE_PERIOD_S
        return self._response_lease_id

    async def _try_wait_for_mirror(self, revision: StoreRevision) -> bool:
        """Wait briefly for the mirror to reach a revision; return whether it has."""
        try:
            async with asyncio.timeout(self._limits.catch_up_before_refusal_s):
                await self._mirror.wait_revision(revision)
        except TimeoutError:
            return False
        return True

    async def _wait_for_mirror(self, revision: StoreRevision) -> None:
        """Wait for the mirror to reach a revision."""
        try:
            async with asyncio.timeout(self._limits.catch_up_timeout_s):
                await self._mirror.wait_revision(revision)
        except TimeoutError as error:
            raise Unavailable(
                f"this scheduler's view of the store is behind revision {revision}",
                hint="try another scheduler",
            ) from error


def _stale_snapshot_from_conflict(draft: Draft, conflict: Conflict) -> _StaleSnapshot:
    newest = max((item.mod_revision for item in conflict.current_items), default=StoreRevision(0))
    is_seen = newest <= draft.snapshot_after.revision  # then a key that it compared is gone
    return _StaleSnapshot(conflict.revision if is_seen else newest)


def _outcome_from_stored_response(intent: WriteIntent, item: Item) -> WriteOutcome:
    record = decode_as(item, RequestRecord)
    if record.method != intent.method:
        raise AlreadyExists(
            f"the request id {intent.request_id} was used for {record.method}",
            hint="use a new id for every request",
        )
    if record.request_sha256 != intent.request_sha256:
        raise InvalidRequest(
            f"the request id {intent.request_id} was used for another {record.method}",
            hint="use a new id for every request",
        )
    reply_class: type[Any] = getattr(views, intent.reply_type.__name__)
    reply = from_proto(parse(record.reply, intent.reply_type), reply_class)
    return WriteOutcome(reply, item.mod_revision, is_replayed=True)


def _serialize_bounded(response: Message) -> bytes:
    """Serialize a response for storage, dropping the per-service diffs if it is very long.

    One that is still too long loses its services. Only a retried call gets this version.
    """
    data = response.SerializeToString()
    if len(data) > _RESPONSE_BYTES_MAX:
        for service in getattr(response, "services", ()):
            service.ClearField("changes")
        data = response.SerializeToString()
    if len(data) > _RESPONSE_WITH_SERVICES_BYTES_MAX:
        response.ClearField("services")
        data = response.SerializeToString()
    return data
