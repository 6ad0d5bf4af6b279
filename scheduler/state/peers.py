"""Calls the API of other schedulers, mostly to forward a call to the leader."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator
from functools import partial
from typing import Any, Final

import grpc
from google.protobuf.message import Message

from dray.addresses import HostPort
from dray.api.v1 import cluster_pb2
from dray.convert import ERROR_DETAIL_KEY, error_from_proto
from dray.errors import DrayError, NotLeader, Unavailable, Unimplemented
from dray.model import StoreRevision
from dray.names import id_bytes
from dray.scheduler.state.core.interfaces import LeaderInfo
from dray.scheduler.state.environment import SchedulerEnvironment
from dray.utils.timeouts import cancel_and_wait

FORWARD_TIMEOUT_S: Final = 3.0  # a new leader is elected within the lease TTL of 5 s
_METHOD_PREFIX: Final = "/dray.api.v1.ClusterService/"
_CHANNELS_MAX: Final = 16  # to former leaders; then all are closed
_WRITTEN_REVISION_KEY: Final = "dray-written-revision"  # gRPC metadata of a forwarded call
_REVISION_DIGITS_MAX: Final = 19

ChannelFactory = Callable[[HostPort], grpc.aio.Channel]
"""Opens a channel to another scheduler, with this one's certificates."""


class Peers:
    """One scheduler's channels to the others."""

    def __init__(self, environment: SchedulerEnvironment, channel_to: ChannelFactory) -> None:
        self._environment = environment
        self._open_channel = channel_to
        self._channels: dict[HostPort, grpc.aio.Channel] = {}
        self._old_channels: dict[HostPort, grpc.aio.Channel] = {}  # calls in flight continue
        self._channel_certificate = b""  # the certificate that `_channels` were opened with
        self._written_revision = StoreRevision(0)

    def note_write(self, revision: StoreRevision) -> None:
        """Remember a write of this scheduler, which the leader must see before a later call."""
        self._written_revision = max(self._written_revision, revision)

    async def close(self) -> None:
        """Close the channels to other schedulers."""
        channels = [*self._channels.values(), *self._old_channels.values()]
        self._channels, self._old_channels = {}, {}
        for channel in channels:
            await channel.close()

    async def call_leader(
        self, method: str, request: Any, timeout_s: float, leader: LeaderInfo | None = None
    ) -> Message:
        """Return the leader's response to a unary call, made in the name of the request's caller.

        Raises:
            DrayError: No other scheduler leads, or the leader refused or did not respond.
        """
        leader = leader or self._environment.remote_leader()
        if leader is None:
            raise NotLeader("there is no leader", hint="try again in a moment")
        start = self._bind(self._get_channel(leader.address).unary_unary, method)
        with _manage_call(start(self._mark_forwarded(request), timeout=timeout_s)) as call:
            response: Message = await call
        return response

    def stream_from_leader(
        self, method: str, request: Any, leader: LeaderInfo
    ) -> AsyncIterator[Any]:
        """Yield the leader's responses to a call with one request."""
        return self.stream(leader.address, method, self._mark_forwarded(request))

    async def stream(
        self, address: HostPort, method: str, request: Any, timeout_s: float | None = None
    ) -> AsyncGenerator[Any]:
        """Yield a scheduler's responses to a call with one request."""
        start = self._bind(self._get_channel(address).unary_stream, method)
        with _manage_call(start(request, timeout=timeout_s)) as call:
            async for response in call:
                yield response

    async def forward_bidirectional(
        self, method: str, first: Any, requests: AsyncIterator[Any], leader: LeaderInfo
    ) -> AsyncIterator[Any]:
        """Forward a stream of requests to the leader, and yield its responses."""
        call = self._bind(self._get_channel(leader.address).stream_stream, method)()
        pump = self._start_forwarding(first, requests, call)
        try:
            with _manage_call(call):
                async for response in call:
                    yield response
        finally:
            await cancel_and_wait(pump)

    async def forward_upload(
        self,
        method: str,
        first: Any,
        requests: AsyncIterator[Any],
        leader: LeaderInfo,
        on_headers: Callable[[], Awaitable[None]],
    ) -> Any:
        """Forward a stream of requests to the leader, and return its response.

        The leader sends its headers when it wants no more requests; `on_headers` passes that on.
        """
        call = self._bind(self._get_channel(leader.address).stream_unary, method)()
        pump = self._start_forwarding(first, requests, call)
        try:
            with _manage_call(call):
                await call.initial_metadata()
                await on_headers()
                await pump
                return await call
        finally:
            await cancel_and_wait(pump)

    def _start_forwarding(
        self, first: Any, requests: AsyncIterator[Any], call: Any
    ) -> asyncio.Task[None]:
        marked = type(first)(open=self._mark_forwarded(first.open))
        return asyncio.create_task(_forward_requests(marked, requests, call), name="forwarding")

    def _mark_forwarded(self, request: Any) -> Any:
        """Return a request marked as forwarded, so that the leader does not forward it again."""
        marked = type(request)()
        marked.CopyFrom(request)
        marked.header.forwarded_by = id_bytes(self._environment.scheduler_id)
        return marked

    def _bind(self, create_method: Any, method: str) -> Any:
        """Return the function that starts a call, from a channel's factory for its kind."""
        start = create_method(
            _METHOD_PREFIX + method,
            request_serializer=lambda request: request.SerializeToString(),
            response_deserializer=getattr(cluster_pb2, f"{method}Response").FromString,
        )
        # A store that was restored from a backup may be at a lower revision.
        revision = min(self._written_revision, self._environment.mirror.revision)
        return partial(start, metadata=((_WRITTEN_REVISION_KEY, str(revision)),))

    def _get_channel(self, address: HostPort) -> grpc.aio.Channel:
        """Return the channel to another scheduler."""
        issuer = self._environment.certificates
        certificate = issuer.client_tls().cert if issuer else b""
        if certificate != self._channel_certificate:  # a reconnect would present the old one
            self._channel_certificate = certificate
            self._old_channels, self._channels = self._channels, {}
        channel = self._channels.get(address)
        if channel is None:
            if len(self._channels) >= _CHANNELS_MAX:
                self._channels.clear()
            channel = self._channels[address] = self._open_channel(address)
        return channel


