"""Middleware for all RPCs: header checks, authorization, logging, forwarding and error mapping.

A call that needs the leader's in-memory state is forwarded to the leader, once, with a deadline. If
that fails, a read is served from the store, with all observed state reported as *unknown*.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NoReturn

import grpc
from google.protobuf.message import Message

from dray.access.identity import Identity, IdentityKind
from dray.addresses import HostPort
from dray.api.v1 import cluster_pb2
from dray.convert import (
    ERROR_DETAIL_KEY,
    MESSAGE_BYTES_MAX,
    error_from_proto,
    error_to_proto,
    to_proto,
)
from dray.daemon.log import SummaryLogLine, log_summary_line
from dray.errors import (
    AmbiguousWrite,
    DeadlineExceeded,
    DrayError,
    ErrorCode,
    FailedPrecondition,
    InternalError,
    InvalidRequest,
    NotLeader,
    PermissionDenied,
    ResourceExhausted,
    Unavailable,
)
from dray.model import SlotKey
from dray.names import ID_BYTES, TaskId, id_bytes, id_text
from dray.scheduler.access.callers import read_peer_host
from dray.scheduler.access.core.lost_rights import has_lost_rights
from dray.scheduler.access.core.permissions import Caller, authorize
from dray.scheduler.access.stream_guard import guard_stream
from dray.scheduler.api.audit import extract_request_fields, extract_task_fields
from dray.scheduler.api.response_filter import filter_errors, filter_response
from dray.scheduler.nodes.relays import RELAY_TENANT
from dray.scheduler.nodes.roles import scheduler_hosts
from dray.scheduler.state.core.etcd_servers import etcd_disk_full_message
from dray.scheduler.state.core.interfaces import LeaderInfo
from dray.scheduler.state.environment import (
    ApiEnvironment,
    HandlerResult,
    StateProvider,
    response_header,
)
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import Role

__all__ = [
    "FORWARD_TIMEOUT_S",
    "ChannelFactory",
    "RpcMiddleware",
    "UnaryRpc",
    "abort_call",
    "authorize_project",
    "error_from_leader",
    "forward_requests",
    "get_caller_address",
    "get_current_caller",
    "send_response_headers",
]

FORWARD_TIMEOUT_S: Final = 3.0  # a new leader is elected within the lease TTL of 5 s
_METHOD_PREFIX: Final = "/dray.api.v1.ClusterService/"
_CHANNELS_MAX: Final = 16  # to former leaders; then all are closed
_STORE_UNAVAILABLE_ERRORS: Final = (
    Unavailable,
    DeadlineExceeded,
    AmbiguousWrite,
)  # it cannot say why itself
_QUORUM_HINT: Final = (
    "if most managers are down, `dray status` shows it: start them, or if they are permanently "
    "lost, run `dray recover-quorum` on a remaining one"
)
_VERSION_PARTS_MAX: Final = 4
_UPLOAD_SETTLE_S: Final = 0.1
_UPLOAD_STOP_TIMEOUT_S: Final = 2.0
_PROJECT_FIELD_PATHS: Final = (  # where requests name their project
    ("project",),
    ("query", "project"),
    ("start", "target", "project"),
    ("options", "target", "project"),
    ("options", "volume", "project"),
    ("target", "target", "project"),
)
# The authorized caller of the RPC that this task handles. gRPC runs each call in its own task.
_CALLER: Final = ContextVar[Caller]("caller")
_CALLER_ADDRESS: Final = ContextVar[str]("caller address", default="")
_PROJECT_AUTHORIZER: Final = ContextVar[Callable[[str], None]]("project authorizer")
# The checks to repeat while this task's stream is open; unset in unary calls.
_RECHECKS: Final = ContextVar[list[Callable[[], None]]]("rechecks")

ChannelFactory = Callable[[HostPort], grpc.aio.Channel]
"""Opens a channel to another scheduler, with this one's certificates."""


@dataclass(frozen=True, slots=True)
class UnaryRpc:
    """A unary RPC.

    Attributes:
        method: Its name.
        handler: Handles it on this scheduler.
        prefers_leader: Its response includes state that only the leader has.
        needs_leader: Without a leader it fails, instead of returning a partial response.
        forward_timeout_s: The timeout when it is forwarded to the leader.
        authorizes_project: Its handler calls `authorize_project`. It is never forwarded, because
            the leader takes a forwarded call as authorized.
    """

    method: str
    handler: Callable[[Any], Awaitable[HandlerResult]]
    prefers_leader: bool = False
    needs_leader: bool = False
    forward_timeout_s: float = FORWARD_TIMEOUT_S
    authorizes_project: bool = False


