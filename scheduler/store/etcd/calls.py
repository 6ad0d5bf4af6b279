"""Sends requests to etcd, with timeouts, failover between servers and safe retries.

One server is used until it fails, then the next. Only this module decides whether a request may be
retried: a read or an idempotent write always, any other write only if it was provably not applied.
So a call first waits for its connection: a failure there proves that nothing was sent.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import itertools
import random
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Final

import grpc
from google.protobuf.message import Message

from dray.addresses import HostPort
from dray.daemon.log import Logger
from dray.errors import (
    AmbiguousWrite,
    DeadlineExceeded,
    DrayError,
    PermissionDenied,
    Unavailable,
)
from dray.scheduler.store.etcd.messages import FailureKind, classify_failure, refusal_error
from dray.scheduler.store.etcdpb import etcd_pb2 as pb
from dray.tls import ETCD_PINGS, Tls, client_channel
from dray.utils.backoff import Backoff
from dray.utils.grpc_text import describe_grpc_failure

# The largest response is to a conflict: 128 compared keys of at most 1.5 MiB each.
RESPONSE_BYTES_MAX: Final = 256 * 1_048_576
# Connect timeout in the first pass over the servers, doubled in each further pass, so that a dead
# host does not delay the next one. Connecting continues in the background.
_FIRST_CONNECT_TIMEOUT_S: Final = 0.4
_ASSUMED_WRITE_BYTES_PER_S: Final = (
    1_048_576  # assumed minimum throughput, which extends a write's timeout
)
# Servers without a leader reject calls at once, so the retry must follow an election closely.
_RETRY_BACKOFF: Final = Backoff(first_s=0.05, max_s=0.25)
# Makes a server without a leader reject the call at once instead of blocking.
_REQUIRE_LEADER_METADATA: Final = (("hasleader", "true"),)
_READY: Final = grpc.ChannelConnectivity.READY
_FAILED_STATES: Final = (
    grpc.ChannelConnectivity.TRANSIENT_FAILURE,
    grpc.ChannelConnectivity.SHUTDOWN,
)


@dataclass(frozen=True, slots=True)
class EtcdTimeouts:
    """The timeouts of calls to etcd, in seconds.

    Attributes:
        call_s: One `Store` call, over all servers and attempts.
        attempt_s: One attempt that can be retried on another server. A shorter one detects a hung
            server sooner; too short gives up on a busy one.
        write_s: A write that is not retried. One in flight during an etcd election (1 to 2 s) is
            never answered, so waiting longer is useless; a shorter timeout reports writes as
            ambiguous that a slow disk is still processing.
        idempotent_write_s: The first attempts of an idempotent write: one sent to a dead leader is
            never answered, and etcd elects a new one in 1 to 2 s. It grows with the size of the
            write, and doubles after each pass over the servers, for slow disks.
        all_unreachable_s: One call while no server accepts connections. Each server is tried once.
        connect_s: Connecting to a server.
        retry_backoff: The backoff after each pass in which every server has failed.
    """

    call_s: float = 7.0
    attempt_s: float = 2.0
    write_s: float = 3.0
    idempotent_write_s: float = 0.5
    all_unreachable_s: float = 2.0
    connect_s: float = 2.0
    retry_backoff: Backoff = _RETRY_BACKOFF

    def __post_init__(self) -> None:
        """Check that the limits fit into one another."""
        assert 0 < self.attempt_s <= self.call_s
        assert 0 < self.write_s <= self.call_s
        assert self.idempotent_write_s > 0
        assert self.all_unreachable_s > 0
        assert 0 < self.connect_s <= self.call_s


@dataclass(frozen=True, slots=True)
class EtcdMethod[Q: Message, A: Message]:
    """One method of etcd's API.

    Attributes:
        path: "/etcdserverpb.KV/Range" …; written by hand, since our messages are not in etcd's
            package.
        response_type: The class of its responses.
    """

    path: str
    response_type: type[A]


@dataclass(frozen=True, slots=True)
class EtcdCredentials:
    """A user of etcd; the password never shows in `repr` or logs."""

    user: str
    password: str

    def __repr__(self) -> str:
        """Return the user only."""
        return f"Login(user={self.user!r}, password=<hidden>)"


_AUTHENTICATE_METHOD: Final[EtcdMethod[pb.AuthenticateRequest, pb.AuthenticateResponse]] = (
    EtcdMethod("/etcdserverpb.Auth/Authenticate", pb.AuthenticateResponse)
)


class CallEffect(enum.Enum):
    """The effect of a call on the store, which decides whether it may be retried."""

    READ_ONLY = 1  # a read, or a call whose effect need not be known
    IDEMPOTENT_WRITE = 2  # an idempotent write
    NON_IDEMPOTENT_WRITE = 3  # a write that must not be applied twice


class NotApplied(Exception):
    """An attempt failed; its request was provably not applied."""


class OutcomeUnknown(Exception):
    """An attempt failed; its request may have been applied."""


def classify_rpc_error(
    err: grpc.aio.AioRpcError, address: HostPort
) -> NotApplied | OutcomeUnknown | DrayError:
    """Convert a gRPC failure to the exception that classifies it."""
    details = err.details() or ""
    match classify_failure(err.code(), details):
        case FailureKind.NOT_APPLIED:
            return NotApplied(f"{address}: {describe_grpc_failure(details)}")
        case FailureKind.OUTCOME_UNKNOWN:
            return OutcomeUnknown(f"{address}: {describe_grpc_failure(details) or err.code().name}")
        case FailureKind.REFUSED:
            return refusal_error(err.code(), details)


class EtcdEndpoint:
    """One server of etcd: its `address` and the channel to it."""

    def __init__(
        self, address: HostPort, channel: grpc.aio.Channel, token: Callable[[], str] = str
    ) -> None:
        self.address = address
        self._channel = channel
        self._token = token

    async def wait_until_connected(self, connect_s: float) -> None:
        """Wait until the channel is connected.

        Raises:
            NotApplied: The connection failed or timed out.
        """
        state = self._channel.get_state(try_to_connect=True)
        if state is _READY:
            return
        try:
            async with asyncio.timeout(connect_s):
                while state is not _READY:
                    if state in _FAILED_STATES:
                        raise NotApplied(f"{self.address}: no connection")
                    await self._channel.wait_for_state_change(state)
                    state = self._channel.get_state(try_to_connect=True)
        except TimeoutError as err:
            raise NotApplied(f"{self.address}: no connection in {connect_s:g} s") from err
        except grpc.aio.UsageError as err:
            raise NotApplied(f"{self.address}: the store was closed") from err

    async def call_unary[Q: Message, A: Message](
        self, method: EtcdMethod[Q, A], request: Q, timeout_s: float, *, needs_leader: bool = True
    ) -> A:
        """Make one attempt at one call; with `needs_leader` it fails at once when there is none.

        Raises:
            grpc.aio.AioRpcError: It failed.
        """
        call = self._channel.unary_unary(
            method.path,
            request_serializer=_serialize,
            response_deserializer=method.response_type.FromString,
        )
        metadata = self._build_metadata(needs_leader=needs_leader)
        response: A = await call(request, timeout=timeout_s, metadata=metadata)
        return response

    def open_bidi_stream[Q: Message, A: Message](
        self, method: EtcdMethod[Q, A], timeout_s: float | None = None
    ) -> grpc.aio.StreamStreamCall[Q, A]:
        """Open a bidirectional stream, without a timeout unless one is given."""
        call: grpc.aio.StreamStreamMultiCallable[Q, A] = self._channel.stream_stream(
            method.path,
            request_serializer=_serialize,
            response_deserializer=method.response_type.FromString,
        )
        return call(timeout=timeout_s, metadata=self._build_metadata(needs_leader=True))

    def call_server_streaming[Q: Message, A: Message](
        self, method: EtcdMethod[Q, A], request: Q
    ) -> grpc.aio.UnaryStreamCall[Q, A]:
        """Make a server-streaming call, without a timeout."""
        call: grpc.aio.UnaryStreamMultiCallable[Q, A] = self._channel.unary_stream(
            method.path,
            request_serializer=_serialize,
            response_deserializer=method.response_type.FromString,
        )
        return call(request, metadata=self._build_metadata(needs_leader=True))

    def _build_metadata(self, *, needs_leader: bool) -> tuple[tuple[str, str], ...]:
        token = self._token()
        login = (("token", token),) if token else ()
        return (*_REQUIRE_LEADER_METADATA, *login) if needs_leader else login

    async def close(self) -> None:
        """Close the connection, cancelling its calls."""
        await self._channel.close()


def _serialize(message: Message) -> bytes:
    return message.SerializeToString()


class EtcdEndpointPool:
    """All servers of one etcd cluster.

    Attributes:
        timeouts: Timeouts.
        log: Gets a line for every failure that is retried.
        endpoints: One for each address.
    """

    def __init__(
        self,
        addresses: Sequence[HostPort],
        tls: Tls | None,
        *,
        insecure: bool,
        rng: random.Random,
        limits: EtcdTimeouts,
        log: Logger,
        login: EtcdCredentials | None = None,
    ) -> None:
        assert addresses, "etcd needs at least one address"
        self.timeouts = limits
        self.log = log
        self._closed = asyncio.Event()
        self._login = login
        self._token = ""
        self._tls = tls
        self._insecure = insecure
        self.endpoints = tuple(map(self._endpoint, addresses))
        self._retired_endpoints: list[
            EtcdEndpoint
        ] = []  # with earlier certificates; watches may still use them
        self._rng = rng
        self._current_index = 0

    def _endpoint(self, address: HostPort) -> EtcdEndpoint:
        channel = client_channel(
            address,
            self._tls,
            insecure=self._insecure,
            message_bytes_max=RESPONSE_BYTES_MAX,
            pings=ETCD_PINGS,
        )
        return EtcdEndpoint(address, channel, lambda: self._token)

    async def set_addresses(self, addresses: Sequence[HostPort]) -> None:
        """Replace the list of servers; calls in flight to a removed one fail."""
        assert addresses, "etcd needs at least one address"
        known = {endpoint.address: endpoint for endpoint in self.endpoints}
        current = self.current
        self.endpoints = tuple(
            known.get(address) or self._endpoint(address) for address in addresses
        )
        self._current_index = self.endpoints.index(current) if current in self.endpoints else 0
        for address, endpoint in known.items():
            if address not in addresses:
                await endpoint.close()

    def set_tls(self, tls: Tls) -> None:
        """Use new certificates for new connections; calls in flight are unaffected."""
        self._tls = tls
        self._retired_endpoints += self.endpoints
        self.endpoints = tuple(self._endpoint(endpoint.address) for endpoint in self.endpoints)

    @property
    def is_closed(self) -> bool:
        """Whether `close` was called."""
        return self._closed.is_set()

    @property
    def current(self) -> EtcdEndpoint:
        """The server to ask next; the first address until it fails."""
        return self.endpoints[self._current_index]

    def fail_over_from(self, endpoint: EtcdEndpoint) -> None:
        """Switch from a failed server to the next one, unless that has happened already."""
        if endpoint is self.current:
            self._current_index = (self._current_index + 1) % len(self.endpoints)

    def backoff_delay_s(self, failures: int) -> float:
        """Return the backoff after consecutive failures: 0 within a pass over the servers."""
        rounds, within = divmod(failures, len(self.endpoints))
        if within or not rounds:
            return 0.0
        return self.timeouts.retry_backoff.delay_s(rounds, self._rng)

    async def sleep_unless_closed(self, pause_s: float) -> None:
        """Wait, or return early when the client is closed."""
        if pause_s:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    await self._closed.wait()

    async def call_unary[Q: Message, A: Message](
        self, method: EtcdMethod[Q, A], request: Q, effect: CallEffect
    ) -> A:
        """Call a method at one server after another; raises what `call_with_failover` raises."""
        attempt_counter = itertools.count()

        async def attempt(endpoint: EtcdEndpoint, left_s: float) -> A:
            timeout_s = self._attempt_timeout_s(effect, next(attempt_counter), request.ByteSize())
            return await endpoint.call_unary(method, request, min(left_s, timeout_s))

        return await self.call_with_failover(attempt, what=method.path, effect=effect)

    async def call_one_server[Q: Message, A: Message](
        self, endpoint: EtcdEndpoint, method: EtcdMethod[Q, A], request: Q, timeout_s: float
    ) -> A:
        """Make one attempt at a call that concerns this server itself.

        Raises:
            NotApplied: The server is unreachable, or has no leader.
            OutcomeUnknown: The connection was lost, or the call timed out.
            DrayError: etcd refused it.
        """
        await endpoint.wait_until_connected(self.timeouts.connect_s)
        return await self._run_attempt(
            lambda server, left_s: server.call_unary(method, request, left_s), endpoint, timeout_s
        )

    def _attempt_timeout_s(
        self, effect: CallEffect, previous_attempts: int, size_bytes: int
    ) -> float:
        """Return the timeout of an attempt, given the number of earlier ones."""
        match effect:
            case CallEffect.READ_ONLY:
                return self.timeouts.attempt_s
            case CallEffect.IDEMPOTENT_WRITE:
                first_s = self.timeouts.idempotent_write_s + size_bytes / _ASSUMED_WRITE_BYTES_PER_S
                return first_s * 2.0 ** (previous_attempts // len(self.endpoints))
            case CallEffect.NON_IDEMPOTENT_WRITE:
                return self.timeouts.write_s

    async def call_with_failover[T](
        self,
        attempt: Callable[[EtcdEndpoint, float], Awaitable[T]],
        *,
        what: str,
        effect: CallEffect,
    ) -> T:
        """Try one server after another until an attempt succeeds or `timeouts.call_s` is over.

        Args:
            attempt: One attempt at a connected server, given the seconds that are left.
            what: Name of the call, for messages.
            effect: Its effect on the store, which decides whether it is retried after a lost
                response.

        Raises:
            AmbiguousWrite: It is a write, and may have been applied.
            Unavailable: No server could be reached, or the store was closed. Nothing was changed.
                Raised after `timeouts.all_unreachable_s` when no server accepted a connection.
            DeadlineExceeded: A server was reached and did not answer a read.
        """
        clock = asyncio.get_running_loop().time
        start_s = clock()
        deadline_s = start_s + self.timeouts.call_s
        unreachable_at_s = start_s + min(self.timeouts.all_unreachable_s, self.timeouts.call_s)
        is_reached = False
        failures = 0
        is_lost = False
        while True:
            endpoint = self.current
            try:
                if self.is_closed:
                    raise NotApplied("the store is closed")
                connect_s = _FIRST_CONNECT_TIMEOUT_S * 2.0 ** (failures // len(self.endpoints))
                remaining_s = deadline_s - clock()
                await endpoint.wait_until_connected(
                    min(self.timeouts.connect_s, connect_s, remaining_s)
                )
                is_reached = True
                return await self._run_attempt(attempt, endpoint, deadline_s - clock())
            except (NotApplied, OutcomeUnknown) as err:
                self.fail_over_from(endpoint)
                failures += 1
                is_lost = is_lost or isinstance(err, OutcomeUnknown)
                pause_s = self.backoff_delay_s(failures)
                is_unreachable = not is_reached and failures >= len(self.endpoints)
                is_last = clock() + pause_s >= (unreachable_at_s if is_unreachable else deadline_s)
                if (
                    is_last
                    or self.is_closed
                    or (is_lost and effect is CallEffect.NON_IDEMPOTENT_WRITE)
                ):
                    raise _final_error(what, effect, failures, err, is_lost=is_lost) from err
                await self.sleep_unless_closed(pause_s)

    async def _run_attempt[T](
        self,
        attempt: Callable[[EtcdEndpoint, float], Awaitable[T]],
        endpoint: EtcdEndpoint,
        remaining_s: float,
    ) -> T:
        try:
            await self.log_in(endpoint, remaining_s)
            return await attempt(endpoint, remaining_s)
        except grpc.aio.AioRpcError as err:
            if self._is_token_expired(err):
                self._token = ""
                raise NotApplied(f"{endpoint.address}: the auth token has expired") from err
            raise classify_rpc_error(err, endpoint.address) from err
        except asyncio.CancelledError as err:
            if is_task_cancelled():
                raise
            # The store was closed, or this server was removed from the cluster.
            raise OutcomeUnknown(f"{endpoint.address}: the connection was closed") from err

    async def log_in(self, endpoint: EtcdEndpoint, left_s: float, *, afresh: bool = False) -> None:
        """Get an auth token for later calls, if there is a user and no token yet.

        Args:
            endpoint: A connected server; the token is good at all of them.
            left_s: How long it may take.
            afresh: Replace the token: it may have expired, and the next call would not tell.

        Raises:
            PermissionDenied: The user name or password is wrong.
            grpc.aio.AioRpcError: The call failed otherwise.
        """
        if self._login is None or (self._token and not afresh):
            return
        request = pb.AuthenticateRequest(name=self._login.user, password=self._login.password)
        self._token = ""  # with an expired token even this call fails
        try:
            response = await endpoint.call_unary(
                _AUTHENTICATE_METHOD, request, min(left_s, self.timeouts.attempt_s)
            )
        except grpc.aio.AioRpcError as err:
            if err.code() is grpc.StatusCode.INVALID_ARGUMENT:
                raise PermissionDenied(
                    f"etcd refused the user {self._login.user!r}: {err.details()}",
                    hint="check etcd_user and etcd_password",
                ) from err
            raise
        self._token = response.token

    def _is_token_expired(self, err: grpc.aio.AioRpcError) -> bool:
        """Return whether a call was refused because of its token, and so not applied."""
        is_old = "revision of auth store is old" in (err.details() or "")
        return self._login is not None and (is_old or err.code() is grpc.StatusCode.UNAUTHENTICATED)

    async def close(self) -> None:
        """Close all connections, cancelling their calls."""
        self._closed.set()
        for endpoint in (*self.endpoints, *self._retired_endpoints):
            await endpoint.close()


def is_task_cancelled() -> bool:
    """Return whether the running task was cancelled, and not only the call that it waits for."""
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


def _final_error(
    what: str, effect: CallEffect, failures: int, last: Exception, *, is_lost: bool
) -> DrayError:
    """Return the error of a call whose attempts have all failed."""
    text = f"{what}: {last} (attempt {failures})"
    if not is_lost:
        return Unavailable(text)
    if effect is CallEffect.READ_ONLY:
        return DeadlineExceeded(text)
    return AmbiguousWrite(text, hint="read, then decide whether to write again")
