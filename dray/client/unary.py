"""Makes the client's unary calls, joins the pages of lists, and defines the options of a write."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncIterator
from typing import Any, Final

from google.protobuf.message import Message

from dray import views
from dray.api.v1 import cluster_pb2, types_pb2
from dray.client.base import ClientCore
from dray.convert import from_proto
from dray.errors import DrayError, ErrorCode, PermissionDenied
from dray.names import RequestId, id_bytes

LIST_ITEMS_MAX: Final = 1_000_000  # items of one list in memory; more: ask by project or node
_LIST_ATTEMPTS_MAX: Final = 5  # attempts at a list whose revision gets compacted
_PREFETCH_SEND_DELAY_S: Final = 0.001  # lets a request go out before decoding blocks the event loop
# Their caller may make no other call, so asking for the version would be logged as a refusal.
_LOGIN_REQUESTS: Final = frozenset(
    {"JoinRequest", "ExchangeDeployKeyRequest", "StartWebLoginRequest", "CreateWebSessionRequest"}
)


@dataclasses.dataclass(frozen=True, slots=True)
class Write:
    """Options of a write: idempotency key, optimistic concurrency and dry run.

    Attributes:
        request_id: Idempotency key, the same for every retry, also from another process; None: a
            new one, which covers the client's own retries.
        if_revision: Apply only if the object still has this revision; 0: it must not exist; None:
            unconditionally.
        dry_run: Check and plan, change nothing.
        stop_grace_s: Replaces `stop_grace_period` for the containers of the services that this
            write stops, removes or replaces.
        with_risks: The dry run of an apply also warns of what a lost node would take down.
        summarizes_risks: One of the warnings of `with_risks` stands for all outages that lose no
            data.
    """

    request_id: RequestId | None = None
    if_revision: int | None = None
    dry_run: bool = False
    stop_grace_s: float | None = None
    with_risks: bool = False
    summarizes_risks: bool = False


DEFAULT_WRITE: Final[Write] = Write()


class UnaryCalls(ClientCore):
    """What all unary calls of a client share."""

    async def _call[V](
        self, request: Any, reply_class: type[V], *, is_write: bool = False, extra_s: float = 0.0
    ) -> V:
        """Make the RPC named after the request's type, and convert the reply."""
        return from_proto(
            await self._call_raw(request, is_write=is_write, extra_s=extra_s), reply_class
        )

    async def _call_raw(self, request: Any, *, is_write: bool = False, extra_s: float = 0.0) -> Any:
        """Make one RPC and return the raw reply, unless the scheduler is too old.

        An older scheduler would ignore the options that it does not know, so a write waits for the
        check. A read needs no further call, unless its response does not name the version.
        """
        if request.DESCRIPTOR.name in _LOGIN_REQUESTS:
            return await self._send(request, is_write=is_write, extra_s=extra_s)
        if is_write:
            await self._fetch_version()
        message = await self._send(request, is_write=is_write, extra_s=extra_s)
        await self._fetch_version()
        return message

    async def _fetch_version(self) -> None:
        """Check the scheduler's version, unless a response has named it."""
        if not self._is_version_checked:
            with contextlib.suppress(PermissionDenied):  # the caller's own call is refused too
                info = await self._send(cluster_pb2.GetClusterInfoRequest())
                self._check_version(info.wire_minor)

    async def _send(self, request: Any, *, is_write: bool = False, extra_s: float = 0.0) -> Any:
        """Make one RPC and return the raw reply, after checking its header."""
        request.header.CopyFrom(self.header())
        method = request.DESCRIPTOR.name.removesuffix("Request")
        reply_type: type[Message] = getattr(cluster_pb2, f"{method}Response")
        message: Any = await self.channels.unary(
            method, request, reply_type, is_write=is_write, extra_s=extra_s
        )
        if message.HasField("header"):
            self.note(from_proto(message.header, views.ResponseHeader))
        return message

    async def _call_write[V](
        self, request: Any, write: Write, reply_class: type[V], *, extra_s: float = 0.0
    ) -> V:
        request.write.CopyFrom(self._encode_write_options(write))
        return await self._call(request, reply_class, is_write=True, extra_s=extra_s)

    def _encode_write_options(self, write: Write) -> types_pb2.WriteOptions:
        return types_pb2.WriteOptions(
            request_id=id_bytes(write.request_id or self.ids.new()),
            if_revision=write.if_revision,
            dry_run=write.dry_run,
            stop_grace_s=write.stop_grace_s,
            with_risks=write.with_risks,
            summarizes_risks=write.summarizes_risks,
        )

    async def _list_with_retries[V](self, request: Any, reply_class: type[V], items: str) -> V:
        """Return all pages of a list as one reply; start over if its revision is compacted."""
        for _ in range(_LIST_ATTEMPTS_MAX - 1):
            try:
                return await self._fetch_all_pages(request, reply_class, items)
            except DrayError as error:
                if error.code is not ErrorCode.OUT_OF_RANGE:
                    raise
        return await self._fetch_all_pages(request, reply_class, items)

    async def _fetch_all_pages[V](self, request: Any, reply_class: type[V], items: str) -> V:
        """Return all pages as one reply, prefetching the next page while decoding one."""
        collected: list[Any] = []
        request.page.Clear()
        message = await self._call_raw(request)
        while True:
            request.page.page_token = message.next_page_token
            async with self._prefetch(request if message.next_page_token else None) as next_page:
                reply: Any = from_proto(message, reply_class)
                collected += getattr(reply, items)
                if len(collected) > LIST_ITEMS_MAX:
                    raise DrayError(
                        f"the list has more than {LIST_ITEMS_MAX} items",
                        code=ErrorCode.RESOURCE_EXHAUSTED,
                        hint="filter by project or node",
                    )
                if next_page is None:
                    merged: V = dataclasses.replace(reply, **{items: tuple(collected)})
                    return merged
                message = await next_page

    @contextlib.asynccontextmanager
    async def _prefetch(self, request: Any | None) -> AsyncIterator[asyncio.Task[Any] | None]:
        """Run a call in the background during the block; yield None without a request."""
        if request is None:
            yield None
            return
        call = asyncio.create_task(self._call_raw(request), name="next page")
        try:
            await asyncio.sleep(_PREFETCH_SEND_DELAY_S)
            yield call
        finally:
            call.cancel()
            await asyncio.wait([call])