class RpcMiddleware:
    """Checks, logs and forwards the RPCs of one scheduler, and maps their errors."""

    def __init__(
        self, environment: ApiEnvironment, states: StateProvider, channel_to: ChannelFactory
    ) -> None:
        """Store the dependencies; `channel_to` opens channels to other schedulers."""
        self._environment = environment
        self._states = states
        self._open_channel = channel_to
        self._channels: dict[HostPort, grpc.aio.Channel] = {}
        self._old_channels: dict[
            HostPort, grpc.aio.Channel
        ] = {}  # calls in flight on these continue
        self._channel_certificate = b""  # the certificate that `_channels` were opened with

    async def close(self) -> None:
        """Close the channels to other schedulers."""
        channels = [*self._channels.values(), *self._old_channels.values()]
        self._channels, self._old_channels = {}, {}
        for channel in channels:
            await channel.close()

    async def handle_unary(self, call: UnaryRpc, request: Any, context: Any) -> Message:
        """Handle a unary call, or abort it with an `ErrorDetail`."""
        environment, is_forwarding = self._environment, False
        try:
            with self.authorize_and_log(call.method, request, context):
                leader = environment.remote_leader()
                if call.needs_leader and leader is None and not environment.is_leader:
                    raise NotLeader("there is no leader", hint="try again in a moment")
                wants_leader = call.prefers_leader or call.needs_leader or _is_dry_run(request)
                if wants_leader and leader is not None and not call.authorizes_project:
                    is_forwarding = True
                    forwarded = await self._forward_to_leader(call, request, leader)
                    is_forwarding = False
                    if forwarded is not None:
                        return forwarded
                await self._states.update_index()
                result = await call.handler(request)
                return _fit_message_limit(self.build_response(call.method, result))
        except DrayError as error:
            is_local_failure = not is_forwarding and not environment.is_leader
            if (
                environment.has_managed_etcd
                and is_local_failure
                and isinstance(error, (*_STORE_UNAVAILABLE_ERRORS, NotLeader))
            ):
                error.hint = "; ".join(filter(None, (error.hint, _QUORUM_HINT)))
            if isinstance(error, _STORE_UNAVAILABLE_ERRORS):
                full = await asyncio.to_thread(environment.host_if_etcd_disk_full)
                if full:
                    error.hint = etcd_disk_full_message(full, is_own=environment.has_managed_etcd)
            await abort_call(context, error)

    async def handle_stream(
        self,
        serve: Callable[[Any, Any], Awaitable[Message | None]],
        request: Any,
        context: Any,
        *,
        is_upload: bool,
    ) -> Message | None:
        """Run a streaming call, and abort it when its caller loses rights."""
        rechecks: list[Callable[[], None]] = []  # filled by `authorize_and_log`
        _RECHECKS.set(rechecks)

        def recheck() -> None:
            for check in rechecks:
                check()

        try:
            async with guard_stream(recheck):
                return await serve(request, context)
        except DrayError as error:
            if is_upload:
                await _stop_upload(context)
            await abort_call(context, error)

    def build_response(self, method: str, answer: HandlerResult) -> Message:
        """Return the reply to a call, with its header."""
        header = response_header(
            self._environment,
            answer.state.snapshot,
            is_observed=answer.state.leader_state is not None,
            warnings=answer.warnings,
        )
        reply = dataclasses.replace(answer.reply, header=header)
        reply_type: type[Message] = getattr(cluster_pb2, f"{method}Response")
        return to_proto(reply, reply_type)

    @contextlib.contextmanager
    def authorize_and_log(
        self, method: str, request: Any, context: Any
    ) -> Iterator[SummaryLogLine]:
        """Authorize a call and check its header, and log one line when it ends.

        A stream is also logged when it opens, and is authorized again for as long as it is open.

        Raises:
            PermissionDenied: The caller may not make this call.
            DrayError: The client means another cluster, or is too old.
        """
        fields = extract_request_fields(request, project_of_request(request))
        environment = self._environment
        with log_summary_line(
            environment.log,
            "call",
            environment.clock,
            method=method,
            peer=_peer_address(context),
            **fields,
        ) as line:
            caller = self._authenticate(request, context, line)
            # A scheduler that forwards a call has already logged its user.
            if (identity := caller.identity) and identity.kind is not IdentityKind.SCHEDULER:
                line.add(user=identity.name, **(caller.key_login or {}))
            is_from_task = caller.task_access is not None
            line.is_routine = is_from_task and method == "GetClusterInfo"  # polled by its socket
            line.add(**extract_task_fields(request, self._find_slot, is_from_task=is_from_task))
            header = request.header
            _check_header(environment.mirror.snapshot, header.cluster_id, header.version)
            _authorize_request(caller, method, request)
            _CALLER.set(caller)
            _CALLER_ADDRESS.set(read_peer_host(context))

            def authorize_late(project: str) -> None:
                line.fields["project"] = project
                authorize(self._authenticate(request, context, line), method, project)

            _PROJECT_AUTHORIZER.set(authorize_late)
            if (rechecks := _RECHECKS.get(None)) is not None:
                environment.log.info("stream opened", **line.fields)
                if _is_scheduler(caller):
                    opener = self._find_forwarded_user(request) or caller
                    identify = partial(self._identify_forwarded, opener, request, context, line)
                else:
                    opener, identify = caller, partial(self._authenticate, request, context, line)
                if opener.user and opener.user.role is Role.TENANT:
                    RELAY_TENANT.set(opener.user.name)
                rechecks.append(partial(self._reauthorize, opener, identify, method, request, line))
            with filter_errors(caller, lambda: environment.mirror.snapshot):
                yield line

    def _authenticate(self, request: Any, context: Any, line: SummaryLogLine) -> Caller:
        authenticator = self._environment.authenticator
        if authenticator is None:
            return Caller()
        try:
            return authenticator.authenticate_request(request, context)
        except PermissionDenied as error:
            if name := error.context.get("caller"):
                line.fields.setdefault("user", name)
            raise

    def _reauthorize(
        self,
        opener: Caller,
        identify: Callable[[], Caller],
        method: str,
        request: Any,
        line: SummaryLogLine,
    ) -> None:
        """Raise PermissionDenied if a stream's caller has fewer rights than when it was opened."""
        try:
            caller = identify()
            _authorize_request(caller, method, request)
            # Responses are filtered by the opener's rights, so being authorized is not enough.
            if opener.user and caller.user and has_lost_rights(opener.user, caller.user):
                raise PermissionDenied(
                    f"the rights of {opener.user.name} were reduced while this call was open",
                    hint="run the command again; `dray whoami` shows your rights",
                )
        except PermissionDenied as error:
            self._environment.log.warning("stream revoked", **line.fields, reason=error.message)
            raise

    def _identify_forwarded(
        self, opener: Caller, request: Any, context: Any, line: SummaryLogLine
    ) -> Caller:
        """Return the current rights of the user whose stream another scheduler forwards."""
        snapshot = self._environment.mirror.snapshot
        # A running manager keeps its connections during a CA rotation, with the old certificate.
        if read_peer_host(context) not in scheduler_hosts(snapshot):
            self._authenticate(request, context, line)
        return self._find_forwarded_user(request) or opener

    def _find_forwarded_user(self, request: Any) -> Caller | None:
        """Return the user for whom another scheduler calls.

        The leader rechecks that user too, since the other scheduler may be cut off from the store.
        """
        identity = Identity.parse(request.header.caller)
        if identity is None or identity.kind is not IdentityKind.USER:
            return None
        return Caller(identity, self._environment.mirror.snapshot.users.get(identity.name))

    def _find_slot(self, task_id: TaskId) -> SlotKey | None:
        return self._states.current().task_index.slot_of(task_id)

    async def filter_for_caller(self, response: Message, context: Any) -> Message:
        """Return a response without what the caller may not see; the call must be authorized."""
        try:
            filter_response(response, _CALLER.get(), self._environment.mirror.snapshot)
        except DrayError as error:
            await abort_call(context, error)
        return response

    # --- the leader ---

    async def _forward_to_leader(
        self, call: UnaryRpc, request: Any, leader: LeaderInfo
    ) -> Message | None:
        """Return the leader's response; None: it does not respond, and the call needs no leader.

        Raises:
            DrayError: The leader refused, or does not answer a call that needs it.
        """
        if request.header.forwarded_by:
            if call.needs_leader:
                raise self._not_leader_error(leader)
            return None
        try:
            return await self.call_leader(call.method, request, call.forward_timeout_s, leader)
        except DrayError as error:
            if error.retryable and not call.needs_leader:
                return None
            raise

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
        reply_type: type[Message] = getattr(cluster_pb2, f"{method}Response")
        open_call: Any = self.get_channel(leader.address).unary_unary(
            _METHOD_PREFIX + method,
            request_serializer=_serialize,
            response_deserializer=reply_type.FromString,
        )
        try:
            reply: Message = await open_call(self.mark_forwarded(request), timeout=timeout_s)
        except grpc.aio.AioRpcError as failure:
            raise error_from_leader(failure) from failure
        return reply

    def mark_forwarded(self, request: Any) -> Any:
        """Return a request marked as forwarded, so that the leader does not forward it again."""
        marked = type(request)()
        marked.CopyFrom(request)
        marked.header.forwarded_by = id_bytes(self._environment.scheduler_id)
        return marked

    def get_channel(self, address: HostPort) -> grpc.aio.Channel:
        """Return the channel to another scheduler."""
        issuer = self._environment.certificates
        certificate = issuer.client_tls().cert if issuer else b""
        if (
            certificate != self._channel_certificate
        ):  # a channel that reconnects would present the old one
            self._channel_certificate = certificate
            self._old_channels, self._channels = self._channels, {}
        channel = self._channels.get(address)
        if channel is None:
            if len(self._channels) >= _CHANNELS_MAX:
                self._channels.clear()
            channel = self._channels[address] = self._open_channel(address)
        return channel

    def open(self, address: HostPort, method: str, *, is_reply_stream: bool) -> Any:
        """Open a client-streaming call to another scheduler."""
        channel = self.get_channel(address)
        make: Any = channel.stream_stream if is_reply_stream else channel.stream_unary
        reply_type: type[Message] = getattr(cluster_pb2, f"{method}Response")
        return make(
            _METHOD_PREFIX + method,
            request_serializer=_serialize,
            response_deserializer=reply_type.FromString,
        )()

    async def forward_bidirectional(
        self, method: str, first: Any, requests: AsyncIterator[Any], leader: LeaderInfo
    ) -> AsyncIterator[Any]:
        """Forward a stream of requests to the leader, and yield its replies.

        Raises:
            DrayError: The leader refused, or was lost.
        """
        call = self.open(leader.address, method, is_reply_stream=True)
        pump = asyncio.create_task(
            forward_requests(first, requests, call), name="forwarded requests"
        )
        try:
            async for reply in call:
                yield reply
        except grpc.aio.AioRpcError as failure:
            raise error_from_leader(failure) from failure
        finally:
            call.cancel()
            pump.cancel()
            await asyncio.wait({pump})

    async def stream_from_leader(
        self, method: str, request: Any, leader: LeaderInfo
    ) -> AsyncIterator[Any]:
        """Yield the leader's replies to a call with one request.

        Raises:
            DrayError: The leader refused, or was lost.
        """
        reply_type: type[Message] = getattr(cluster_pb2, f"{method}Response")
        open_call: Any = self.get_channel(leader.address).unary_stream(
            _METHOD_PREFIX + method,
            request_serializer=_serialize,
            response_deserializer=reply_type.FromString,
        )
        call = open_call(self.mark_forwarded(request))
        try:
            async for reply in call:
                yield reply
        except grpc.aio.AioRpcError as failure:
            raise error_from_leader(failure) from failure
        finally:
            call.cancel()

    def _not_leader_error(self, leader: LeaderInfo) -> NotLeader:
        return NotLeader(
            "this scheduler is no longer the leader",
            hint="try again",
            context={"leader": str(leader.address)},
        )


