"""Implements an etcd watch that reconnects without losing or repeating a change.

The iterator reads one stream directly, with no background task; it queues only the last message's
changes, and etcd buffers for a slow reader. When the stream breaks, the next one resumes from
`_delivered_revision`, perhaps on another server.

Three properties of etcd's watches need care:

- A stream starts *at* a revision. It is started at `_delivered_revision`, not after it, and known
  changes are dropped: a server forgets a delete that happened exactly at a compaction's revision,
  and does not tell a watch that starts there (seen with 3.4.23).
- A watch that starts at a future revision waits silently, also after a restore from a backup. When
  a server is behind `_delivered_revision`, a linearizable read distinguishes a lagging server from
  a restored store. One that has caught up by new writes shows other changes at that revision.
- Large responses are fragmented, which may split a revision. A revision's changes are held back
  until they are known to be complete.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final, Self, TypeAlias

import grpc

from dray.errors import DeadlineExceeded, PermissionDenied, Unavailable
from dray.model import StoreRevision
from dray.scheduler.store.etcd.calls import (
    EtcdEndpoint,
    EtcdEndpointPool,
    EtcdMethod,
    NotApplied,
    OutcomeUnknown,
    classify_rpc_error,
    is_task_cancelled,
)
from dray.scheduler.store.etcd.messages import build_watch_request, to_change
from dray.scheduler.store.etcdpb import etcd_pb2 as pb
from dray.scheduler.store.interface import Change, Compacted, Restored, RevisionChanges

WATCH_METHOD: Final[EtcdMethod[pb.WatchRequest, pb.WatchResponse]] = EtcdMethod(
    "/etcdserverpb.Watch/Watch", pb.WatchResponse
)
_WatchCall: TypeAlias = grpc.aio.StreamStreamCall[pb.WatchRequest, pb.WatchResponse]
_RELIST_HINT: Final = "list again, then watch from that revision"


class EtcdWatch(AsyncIterator[RevisionChanges]):
    """All changes below a prefix after a revision. For one reader at a time.

    A reader that times out (`asyncio.timeout`) loses nothing and may resume.
    """

    def __init__(
        self,
        endpoints: EtcdEndpointPool,
        store_revision: Callable[[], Awaitable[StoreRevision]],
        prefix: str,
        *,
        after: StoreRevision,
    ) -> None:
        """Describe a watch; the first `anext` opens it.

        Args:
            store_revision: A linearizable read of the store's newest revision.
            after: The last revision that is known already.
        """
        self._endpoints = endpoints
        self._read_store_revision = store_revision
        self._prefix = prefix
        self._delivered_revision = int(after)
        self._last_delivered: RevisionChanges | None = None
        self._endpoint: EtcdEndpoint | None = None
        self._call: _WatchCall | None = None
        self._ready_changes: deque[RevisionChanges] = deque()
        self._partial_changes: list[
            Change
        ] = []  # changes of `_partial_revision`, perhaps not all of them
        self._partial_revision = 0
        self._consecutive_failures = 0
        self._is_being_read = False
        self._is_closed = False

    def __aiter__(self) -> Self:
        """Return the watch."""
        return self

    async def __anext__(self) -> RevisionChanges:
        """Wait for the next change, through any number of lost connections."""
        assert not self._is_being_read, "two readers of one watch"
        self._is_being_read = True
        try:
            while not self._ready_changes:
                if self._is_watch_or_client_closed:
                    self._close_stream()
                    raise StopAsyncIteration
                await self._open_or_read_stream()
        finally:
            self._is_being_read = False
        changes = self._ready_changes.popleft()
        self._delivered_revision, self._last_delivered = changes.revision, changes
        return changes

    @property
    def _is_watch_or_client_closed(self) -> bool:
        return self._is_closed or self._endpoints.is_closed

    def close(self) -> None:
        """Close the watch and its stream; its reader stops. Idempotent."""
        self._is_closed = True
        self._ready_changes.clear()
        self._close_stream()

    async def _open_or_read_stream(self) -> None:
        """Open the stream or read its next message; after a failure the next call opens another."""
        try:
            if self._call is None:
                await self._open_stream()
            else:
                self._process_response(await self._read_message(self._call))
                self._consecutive_failures = 0
        except (NotApplied, OutcomeUnknown) as err:
            self._close_stream()
            if not self._is_watch_or_client_closed:
                await self._fail_over(err)
        except BaseException:
            self._close_stream()
            raise

    async def _fail_over(self, err: Exception) -> None:
        """Fail over to another server, with a backoff when all have failed."""
        endpoints = self._endpoints
        if self._endpoint is not None:
            endpoints.fail_over_from(self._endpoint)
        self._consecutive_failures += 1
        if self._consecutive_failures == 1:
            endpoints.log.warning(
                "watch lost its server", error=str(err), revision=self._delivered_revision
            )
        await endpoints.sleep_unless_closed(endpoints.backoff_delay_s(self._consecutive_failures))

    async def _open_stream(self) -> None:
        limits = self._endpoints.timeouts
        self._endpoint = self._endpoints.current
        await self._endpoint.wait_until_connected(limits.connect_s)
        try:
            await self._endpoints.log_in(self._endpoint, limits.attempt_s, afresh=True)
        except grpc.aio.AioRpcError as err:
            raise classify_rpc_error(err, self._endpoint.address) from err
        self._call = call = self._endpoint.open_bidi_stream(WATCH_METHOD)
        try:
            async with asyncio.timeout(limits.attempt_s):
                request = build_watch_request(self._prefix, max(self._delivered_revision, 1))
                created = await self._read_message(call, request)
        except TimeoutError as err:
            raise OutcomeUnknown(
                f"{self._endpoint.address}: no response to a watch request"
            ) from err
        if not created.created:
            raise OutcomeUnknown(
                f"{self._endpoint.address}: the first response of a watch is not `created`"
            )
        if created.header.revision < self._delivered_revision:
            await self._check_not_restored()
        self._process_response(created)

    async def _check_not_restored(self) -> None:
        try:
            revision = await self._read_store_revision()
        except (DeadlineExceeded, Unavailable) as err:
            raise OutcomeUnknown(str(err)) from err
        if revision < self._delivered_revision:
            raise Restored(
                f"the store is at revision {revision}, but {self._delivered_revision} was seen "
                "before: it was restored from a backup",
                hint=_RELIST_HINT,
            )

    async def _read_message(
        self, call: _WatchCall, request: pb.WatchRequest | None = None
    ) -> pb.WatchResponse:
        """Send a request, if there is one, and return the next message of a stream."""
        assert self._endpoint is not None
        try:
            if request is not None:
                await call.write(request)
            message = await call.read()
        except grpc.aio.AioRpcError as err:
            raise classify_rpc_error(err, self._endpoint.address) from err
        except asyncio.InvalidStateError as err:
            raise OutcomeUnknown(f"{self._endpoint.address}: the stream ended") from err
        except asyncio.CancelledError as err:
            if call.cancelled() and not is_task_cancelled():
                raise OutcomeUnknown(f"{self._endpoint.address}: the stream was cancelled") from err
            raise
        if isinstance(message, pb.WatchResponse):
            return message
        raise OutcomeUnknown(f"{self._endpoint.address}: the stream ended")

    def _process_response(self, message: pb.WatchResponse) -> None:
        """Add a message's changes to those that are ready.

        Raises:
            Compacted: The next changes were compacted away.
            OutcomeUnknown: The server ended the watch for another reason.
        """
        if message.compact_revision:
            raise Compacted(
                f"changes after revision {self._delivered_revision} below {self._prefix!r} were "
                f"compacted up to {message.compact_revision}",
                hint=_RELIST_HINT,
            )
        if message.canceled:
            if "permission denied" in message.cancel_reason:
                raise PermissionDenied(f"etcd refused a watch: {message.cancel_reason}")
            raise OutcomeUnknown(f"the watch was cancelled: {message.cancel_reason}")
        for event in message.events:
            self._buffer_event(event)
        if not message.fragment:
            self._finish_partial_revision()
            if not message.events and not message.created and not self._ready_changes:
                # Progress notification: resuming from this revision survives compaction.
                self._delivered_revision = max(self._delivered_revision, message.header.revision)

    def _buffer_event(self, event: pb.Event) -> None:
        revision = event.kv.mod_revision
        last = self._last_delivered
        if last is not None and revision == last.revision and to_change(event) not in last.changes:
            raise Restored(
                f"revision {revision} of the store has changed: it was restored from a backup",
                hint=_RELIST_HINT,
            )
        if revision <= self._last_buffered_revision():
            return
        if revision != self._partial_revision:
            self._finish_partial_revision()
            self._partial_revision = revision
        self._partial_changes.append(to_change(event))

    def _last_buffered_revision(self) -> int:
        return self._ready_changes[-1].revision if self._ready_changes else self._delivered_revision

    def _finish_partial_revision(self) -> None:
        if self._partial_changes:
            revision = StoreRevision(self._partial_revision)
            self._ready_changes.append(RevisionChanges(revision, tuple(self._partial_changes)))
            self._partial_changes = []

    def _close_stream(self) -> None:
        """Drop the stream and incomplete changes; those that are ready stay."""
        call, self._call = self._call, None
        self._partial_changes = []
        if call is not None:
            call.cancel()
