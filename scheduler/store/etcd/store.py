"""Implements the `Store` interface on an etcd cluster.

One `EtcdStore` is one client: it knows every server of the cluster and holds one connection to each
that it has used.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Coroutine, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

import grpc

from dray.addresses import HostPort
from dray.daemon.log import Logger, get_logger
from dray.errors import InvalidRequest, PeerMisbehaved, ResourceExhausted
from dray.model import StoreRevision
from dray.scheduler.store.etcd import maintenance
from dray.scheduler.store.etcd.calls import (
    CallEffect,
    EtcdCredentials,
    EtcdEndpoint,
    EtcdEndpointPool,
    EtcdMethod,
    EtcdTimeouts,
    NotApplied,
    OutcomeUnknown,
    classify_rpc_error,
)
from dray.scheduler.store.etcd.members import EtcdMember, list_members
from dray.scheduler.store.etcd.messages import (
    build_txn_request,
    range_of_prefix,
    to_item,
    to_store_member,
)
from dray.scheduler.store.etcd.watch import EtcdWatch
from dray.scheduler.store.etcdpb import etcd_pb2 as pb
from dray.scheduler.store.interface import (
    Committed,
    Compacted,
    Conflict,
    GetResult,
    Item,
    LeaseId,
    LeaseLost,
    ListResult,
    StoreMember,
    StoreStatus,
    Txn,
)
from dray.tls import Tls

_RANGE_METHOD: Final[EtcdMethod[pb.RangeRequest, pb.RangeResponse]] = EtcdMethod(
    "/etcdserverpb.KV/Range", pb.RangeResponse
)
_TXN_METHOD: Final[EtcdMethod[pb.TxnRequest, pb.TxnResponse]] = EtcdMethod(
    "/etcdserverpb.KV/Txn", pb.TxnResponse
)
_LEASE_GRANT_METHOD: Final[EtcdMethod[pb.LeaseGrantRequest, pb.LeaseGrantResponse]] = EtcdMethod(
    "/etcdserverpb.Lease/LeaseGrant", pb.LeaseGrantResponse
)
_LEASE_REVOKE_METHOD: Final[EtcdMethod[pb.LeaseRevokeRequest, pb.LeaseRevokeResponse]] = EtcdMethod(
    "/etcdserverpb.Lease/LeaseRevoke", pb.LeaseRevokeResponse
)
_LEASE_KEEP_ALIVE_METHOD: Final[EtcdMethod[pb.LeaseKeepAliveRequest, pb.LeaseKeepAliveResponse]] = (
    EtcdMethod("/etcdserverpb.Lease/LeaseKeepAlive", pb.LeaseKeepAliveResponse)
)

# Pages of a list. The first page's size is a guess; later ones aim at so many bytes, and at no more
# keys than are decoded in a few milliseconds (3 us of CPU each, benchmarks/scheduler/store.py).
_FIRST_PAGE_KEYS: Final = 256
_PAGE_KEYS_MAX: Final = 2_000
_PAGE_TARGET_BYTES: Final = 4 * 1_048_576


class EtcdStore:
    """The `Store` on an etcd cluster (3.4 or newer)."""

    def __init__(
        self,
        addresses: Sequence[HostPort],
        tls: Tls | None,
        *,
        insecure: bool = False,
        rng: random.Random | None = None,
        limits: EtcdTimeouts | None = None,
        log: Logger | None = None,
        login: EtcdCredentials | None = None,
    ) -> None:
        """Make a client; nothing is sent before the first call. Needs a running event loop.

        Args:
            addresses: Of every server; the first is preferred until it fails.
            tls: Certificates, or None for plain text.
            insecure: Allow plain text beyond this host.
            log: Gets a line for every failure that is retried.
            login: A user of etcd; None: etcd needs none, or the certificate names the user.
        """
        self._endpoints = EtcdEndpointPool(
            addresses,
            tls,
            insecure=insecure,
            rng=rng or random.Random(),
            limits=limits or EtcdTimeouts(),
            log=log or get_logger("store"),
            login=login,
        )
        self._watches: set[EtcdWatch] = set()
        self._loop = asyncio.get_running_loop()

    async def get(self, key: str) -> GetResult:
        """Return one key as it is now (linearizable)."""
        response = await self._endpoints.call_unary(
            _RANGE_METHOD, pb.RangeRequest(key=key.encode()), CallEffect.READ_ONLY
        )
        item = to_item(response.kvs[0]) if response.kvs else None
        return GetResult(item, StoreRevision(response.header.revision))

    async def list(self, prefix: str) -> ListResult:
        """Return all keys that start with `prefix`, read in pages at one revision."""
        key, range_end = range_of_prefix(prefix)
        items: list[Item] = []
        revision = 0
        page_keys = _FIRST_PAGE_KEYS
        while True:
            request = pb.RangeRequest(
                key=key, range_end=range_end, limit=page_keys, revision=revision
            )
            try:
                response = await self._endpoints.call_unary(
                    _RANGE_METHOD, request, CallEffect.READ_ONLY
                )
            except ResourceExhausted:
                if page_keys == 1:
                    raise
                page_keys = max(1, page_keys // 16)
                continue
            revision = revision or response.header.revision
            items += [to_item(kv) for kv in response.kvs]
            if not response.more:
                return ListResult(tuple(items), StoreRevision(revision))
            assert response.kvs, "etcd says there is more, and gives nothing"
            key = response.kvs[-1].key + b"\0"
            key_bytes = response.ByteSize() / len(response.kvs)
            page_keys = max(1, min(_PAGE_KEYS_MAX, int(_PAGE_TARGET_BYTES / key_bytes)))

    async def commit(self, txn: Txn) -> Committed | Conflict:
        """Apply `txn` if all of its compares hold, else change nothing."""
        effect = (
            CallEffect.IDEMPOTENT_WRITE if txn.is_safe_to_retry else CallEffect.NON_IDEMPOTENT_WRITE
        )
        answer = await self._endpoints.call_unary(_TXN_METHOD, build_txn_request(txn), effect)
        revision = StoreRevision(answer.header.revision)
        if answer.succeeded:
            return Committed(revision)
        pairs = [kv for response in answer.responses for kv in response.response_range.kvs]
        return Conflict(revision, tuple(to_item(kv) for kv in pairs))

    @asynccontextmanager
    async def watch(self, prefix: str, *, after: StoreRevision) -> AsyncIterator[EtcdWatch]:
        """Follow all changes below `prefix` that come after a revision."""
        revision = partial(self._read_current_revision, prefix)
        watch = EtcdWatch(self._endpoints, revision, prefix, after=after)
        self._watches.add(watch)
        try:
            yield watch
        finally:
            self._watches.discard(watch)
            watch.close()

    async def _read_current_revision(self, prefix: str) -> StoreRevision:
        """Return the newest revision, by a read that the user is allowed to make."""
        request = pb.RangeRequest(key=prefix.encode(), count_only=True)
        response = await self._endpoints.call_unary(_RANGE_METHOD, request, CallEffect.READ_ONLY)
        return StoreRevision(response.header.revision)

    async def grant_lease(self, ttl_s: int) -> LeaseId:
        """Grant a lease that expires at least `ttl_s` seconds after its last renewal."""
        assert ttl_s >= 1, f"a lease of {ttl_s} s"
        request = pb.LeaseGrantRequest(ttl_s=ttl_s)
        # An extra lease, whose response was lost, simply expires.
        response = await self._endpoints.call_unary(
            _LEASE_GRANT_METHOD, request, CallEffect.IDEMPOTENT_WRITE
        )
        if response.error:
            raise PeerMisbehaved(f"etcd granted no lease: {response.error}")
        return LeaseId(response.id)

    async def renew_lease(self, lease: LeaseId) -> float:
        """Renew a lease and return its time to live in seconds."""

        async def attempt(endpoint: EtcdEndpoint, left_s: float) -> pb.LeaseKeepAliveResponse:
            timeout_s = min(left_s, self._endpoints.timeouts.attempt_s)
            call = endpoint.open_bidi_stream(_LEASE_KEEP_ALIVE_METHOD, timeout_s)
            try:
                await call.write(pb.LeaseKeepAliveRequest(id=lease))
                response = await call.read()
            except asyncio.InvalidStateError as err:
                raise OutcomeUnknown(f"{endpoint.address}: the stream ended") from err
            finally:
                call.cancel()
            if isinstance(response, pb.LeaseKeepAliveResponse):
                return response
            raise OutcomeUnknown(f"{endpoint.address}: the stream closed without a response")

        response = await self._endpoints.call_with_failover(
            attempt, what=_LEASE_KEEP_ALIVE_METHOD.path, effect=CallEffect.READ_ONLY
        )
        if response.ttl_s <= 0:
            raise LeaseLost(f"lease {lease:x} has ended")
        return float(response.ttl_s)

    async def revoke_lease(self, lease: LeaseId) -> None:
        """Revoke a lease and delete its keys. One that does not exist is not an error."""
        try:
            await self._endpoints.call_unary(
                _LEASE_REVOKE_METHOD, pb.LeaseRevokeRequest(id=lease), CallEffect.IDEMPOTENT_WRITE
            )
        except LeaseLost:  # it has already expired
            return

    async def compact(self, revision: StoreRevision) -> None:
        """Discard history up to `revision`; current values stay."""
        try:
            await self._endpoints.call_unary(
                maintenance.COMPACT_METHOD,
                pb.CompactionRequest(revision=revision),
                CallEffect.IDEMPOTENT_WRITE,
            )
        except Compacted as err:
            if "future" in err.message:
                raise InvalidRequest(f"the store has not reached revision {revision}") from err

    async def is_out_of_space(self) -> bool:
        """Return whether etcd rejects writes because a member has reached its quota."""
        return await maintenance.is_out_of_space(self._endpoints)

    async def reclaim_space(self) -> None:
        """Compact and defragment all servers, and let etcd accept writes again; takes a while."""
        await maintenance.reclaim_space(self._endpoints)

    async def status(self) -> StoreStatus:
        """Return the status of every server; one that does not answer is reported, not raised."""
        results = await asyncio.gather(
            *(self._member_status(endpoint) for endpoint in self._endpoints.endpoints)
        )
        return StoreStatus(
            members=tuple(member for member, _ in results),
            revision=max(revision for _, revision in results),
        )

    async def _member_status(self, endpoint: EtcdEndpoint) -> tuple[StoreMember, StoreRevision]:
        limits = self._endpoints.timeouts
        try:
            await endpoint.wait_until_connected(limits.connect_s)
            response = await endpoint.call_unary(
                maintenance.STATUS_METHOD, pb.StatusRequest(), limits.attempt_s, needs_leader=False
            )
        except NotApplied as err:
            return _unhealthy_member(endpoint, str(err))
        except grpc.aio.AioRpcError as err:
            return _unhealthy_member(endpoint, str(classify_rpc_error(err, endpoint.address)))
        return to_store_member(str(endpoint.address), response), StoreRevision(
            response.header.revision
        )

    async def members(self) -> tuple[EtcdMember, ...]:
        """Return the servers that etcd has now, also those that this client does not know."""
        return await list_members(self._endpoints)

    @property
    def addresses(self) -> tuple[HostPort, ...]:
        """The addresses of the servers that this client knows."""
        return tuple(endpoint.address for endpoint in self._endpoints.endpoints)

    async def set_addresses(self, addresses: Sequence[HostPort]) -> None:
        """Replace the list of servers; may be called from any thread's loop."""
        await self._run_on_own_loop(self._endpoints.set_addresses(addresses))

    async def set_tls(self, tls: Tls) -> None:
        """Use new certificates for new connections; may be called from any thread's loop."""

        async def show() -> None:
            self._endpoints.set_tls(tls)

        await self._run_on_own_loop(show())

    async def _run_on_own_loop(self, change: Coroutine[None, None, None]) -> None:
        """Run a change of the connections on the event loop that owns them."""
        if asyncio.get_running_loop() is self._loop:
            await change
            return
        try:
            done = asyncio.run_coroutine_threadsafe(change, self._loop)
        except RuntimeError:  # that loop has ended
            change.close()
        else:
            await asyncio.wrap_future(done)

    async def close(self) -> None:
        """Close all watches and connections. Idempotent."""
        await self._endpoints.close()
        for watch in tuple(self._watches):
            watch.close()


def _unhealthy_member(endpoint: EtcdEndpoint, problem: str) -> tuple[StoreMember, StoreRevision]:
    return StoreMember(str(endpoint.address), healthy=False, problem=problem), StoreRevision(0)