def _is_scheduler(caller: Caller) -> bool:
    return caller.identity is not None and caller.identity.kind is IdentityKind.SCHEDULER


def authorize_project(project: str) -> None:
    """Authorize and log the current call for a project that its handler has determined.

    Raises:
        PermissionDenied: The caller may not change it, or no longer may.
    """
    assert project
    _PROJECT_AUTHORIZER.get()(project)


def _authorize_request(caller: Caller, method: str, request: Any) -> None:
    node = getattr(request, "node", "")
    authorize(caller, method, project_of_request(request), node if isinstance(node, str) else "")


async def send_response_headers(context: Any) -> None:
    """Send the response headers, once. They tell an uploading client to stop sending."""
    with contextlib.suppress(grpc.aio.UsageError):  # they were already sent
        await context.send_initial_metadata(())


async def _stop_upload(context: Any) -> None:
    """Discard the rest of an interrupted upload: a client that still writes may lose the status."""
    with contextlib.suppress(TimeoutError, grpc.aio.InternalError):
        async with asyncio.timeout(_UPLOAD_STOP_TIMEOUT_S):
            await send_response_headers(context)
            # gRPC refuses a read while a cancelled one is pending. After this pause, that
            # means that the client is not writing.
            await asyncio.sleep(_UPLOAD_SETTLE_S)
            while await context.read() is not grpc.aio.EOF:
                continue


