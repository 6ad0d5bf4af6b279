"""Prints what services write from now on, each line once."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from dray.cli.workflows.logs.stream import stream_logs_with_resume
from dray.errors import DrayError, NotFound
from dray.utils.terminal_text import get_raw_stream
from dray.utils.timeouts import cancel_and_wait
from dray.views import LogPositions, LogQuery, LogStream

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.cli.views.log_lines import LogLineFormatter
    from dray.client import Client

STALL_TIMEOUT_S: Final = 10.0  # without a line, while the last ones are read


class LogPrinter:
    """Copies the logs of a query's services, if it names any, to stdout and stderr."""

    def __init__(
        self,
        client: Client,
        context: Context,
        query: LogQuery,
        make_formatter: Callable[[], LogLineFormatter],
    ) -> None:
        """Print nothing yet."""
        self._client, self._context, self._query = client, context, query
        self._out, self._err = (context.out, make_formatter()), (context.err, make_formatter())
        self._positions = LogPositions()
        self._started_unix_s = client.clock.unix_s()

    async def skip_old_lines(self) -> None:
        """Note where the logs end now. Positions do not depend on the clocks of nodes."""
        with contextlib.suppress(NotFound):
            async for reply in self._client.stream_logs(LogQuery(self._query.project, tail=10)):
                self._positions.note(reply.lines)

    @contextlib.asynccontextmanager
    async def follow(self) -> AsyncIterator[None]:
        """Print lines as they arrive, and the remaining ones at the end."""
        task = asyncio.create_task(self._print_lines(follow=True), name="logs of up")
        try:
            yield
        finally:
            await cancel_and_wait(task)
            if not task.cancelled():
                task.result()
            await self._print_lines(follow=False)

    async def _print_lines(self, *, follow: bool) -> None:
        if not self._query.services:
            return
        query = self._positions.rest_of(replace(self._query, follow=follow), self._started_unix_s)
        try:
            async with asyncio.timeout(None if follow else STALL_TIMEOUT_S) as limit:
                async for reply in stream_logs_with_resume(query, self._client.stream_logs):
                    self._positions.note(reply.lines)
                    for line in reply.lines:
                        is_error = line.stream is LogStream.STDERR
                        file, formatter = self._err if is_error else self._out
                        get_raw_stream(file).write(formatter.format_line(line))
                    self._context.out.flush()
                    self._context.err.flush()
                    for notice in reply.notices:
                        if notice.node_id or notice.task_id:
                            self._context.warn(notice.message)
                    if not follow:
                        limit.reschedule(asyncio.get_running_loop().time() + STALL_TIMEOUT_S)
        except (DrayError, TimeoutError) as error:  # the exit code matters more
            self._context.warn(f"lines may be missing: {str(error) or 'a node does not respond'}")
