"""Makes the client's unary calls, and defines the options of a write."""

from __future__ import annotations

import dataclasses
from typing import Any, TypeVar

from google.protobuf.message import Message

from dray import views
from dray.api.v1 import cluster_pb2, types_pb2
from dray.client.base import ClientCore
from dray.convert import from_proto
from dray.names import RequestId, id_bytes

__all__ = ["UnaryCalls", "Write"]

_V = TypeVar("_V")


@dataclasses.dataclass(frozen=True, slots=True)
class Write:
    """Options of a write: idempotency key, optimistic concurrency and dry run.

    Attributes:
        request_id: Idempotency key, the same for every retry, also from another process; None: a
            new one, which covers the client's own retries.
        if_revision: Apply only if the object still has this revision; 0: it must not exist; None:
            unconditionally.
        dry_run: Check and plan, change nothing.
    """

    request_id: RequestId | None = None
    if_revision: int | None = None
    dry_run: bool = False


class UnaryCalls(ClientCore):
    """What all unary calls of a client share."""

    async def _call_and_decode(
        self, request: Any, reply_class: type[_V], *, is_write: bool = False
    ) -> _V:
        """Make the RPC named after the request's type, and convert the reply."""
        return from_proto(await self._call_raw(request, is_write=is_write), reply_class)

    async def _call_raw(self, request: Any, *, is_write: bool = False) -> Any:
        """Make one RPC and return the raw reply, after checking its header."""
        request.header.CopyFrom(self.header())
        method = request.DESCRIPTOR.name.removesuffix("Request")
        reply_type: type[Message] = getattr(cluster_pb2, f"{method}Response")
        message: Any = await self.channels.unary(method, request, reply_type, is_write=is_write)
        if message.HasField("header"):
            self.note(from_proto(message.header, views.ResponseHeader))
        return message

    async def _call_write(self, request: Any, write: Write, reply_class: type[_V]) -> _V:
        request.write.CopyFrom(self._encode_write_options(write))
        return await self._call_and_decode(request, reply_class, is_write=True)

    def _encode_write_options(self, write: Write) -> types_pb2.WriteOptions:
        return types_pb2.WriteOptions(
            request_id=id_bytes(write.request_id or self.ids.new()),
            if_revision=write.if_revision,
            dry_run=write.dry_run,
        )