def get_current_caller() -> Caller:
    """Return the authorized caller of the RPC that is being handled."""
    return _CALLER.get()


def get_caller_address() -> str:
    """Return the IP address that the RPC being handled came from; empty: unknown."""
    return _CALLER_ADDRESS.get()


def _fit_message_limit(reply: Message) -> Message:
    """Return a reply that fits in a message, dropping the per-service diffs if necessary.

    Raises:
        ResourceExhausted: It is too long even without them.
    """
    if reply.ByteSize() > MESSAGE_BYTES_MAX:
        for service in getattr(reply, "services", ()):
            if isinstance(service, cluster_pb2.ServiceChange):
                service.ClearField("changes")
    if reply.ByteSize() > MESSAGE_BYTES_MAX:
        raise ResourceExhausted(
            f"the response has {reply.ByteSize()} bytes; the limit is {MESSAGE_BYTES_MAX}",
            hint="request less at once: one project, one service",
        )
    return reply


async def forward_requests(first: Any, requests: AsyncIterator[Any], call: Any) -> None:
    """Send a client's messages to the leader until they end; the response reports failures."""
    try:
        await call.write(first)
        async for request in requests:
            await call.write(request)
        await call.done_writing()
    except (grpc.aio.AioRpcError, grpc.aio.UsageError, asyncio.InvalidStateError):
        async for _ in requests:
            continue


