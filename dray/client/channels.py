"""Sends RPCs to a scheduler, with timeouts, retries and failover to the next scheduler.

Every scheduler serves the whole API, so one is used until it fails. Reads are simply retried. A
write carries the same `request_id` in every attempt, and a scheduler that has already applied it
returns the first result. So writes are retried too, even when their outcome is unknown.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence, Set
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import grpc
from google.protobuf.message import Message

from dray.addresses import HostPort, is_loopback
from dray.clock import Clock, SystemClock
from dray.convert import ERROR_DETAIL_KEY, error_from_proto
from dray.errors import (
    DeadlineExceeded,
    DrayError,
    ErrorCode,
    InternalError,
    Unavailable,
    Unimplemented,
)
from dray.response_warnings import report_warnings
from dray.retry import retry
from dray.tls import Tls, client_channel
from dray.utils.backoff import Backoff
from dray.utils.polling import poll

_RPC_PATH_PREFIX: Final = "/dray.api.v1.ClusterService/"
_FIREWALL_HINT: Final = (
    "; if so, a firewall probably blocks your address: an admin admits it with "
    "`dray cluster allow ADDRESS`, or in the cloud's firewall"
)
_REPLACED_CERTIFICATES_MAX: Final = 100  # older ones have expired
_RETRY_BACKOFF: Final = Backoff(first_s=0.05, max_s=1.0)
_RECENT_RESPONSE_S: Final = 1.0  # a response this young says as much as a new one would
_HEAD_START_S: Final = 0.25  # of the current scheduler, before the others are connected to
_CONNECT_POLL_INTERVAL_S: Final = 0.002
_ASSUMED_THROUGHPUT_BYTES_PER_S: Final = 500_000  # the least; it extends an upload's timeout
_LONG_ATTEMPTS_MAX: Final = 3
_CONNECTING: Final = (grpc.ChannelConnectivity.IDLE, grpc.ChannelConnectivity.CONNECTING)


@dataclass(frozen=True, slots=True)
class ClientLimits:
    """The timeouts of a client.

    Attributes:
        call_s: Timeout of one call, over all schedulers and attempts. A longer one outlasts a
            leader election.
        attempt_s: Timeout of one attempt. A shorter one detects a hung scheduler sooner; too short
            gives up on a busy one.
        unreachable_s: Connect timeout. It also replaces `call_s` until a scheduler has responded
            once, since a wrong address is likelier than a full outage. Each scheduler is tried at
            least once.
    """

    call_s: float = 30.0
    attempt_s: float = 10.0
    unreachable_s: float = 3.0

    def __post_init__(self) -> None:
        """Check the bounds."""
        assert 0 < self.attempt_s <= self.call_s
        assert 0 < self.unreachable_s <= self.call_s


DEFAULT_LIMITS: Final = ClientLimits()


class _StatusLostError(Exception):
    """A call has ended while its requests were sent, and gRPC does not tell why."""


class Channels:
    """Channels to schedulers, of which one is in use."""

    def __init__(
        self,
        hosts: Sequence[HostPort],
        tls: Tls | None,
        *,
        insecure: bool,
        clock: Clock,
        rng: random.Random,
        limits: ClientLimits,
    ) -> None:
        """Connect on first use.

        Raises:
            FailedPrecondition: Plain text to another host without `insecure`.
        """
        assert hosts, "a client without schedulers"
        self._hosts = tuple(hosts)
        self._clock = clock
        self._rng = rng
        self._limits = limits
        self._channels = [client_channel(host, tls, insecure=insecure) for host in hosts]
        self._tls = tls
        self._replaced_channels: list[list[grpc.aio.Channel]] = []
        self._current_index = 0
        self._has_any_responded = False
        self._responded_at_s: float | None = None  # of the current scheduler, to a unary call
        self._is_closed = False

    @property
    def hosts(self) -> tuple[HostPort, ...]:
        """All schedulers."""
        return self._hosts

    @property
    def host(self) -> HostPort:
        """The scheduler that is currently in use."""
        return self._hosts[self._current_index]

    @property
    def has_just_responded(self) -> bool:
        """Whether the current scheduler has just answered a call, and is still connected."""
        at_s = self._responded_at_s
        if at_s is None or self._is_closed or self._clock.monotonic_s() - at_s > _RECENT_RESPONSE_S:
            return False
        return self._channels[self._current_index].get_state() is grpc.ChannelConnectivity.READY

    async def unary[ReplyT: Message](
        self,
        method: str,
        request: Message,
        reply_type: type[ReplyT],
        *,
        is_write: bool,
        extra_s: float = 0.0,
    ) -> ReplyT:
        """Make a unary call, retrying on other schedulers as needed.

        Args:
            method: The RPC's name.
            request: The request; a write carries its `request_id`.
            reply_type: Class of the reply.
            is_write: Also retry an attempt of unknown outcome; the request id makes that safe.
            extra_s: Added to the timeout of each attempt, for a slow call.

        Raises:
            DrayError: The call was refused, or timed out.
        """
        call_once = partial(self._call_once, method, request, reply_type)
        return await self._call(call_once, is_write=is_write, extra_s=extra_s)

    async def _call[V](
        self, call_once: Callable[[float], Awaitable[V]], *, is_write: bool, extra_s: float
    ) -> V:
        """Repeat `call_once`, which gets a timeout, on each scheduler in turn; see `unary`."""
        last_error: DrayError | None = None
        attempt_s, duration_s = self._limits.attempt_s, self._limits.call_s
        started_s = self._clock.monotonic_s()
        tried: set[int] = set()
        outdated: set[int] = set()

        async def attempt(left_s: float) -> V:
            nonlocal last_error
            left_s -= await self._race_connections(left_s)
            tried.add(self._current_index)
            timeout_s = min(left_s, attempt_s)
            try:
                return await call_once(timeout_s + extra_s)
            except DrayError as error:
                if isinstance(error, DeadlineExceeded):
                    if last_error is not None and timeout_s < attempt_s:
                        raise last_error from error  # too little time for a full attempt
                else:
                    last_error = error
                if isinstance(error, Unimplemented):  # another one may be upgraded already
                    outdated.add(self._current_index)
                    error.retryable = len(outdated) < len(self._hosts)
                    self.fail_over()
                if self._are_all_unreachable(started_s, tried):
                    error.retryable = False
                is_outcome_unknown = is_write and error.code is ErrorCode.DATA_LOSS
                raise (_as_retryable(error) if is_outcome_unknown else error) from error.__cause__

        return await self._retry(attempt, duration_s)

    async def _race_connections(self, left_s: float) -> float:
        """While the current scheduler does not connect, switch to the next one that does.

        A lost host drops packets, and so does a private address from outside. Trying them in turn
        would cost each command a timeout for each.

        Returns:
            The time spent, at most half of `left_s`.
        """
        count, elapsed_s = len(self._channels), 0.0
        timeout_s = min(self._limits.unreachable_s, left_s / 2)
        # Polled, since a wait for a channel's state cannot be cancelled in gRPC's core.
        async for elapsed_s in poll(SystemClock(), _CONNECT_POLL_INTERVAL_S, timeout_s):
            if count == 1 or self._is_closed or self._connect(0) not in _CONNECTING:
                break
            for offset in range(1, count) if elapsed_s >= _HEAD_START_S else ():
                if self._connect(offset) is grpc.ChannelConnectivity.READY:
                    self._current_index = (self._current_index + offset) % count
                    self._responded_at_s = None
                    break
        return min(elapsed_s, timeout_s)

    def _connect(self, offset: int) -> grpc.ChannelConnectivity:
        """Start connecting to a scheduler, counted from the current one; return its state."""
        index = (self._current_index + offset) % len(self._channels)
        return self._channels[index].get_state(try_to_connect=True)

    def _are_all_unreachable(self, started_s: float, tried: Set[int]) -> bool:
        """Return whether every scheduler was tried and none has ever responded."""
        is_late = self._clock.monotonic_s() - started_s >= self._limits.unreachable_s
        return is_late and not self._has_any_responded and len(tried) == len(self._channels)

    async def _call_once[ReplyT: Message](
        self, method: str, request: Message, reply_type: type[ReplyT], timeout_s: float
    ) -> ReplyT:
        if self._is_closed:
            raise Unavailable("the client is closed", retryable=False)
        index = self._current_index
        call: Any = self._channels[index].unary_unary(
            _RPC_PATH_PREFIX + method,
            request_serializer=_serialize,
            response_deserializer=partial(_deserialize, reply_type),
        )
        try:
            reply = await self._await_reply(call(request, timeout=timeout_s), index)
        except grpc.aio.AioRpcError as failure:
            raise self._handle_failure(failure, index) from failure
        self._has_any_responded = True
        if index == self._current_index:
            self._responded_at_s = self._clock.monotonic_s()
        assert isinstance(reply, reply_type)
        return reply

    async def _await_reply(self, call: Any, index: int) -> Any:
        """Await a call's reply, with a connect timeout until a scheduler has responded once.

        Raises:
            DeadlineExceeded: The channel was not connected after `unreachable_s`.
        """
        if self._has_any_responded:
            return await call
        is_silent = False

        def cancel_unless_connected() -> None:
            nonlocal is_silent
            if self._channels[index].get_state() is grpc.ChannelConnectivity.READY:
                self._has_any_responded = True  # connected, only slow
            else:
                is_silent = True
                call.cancel()

        timer = asyncio.get_running_loop().call_later(
            self._limits.unreachable_s, cancel_unless_connected
        )
        try:
            return await call
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if not is_silent or (task is not None and task.cancelling()):
                raise
            if index == self._current_index:
                self.fail_over()
            raise _timeout_error(self._hosts[index]) from None
        finally:
            timer.cancel()

    def _handle_failure(self, failure: grpc.aio.AioRpcError, index: int) -> DrayError:
        """Convert a gRPC failure to a `DrayError`; fail over if it is retryable."""
        error = to_dray_error(failure, self._hosts[index])
        is_silent = error.code in (ErrorCode.UNAVAILABLE, ErrorCode.DEADLINE_EXCEEDED)
        if _error_detail(failure) is not None or not is_silent:
            self._has_any_responded = True
        if error.retryable and index == self._current_index:
            self.fail_over()
        return error

    async def stream[ReplyT: Message](
        self,
        method: str,
        request: Message,
        reply_type: type[ReplyT],
        timeout_s: float | None = None,
    ) -> AsyncGenerator[ReplyT]:
        """Yield the replies of a server-streaming call to one scheduler, without retries.

        Raises:
            DrayError: The call was refused or ended.
        """
        await self._race_connections(self._limits.call_s)
        index = self._current_index
        open_call: Any = self._channels[index].unary_stream(
            _RPC_PATH_PREFIX + method,
            request_serializer=_serialize,
            response_deserializer=partial(_deserialize, reply_type),
        )
        call = open_call(request, timeout=timeout_s)
        try:
            async for reply in call:
                self._has_any_responded = True
                yield reply
        except grpc.aio.AioRpcError as failure:
            raise self._handle_failure(failure, index) from failure
        finally:
            call.cancel()

    async def exchange[ReplyT: Message](
        self,
        method: str,
        requests: Sequence[Message],
        reply_type: type[ReplyT],
        on_reply: Callable[[ReplyT], None] = lambda _: None,
    ) -> list[ReplyT]:
        """Send all requests on a stream and return all replies, with retries and failover.

        The call may last as long as its replies are less than `attempt_s` apart.

        Args:
            method: Name of the call, a write: its first message carries a `request_id`.
            on_reply: Gets each reply at once, also those of attempts that fail.

        Raises:
            DrayError: The call was refused, or timed out.
        """
        limits, extra_s, started_s = self._limits, 0.0, 0.0
        if len(requests) > 1:
            size_bytes = sum(request.ByteSize() for request in requests)
            extra_s = limits.call_s + size_bytes / _ASSUMED_THROUGHPUT_BYTES_PER_S

        async def call_once(timeout_s: float) -> list[ReplyT]:
            nonlocal started_s
            if self._is_closed:
                raise Unavailable("the client is closed", retryable=False)
            index, started_s = self._current_index, self._clock.monotonic_s()
            # If the call has ended before a `write`, gRPC replaces its status by an internal error.
            # A call that begins with its only request keeps the status.
            only, unsent = (requests[0], ()) if len(requests) == 1 else (None, requests)
            call = self.open(method, reply_type, is_reply_stream=True, only_request=only)
            try:
                exchange = self._exchange_once(call, unsent, on_reply, timeout_s)
                replies: list[ReplyT] = await self._await_reply(
                    asyncio.create_task(exchange, name=method), index
                )
            except TimeoutError:
                self.fail_over()
                raise _timeout_error(self._hosts[index]) from None
            except _StatusLostError:
                self.fail_over()
                raise Unavailable(f"{self._hosts[index]} has ended the upload") from None
            except grpc.aio.AioRpcError as failure:
                raise self._handle_failure(failure, index) from failure
            finally:
                call.cancel()
            if index == self._current_index:
                self._responded_at_s = self._clock.monotonic_s()
            return replies

        for _ in range(_LONG_ATTEMPTS_MAX - 1):
            try:
                return await self._call(call_once, is_write=True, extra_s=extra_s)
            except DrayError as error:
                # An attempt that made progress for that long has used up the time for retries.
                was_long = self._clock.monotonic_s() - started_s > 2 * limits.attempt_s + extra_s
                if not (error.retryable and was_long):
                    raise
        return await self._call(call_once, is_write=True, extra_s=extra_s)

    async def _exchange_once(
        self,
        call: Any,
        requests: Sequence[Message],
        on_reply: Callable[[Any], None],
        timeout_s: float,
    ) -> list[Any]:
        replies = []
        async with asyncio.timeout(timeout_s) as timeout:
            if requests:
                await _send_requests(call, requests)
            async for reply in call:
                self._has_any_responded = True
                replies.append(reply)
                on_reply(reply)
                timeout.reschedule(asyncio.get_running_loop().time() + self._limits.attempt_s)
        return replies

    def open[ReplyT: Message](
        self,
        method: str,
        reply_type: type[ReplyT],
        *,
        is_reply_stream: bool,
        only_request: Message | None = None,
    ) -> Any:
        """Open a client-streaming call to the current scheduler; `only_request` also ends it."""
        channel = self._channels[self._current_index]
        open_call: Callable[..., Any] = (
            channel.stream_stream if is_reply_stream else channel.stream_unary
        )
        if only_request is not None:
            assert is_reply_stream
            open_call = channel.unary_stream
        call = open_call(
            _RPC_PATH_PREFIX + method,
            request_serializer=_serialize,
            response_deserializer=partial(_deserialize, reply_type),
        )
        return call() if only_request is None else call(only_request)

    def fail_over(self) -> None:
        """Fail over to the next scheduler."""
        self._current_index = (self._current_index + 1) % len(self._channels)
        self._responded_at_s = None

    async def replace_tls(self, tls: Tls) -> None:
        """Use other certificates for new calls. Streams that are open keep their connections."""
        if tls == self._tls or self._is_closed:
            return
        self._replaced_channels.append(self._channels)
        self._tls, self._channels = tls, [client_channel(host, tls) for host in self._hosts]
        if len(self._replaced_channels) > _REPLACED_CERTIFICATES_MAX:
            for channel in self._replaced_channels.pop(0):
                await channel.close()

    async def close(self) -> None:
        """Close all connections and cancel all calls. Idempotent."""
        self._is_closed = True
        for channel in itertools.chain(self._channels, *self._replaced_channels):
            await channel.close()

    async def _retry[V](self, attempt: Callable[[float], Awaitable[V]], duration_s: float) -> V:
        try:
            return await retry(
                attempt,
                clock=self._clock,
                rng=self._rng,
                duration_s=duration_s,
                backoff=_RETRY_BACKOFF,
            )
        except (Unavailable, DeadlineExceeded) as error:
            raise self._error_after_retries(error) from error

    def _error_after_retries(self, error: DrayError) -> DrayError:
        if self._has_any_responded:
            return error
        addresses = ", ".join(map(str, self._hosts))
        return Unavailable(
            f"no scheduler responds at {addresses}",
            retryable=False,
            hint="check --host or DRAY_HOST, and that a scheduler runs there"
            + ("" if all(is_loopback(host.host) for host in self._hosts) else _FIREWALL_HINT),
            context=dict(error.context),
        )


async def _send_requests(call: Any, requests: Sequence[Message]) -> None:
    """Send requests until the server responds with its headers."""
    early_response = asyncio.create_task(call.initial_metadata())
    try:
        # The call has ended; reading it raises the cause.
        with contextlib.suppress(grpc.aio.UsageError, asyncio.InvalidStateError):
            for request in requests:
                if early_response.done():
                    break
                await call.write(request)
            await call.done_writing()
    except grpc.aio.AioRpcError as failure:
        if failure.code() is not grpc.StatusCode.INTERNAL:
            raise
        raise _StatusLostError from failure
    finally:
        early_response.cancel()
        await asyncio.wait({early_response})


def to_dray_error(failure: grpc.aio.AioRpcError, host: HostPort) -> DrayError:
    """Convert a gRPC failure to a `DrayError` that names the scheduler."""
    detail = _error_detail(failure)
    error = error_from_proto(failure.code().value[0], failure.details() or "", detail)
    # A scheduler that stops cancels the calls that are still open.
    if detail is None and error.code in (ErrorCode.UNAVAILABLE, ErrorCode.CANCELLED):
        return Unavailable(f"{host}: {error.message}", context={"scheduler": str(host)})
    if detail is None and error.code is ErrorCode.DEADLINE_EXCEEDED:
        return _timeout_error(host)
    if detail is None and failure.code() is grpc.StatusCode.UNKNOWN:
        return InternalError(
            f"{host}: {error.message}",
            hint="this is a bug in dray; the scheduler's log has details",
        )
    if detail is None and error.code is ErrorCode.UNIMPLEMENTED:
        return Unimplemented(
            f"the scheduler at {host} does not support this call",
            hint="it runs an older version of dray: upgrade it",
        )
    has_no_message = type(error) in (DrayError, InternalError) and not error.message
    return DrayError(f"{host}: {error.code.name}", code=error.code) if has_no_message else error


def _timeout_error(host: HostPort) -> DeadlineExceeded:
    return DeadlineExceeded(f"{host} did not respond in time", context={"scheduler": str(host)})


def _error_detail(failure: grpc.aio.AioRpcError) -> bytes | None:
    """Return the `ErrorDetail` of a failure; None if no scheduler produced it."""
    for key, value in failure.trailing_metadata() or ():
        if key == ERROR_DETAIL_KEY and isinstance(value, bytes):
            return value
    return None


def _as_retryable(error: DrayError) -> DrayError:
    return type(error)(
        error.message, code=error.code, retryable=True, hint=error.hint, context=error.context
    )


def _serialize(message: Message) -> bytes:
    return message.SerializeToString()


def _deserialize[ReplyT: Message](reply_type: type[ReplyT], data: bytes) -> ReplyT:
    """Parse a reply, and report its warnings; gRPC calls this in the context of the caller."""
    reply = reply_type.FromString(data)
    for holder in (reply, getattr(reply, "part", None)):  # a large response comes in parts
        report_warnings(getattr(getattr(holder, "header", None), "warnings", ()))
    saved: Any = getattr(reply, "saved", None)
    if getattr(saved, "warning", ""):  # one call may save several volumes
        report_warnings([": ".join(filter(None, (saved.backup.volume, saved.warning)))])
    return reply