def read_written_revision(context: Any) -> StoreRevision:
    """Return the last write of the scheduler that has forwarded a call; 0: there is none."""
    text = dict(context.invocation_metadata() or ()).get(_WRITTEN_REVISION_KEY, "")
    return StoreRevision(int(text) if text.isdecimal() and len(text) <= _REVISION_DIGITS_MAX else 0)


@contextlib.contextmanager
def _manage_call(call: Any) -> Iterator[Any]:
    """Raise a call's failure as a DrayError, and cancel the call at the end."""
    try:
        yield call
    except grpc.aio.AioRpcError as failure:
        raise _error_from_leader(failure) from failure
    finally:
        call.cancel()


async def _forward_requests(first: Any, requests: AsyncIterator[Any], call: Any) -> None:
    """Send a client's messages to the leader until they end; the response reports failures."""
    try:
        await call.write(first)
        async for request in requests:
            await call.write(request)
        await call.done_writing()
    except grpc.aio.AioRpcError, grpc.aio.UsageError, asyncio.InvalidStateError:
        # The receiving side reports the failure.
        async for _ in requests:
            continue


def _error_from_leader(failure: grpc.aio.AioRpcError) -> DrayError:
    """Convert the leader's gRPC error to a DrayError."""
    detail = None
    for key, value in failure.trailing_metadata() or ():
        if key == ERROR_DETAIL_KEY and isinstance(value, bytes):
            detail = value
    code = failure.code()
    error = error_from_proto(code.value[0], failure.details() or "", detail)
    if detail is None and code in (
        grpc.StatusCode.UNAVAILABLE,
        grpc.StatusCode.DEADLINE_EXCEEDED,
        grpc.StatusCode.CANCELLED,  # by a leader that stops
    ):
        return Unavailable(f"the leader does not respond: {error.message}", hint="try again")
    if detail is None and code is grpc.StatusCode.UNIMPLEMENTED:
        return Unimplemented(
            "the leader does not support this call",
            hint="it runs an older version of dray: upgrade it",
        )
    return error
