"""Streams logs, and resumes a followed stream after a scheduler failover."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable

from dray.clock import SystemClock
from dray.errors import DrayError, Unavailable
from dray.views import LogPositions, LogQuery, StreamLogsResponse

RETRY_INTERVAL_S = 1.0  # after a scheduler was lost


async def stream_logs_with_resume(
    query: LogQuery, stream: Callable[[LogQuery], AsyncIterator[StreamLogsResponse]]
) -> AsyncIterator[StreamLogsResponse]:
    """Yield the responses to a query; when following, resume where the stream broke.

    Args:
        stream: Begins a stream.

    Raises:
        DrayError: It was refused, or the cluster was never reached.
    """
    clock, positions = SystemClock(), LogPositions()
    started_s, remaining_query, has_responded, has_lines = clock.unix_s(), query, False, False
    while True:
        try:
            async for reply in stream(remaining_query):
                has_responded = True
                positions.note(reply.lines)
                has_lines |= bool(reply.lines)
                yield reply
            return
        except DrayError as error:
            # Once the cluster has responded, retry indefinitely.
            is_outage = has_responded and isinstance(error, Unavailable)
            if not query.follow or not (error.retryable or is_outage):
                raise
        if has_lines or query.tail == 0:  # else the last lines are still to come
            remaining_query = positions.rest_of(query, started_s)
        await clock.sleep(RETRY_INTERVAL_S)
