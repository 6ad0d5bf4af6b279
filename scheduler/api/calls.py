"""Serves the unary RPCs: authorizes each call, routes it, and encodes its response or error."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Any, Final, NoReturn

import grpc
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from dray.api.v1 import cluster_pb2
from dray.convert import ERROR_DETAIL_KEY, error_to_proto, to_proto
from dray.convert.wire import MESSAGE_BYTES_MAX
from dray.errors import (
    AmbiguousWrite,
    DeadlineExceeded,
    DrayError,
    ErrorCode,
    InternalError,
    NotLeader,
    ResourceExhausted,
    Unavailable,
)
from dray.scheduler.api.authorization import CallAuthorizer
from dray.scheduler.api.response_filter import filter_response
from dray.scheduler.application.feature import Application
from dray.scheduler.application.rpc import CURRENT_CALL, Routing, Rpc
from dray.scheduler.state.core.etcd_servers import etcd_disk_full_message
from dray.scheduler.state.core.interfaces import LeaderInfo
from dray.scheduler.state.peers import read_written_revision

_STORE_UNAVAILABLE_ERRORS: Final = (Unavailable, DeadlineExceeded, AmbiguousWrite)
_QUORUM_HINT: Final = (
    "if most managers are down, `dray status` shows it: start them, or if they are permanently "
    "lost, run `dray cluster recover-quorum` on a remaining one"
)
_GRPC_STATUS_BY_CODE: Final[Mapping[ErrorCode, grpc.StatusCode]] = {
    ErrorCode(status.value[0]): status
    for status in grpc.StatusCode
    if status.value[0] in {code.value for code in ErrorCode}
}


class Endpoint:
    """One RPC of one scheduler: the only way from gRPC to its handler."""

    def __init__(
        self, app: Application, rpc: Rpc, handler: Callable[..., Any], descriptor: Any
    ) -> None:
        self.descriptor = descriptor
        self._app = app
        self._rpc = rpc
        self._handler = handler
        self._authorizer = app.get(CallAuthorizer)
        self._response_type = GetMessageClass(descriptor.output_type)

    async def _catch_up(self, context: Any) -> None:
        """Wait for the writes of the scheduler that has forwarded a call: its caller made them."""
        if revision := read_written_revision(context):
            await self._app.writer.wait_for_mirror(revision)

    def _wants_leader(self, request: Any) -> bool:
        if self._rpc.routing is Routing.ANY:
            return "write" in request.DESCRIPTOR.fields_by_name and bool(request.write.dry_run)
        return self._rpc.routing is not Routing.LOCAL

    async def _filter(self, response: Message, context: Any) -> Message:
        """Return a response without what the caller may not see; the call must be authorized."""
        try:
            snapshot = self._app.environment.mirror.snapshot
            filter_response(self._rpc, response, CURRENT_CALL.get(), snapshot)
        except DrayError as error:
            await abort_call(context, error)
        return response


class UnaryEndpoint(Endpoint):
    """An RPC with one request and one response."""

    async def serve(self, request: Any, context: Any) -> Message:
        """Handle a call, or abort it with an `ErrorDetail`."""
        environment, is_forwarding = self._app.environment, False
        await self._catch_up(context)
        try:
            with self._authorizer.authorize_and_log(self._rpc, request, context):
                leader, response = environment.remote_leader(), None
                if self._rpc.routing is Routing.LEADER and not (leader or environment.is_leader):
                    raise NotLeader("there is no leader", hint="try again in a moment")
                if leader is not None and self._wants_leader(request):
                    is_forwarding = True
                    response = await self._forward(request, leader)
                    is_forwarding = False
                if response is None:
                    await self._app.states.update_index()
                    view = (await self._handler(request)).build_response(environment)
                    response = _fit_message_limit(to_proto(view, self._response_type))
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
        return await self._filter(response, context)

    async def _forward(self, request: Any, leader: LeaderInfo) -> Message | None:
        """Return the leader's response; None: it does not respond, and the call needs no leader."""
        rpc, peers = self._rpc, self._app.peers
        try:
            if request.header.forwarded_by:
                raise NotLeader(
                    "this scheduler is no longer the leader",
                    hint="try again",
                    context={"leader": str(leader.address)},
                )
            return await peers.call_leader(rpc.method, request, rpc.forward_timeout_s, leader)
        except DrayError as error:
            # During an upgrade the leader may be of the previous release, and lack the call.
            is_unserved = error.retryable or error.code is ErrorCode.UNIMPLEMENTED
            if is_unserved and rpc.routing is not Routing.LEADER:
                return None
            raise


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


async def abort_call(context: Any, error: DrayError) -> NoReturn:
    """End a call with an error."""
    reported = error
    if error.code is ErrorCode.INTERNAL and not isinstance(error, InternalError):
        reported = InternalError(error.message)
    detail = error_to_proto(reported).SerializeToString()
    status = _GRPC_STATUS_BY_CODE[reported.code]
    await context.abort(status, reported.message, ((ERROR_DETAIL_KEY, detail),))
    raise AssertionError("abort returned")
