"""Turns an operation that reports through a callback into a stream of responses."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, Final

from dray.api.v1 import cluster_pb2
from dray.convert import to_proto
from dray.scheduler.features.containers.relayed import StreamHandlers
from dray.scheduler.state.environment import ApiEnvironment, response_header

__all__ = ["Emit", "StreamedOperation", "build_stream_handler"]

Emit = Callable[[Any], None]
"""Sends a response, a class of `dray.views`; its header is added."""
StreamedOperation = Callable[[Any, Emit], Awaitable[None]]

_PROGRESS_BACKLOG_MAX: Final = 16  # beyond it a slow client misses progress, but no result


def build_stream_handler(
    environment: ApiEnvironment, streams: StreamHandlers, method: str, operation: StreamedOperation
) -> Callable[[Any, Any], AsyncIterator[Any]]:
    """Return the handler of an RPC that the leader serves; closing the stream cancels it."""
    response_type = getattr(cluster_pb2, f"{method}Response")

    async def serve(request: Any) -> AsyncIterator[Any]:
        queue: asyncio.Queue[Any] = asyncio.Queue()

        def emit(response: Any) -> None:
            is_progress = getattr(response, "progress", None) is not None
            if not is_progress or queue.qsize() < _PROGRESS_BACKLOG_MAX:
                queue.put_nowait(response)

        work = asyncio.ensure_future(operation(request, emit))
        work.add_done_callback(lambda _: queue.put_nowait(None))
        try:
            while (response := await queue.get()) is not None:
                header = response_header(
                    environment,
                    environment.mirror.snapshot,
                    is_observed=True,
                    warnings=response.header.warnings,
                )
                yield to_proto(dataclasses.replace(response, header=header), response_type)
            work.result()
        finally:
            work.cancel()
            await asyncio.wait({work})

    return lambda request, context: streams.serve_server_stream(method, request, context, serve)