def error_from_leader(failure: grpc.aio.AioRpcError) -> DrayError:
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
    ):
        return Unavailable(f"the leader does not respond: {error.message}", hint="try again")
    return error


async def abort_call(context: Any, error: DrayError) -> NoReturn:
    """End a call with an error."""
    reported = error
    if error.code is ErrorCode.INTERNAL and not isinstance(error, InternalError):
        reported = InternalError(error.message)
    detail = error_to_proto(reported).SerializeToString()
    status = _GRPC_STATUS_BY_CODE[reported.code]
    await context.abort(status, reported.message, ((ERROR_DETAIL_KEY, detail),))
    raise AssertionError("abort returned")


_GRPC_STATUS_BY_CODE: Final[Mapping[ErrorCode, grpc.StatusCode]] = {
    ErrorCode(status.value[0]): status
    for status in grpc.StatusCode
    if status.value[0] in {code.value for code in ErrorCode}
}


def _check_header(snapshot: Snapshot, cluster_id: bytes, version: str) -> None:
    """Refuse a client that expects another cluster, or is too old for this one.

    Raises:
        FailedPrecondition: It is one of the two.
        InvalidRequest: The cluster's id is malformed.
    """
    if cluster_id:
        if len(cluster_id) != ID_BYTES:
            raise InvalidRequest("header.cluster_id must have 16 bytes, or none")
        expected = id_text(cluster_id)
        if expected != snapshot.cluster.cluster_id:
            raise FailedPrecondition(
                f"this is cluster {snapshot.cluster.cluster_id}, not {expected}",
                hint="pass a scheduler of the intended cluster with --host",
            )
    minimum = snapshot.cluster.min_version
    if version and minimum and _parse_version(version) < _parse_version(minimum):
        raise FailedPrecondition(
            f"dray {version} is older than {minimum}, the oldest version that this cluster accepts",
            hint="upgrade the client",
        )


def _parse_version(version: str) -> tuple[int, ...]:
    """Return the numbers at the beginning of a version: "0.3.1.dev0" is (0, 3, 1)."""
    numbers = []
    for part in version.split(".")[:_VERSION_PARTS_MAX]:
        if not part.isdecimal():
            break
        numbers.append(int(part))
    return tuple(numbers)


def _is_dry_run(request: Any) -> bool:
    """Return whether a write is only to be planned, which the leader does best."""
    return "write" in request.DESCRIPTOR.fields_by_name and bool(request.write.dry_run)


def project_of_request(request: Any) -> str:
    """Return the project that a call concerns; empty: none, or only its task's id is known."""
    for path in _PROJECT_FIELD_PATHS:
        value = request
        for name in path:
            value = getattr(value, name, None)
        name = value if isinstance(value, str) else getattr(value, "name", "")
        if name:
            return str(name)
    return ""


def _peer_address(context: Any) -> str:
    return str(context.peer())


def _serialize(message: Message) -> bytes:
    return message.SerializeToString()
