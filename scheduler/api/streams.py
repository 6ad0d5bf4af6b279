"""Serves the streaming RPCs: authorizes each call, routes it, and ends it if rights are lost."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import inspect
from collections.abc import AsyncGenerator, AsyncIterator
from functools import partial
from typing import Any, Final, Self

import grpc
from google.protobuf.message import Message

from dray.convert import to_proto
from dray.errors import DrayError, InvalidRequest, NotLeader, Unavailable
from dray.scheduler.access.callers import guard_stream
from dray.scheduler.api.authorization import Rechecks
from dray.scheduler.api.calls import Endpoint, abort_call
from dray.scheduler.api.confidential import (
    has_literal_values,
    may_hold_values,
    refuse_hidden_values,
)
from dray.scheduler.application.rpc import Routing
from dray.scheduler.state.core.interfaces import LeaderInfo
from dray.scheduler.state.environment import response_header
from dray.utils.timeouts import cancel_and_wait

FIRST_MESSAGE_TIMEOUT_S: Final = 10.0  # for the first message of a stream of requests
_UPLOAD_SETTLE_S: Final = 0.1
_UPLOAD_STOP_TIMEOUT_S: Final = 2.0
_HEADERS_TIMEOUT_S: Final = 2.0
_PROGRESS_BACKLOG_MAX: Final = 16  # beyond it a slow client misses progress, but no result


class StreamEndpoint(Endpoint):
    """An RPC whose requests, responses or both are a stream."""

    async def serve(self, request: Any, context: Any) -> Message | None:
        """Run a call, and abort it when its caller loses rights."""
        rechecks: Rechecks = []

        def recheck() -> None:
            for check in rechecks:
                check()

        await self._catch_up(context)
        try:
            async with guard_stream(recheck):
                if not self.descriptor.server_streaming:
                    response = await self._receive_upload(request, context, rechecks)
                    return await self._filter(response, context)
                serve = self._exchange if self.descriptor.client_streaming else self._stream
                await self._write_all(serve(request, context, rechecks), context)
                return None
        except DrayError as error:
            if not self.descriptor.server_streaming:
                await _stop_upload(context)
            await abort_call(context, error)

    async def _write_all(self, responses: AsyncGenerator[Any], context: Any) -> None:
        is_first = True
        async with contextlib.aclosing(responses):
            async for response in responses:
                if is_first:  # a write that includes them could not be interrupted safely
                    await _send_response_headers(context)
                    is_first = False
                await context.write(await self._filter(response, context))

    async def _stream(self, request: Any, context: Any, rechecks: Rechecks) -> AsyncGenerator[Any]:
        """Yield the responses to one request, from the leader or from here."""
        rpc, peers = self._rpc, self._app.peers
        try:
            with self._authorizer.authorize_and_log(rpc, request, context, rechecks):
                if (leader := await self._route(request)) is not None:
                    may_fall_back = rpc.routing is Routing.PREFER_LEADER
                    try:
                        async for response in peers.stream_from_leader(rpc.method, request, leader):
                            may_fall_back = False
                            yield response
                        if rpc.routing is Routing.FOLLOW_LEADER:
                            raise Unavailable("the leader closed the watch", hint="watch again")
                        return
                    except DrayError as error:
                        if not (may_fall_back and error.retryable):
                            raise
                is_generator = inspect.isasyncgenfunction(self._handler)
                async for response in (self._handler if is_generator else self._emit)(request):
                    yield response
        except DrayError as error:
            await abort_call(context, error)

    async def _emit(self, request: Any) -> AsyncIterator[Any]:
        """Yield what a handler passes to `emit`; closing the stream cancels the handler."""
        environment = self._app.environment
        queue: asyncio.Queue[Any] = asyncio.Queue()

        def emit(response: Any) -> None:
            is_progress = getattr(response, "progress", None) is not None
            if not is_progress or queue.qsize() < _PROGRESS_BACKLOG_MAX:
                queue.put_nowait(response)

        work = asyncio.create_task(self._handler(request, emit))
        work.add_done_callback(lambda _: queue.put_nowait(None))
        try:
            while (response := await queue.get()) is not None:
                header = response_header(
                    environment,
                    environment.mirror.snapshot,
                    is_observed=True,
                    warnings=response.header.warnings,
                )
                yield to_proto(dataclasses.replace(response, header=header), self._response_type)
            work.result()
        finally:
            await cancel_and_wait(work)

    async def _exchange(
        self, requests: AsyncIterator[Any], context: Any, rechecks: Rechecks
    ) -> AsyncGenerator[Any]:
        """Yield the responses to a stream of requests, from the leader or from here."""
        rpc, peers = self._rpc, self._app.peers
        try:
            first = await _read_opening_message(requests)
            with self._authorizer.authorize_and_log(rpc, first.open, context, rechecks):
                if (leader := await self._route(first.open)) is None:
                    has_specs = may_hold_values(self.descriptor.input_type)
                    if has_specs and not has_literal_values(first.open):
                        requests = _CheckedRequests(requests)
                    responses = self._handler(first.open, requests)
                else:
                    responses = peers.forward_bidirectional(rpc.method, first, requests, leader)
                async for response in responses:
                    yield response
        except DrayError as error:
            if rpc.reads_all_requests:
                await _drain_requests(requests, context)
            await abort_call(context, error)

    async def _receive_upload(
        self, requests: AsyncIterator[Any], context: Any, rechecks: Rechecks
    ) -> Any:
        """Return the one response to a stream of requests, from the leader or from here."""
        rpc, peers = self._rpc, self._app.peers
        try:
            first = await _read_opening_message(requests)
            with self._authorizer.authorize_and_log(rpc, first.open, context, rechecks):
                if (leader := await self._route(first.open)) is not None:
                    notify = partial(_send_response_headers, context)
                    return await peers.forward_upload(rpc.method, first, requests, leader, notify)
                response = await self._handler(first.open, requests)
        except DrayError as error:
            await _drain_requests(requests, context)
            await abort_call(context, error)
        await _drain_requests(requests, context)
        return response

    async def _route(self, request: Any) -> LeaderInfo | None:
        """Return the leader to forward a call to; None: it is served here.

        Raises:
            NotLeader: It needs the leader, and there is none or it was forwarded already.
        """
        environment = self._app.environment
        leader = None if request.header.forwarded_by else environment.remote_leader()
        if self._rpc.routing is not Routing.LEADER:
            return leader if self._wants_leader(request) else None
        if environment.is_leader:
            leader = None
        elif leader is None:
            raise NotLeader(
                "there is no leader to reach the nodes through", hint="try again in a moment"
            )
        await self._app.states.update_index()
        return leader


class _CheckedRequests:
    """The later messages of a stream, which are checked for hidden values like its first."""

    def __init__(self, requests: AsyncIterator[Any]) -> None:
        self._requests = requests

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        request = await anext(self._requests)
        refuse_hidden_values(request)
        return request


async def _read_opening_message(requests: AsyncIterator[Any]) -> Any:
    """Return the first message of a stream, which opens it."""
    try:
        async with asyncio.timeout(FIRST_MESSAGE_TIMEOUT_S):
            first = await anext(requests)
    except (StopAsyncIteration, TimeoutError) as error:
        raise InvalidRequest("the stream has no first message") from error
    if first.WhichOneof("message") != "open":
        raise InvalidRequest("the first message of the stream must be `open`")
    return first


async def _drain_requests(requests: AsyncIterator[Any], context: Any) -> None:
    """Read a stream to its end: gRPC may lose the response to a client that is still writing."""
    await _send_response_headers(context)
    async for _ in requests:
        continue


async def _send_response_headers(context: Any) -> None:
    """Send the response headers, once. They tell an uploading client to stop sending."""

    async def send() -> None:
        with contextlib.suppress(grpc.aio.UsageError):  # they were already sent
            await context.send_initial_metadata(())

    sending = asyncio.create_task(send())
    try:
        await asyncio.wait([sending])
    except asyncio.CancelledError:
        # After an interrupted send, gRPC repeats the headers with the status and loses both.
        await asyncio.wait([sending], timeout=_HEADERS_TIMEOUT_S)
        sending.cancel()
        await asyncio.gather(sending, return_exceptions=True)
        raise
    sending.result()


async def _stop_upload(context: Any) -> None:
    """Discard the rest of an interrupted upload: a client that still writes may lose the status."""
    # The call's own error is the one to report.
    with contextlib.suppress(TimeoutError, grpc.aio.InternalError):
        async with asyncio.timeout(_UPLOAD_STOP_TIMEOUT_S):
            await _send_response_headers(context)
            # gRPC refuses a read while a cancelled one is pending. After this pause, that
            # means that the client is not writing.
            await asyncio.sleep(_UPLOAD_SETTLE_S)
            while await context.read() is not grpc.aio.EOF:
                continue
