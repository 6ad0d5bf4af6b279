"""Streams the output of one job run until the run finishes."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Iterable
from typing import TYPE_CHECKING, Final

from dray.cli.views.log_lines import LogLineFormatter
from dray.cluster.exits import STOPPED_EXIT_CODE
from dray.errors import DrayError, FailedPrecondition
from dray.names import TaskId
from dray.utils.terminal_text import get_raw_stream
from dray.views import LogLine, LogPositions, LogQuery, LogStream

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.client import Client
    from dray.views import Run


RETRY_INTERVAL_S: Final = 1.0  # after the log stream broke
LOG_STALL_TIMEOUT_S: Final = (
    5.0  # without a line, after which the stream is not waited for any more
)


class JobRunFollower:
    """A job run whose output is copied to this process's stdout and stderr."""

    def __init__(self, client: Client, context: Context, project: str, name: str) -> None:
        """Follow the run whose service has this name."""
        self._client = client
        self._context = context
        self._project = project
        self._run_name = name
        self._log_positions = LogPositions()
        self._formatters_by_stream = {
            stream: LogLineFormatter(has_prefix=False, has_time=False, is_color=False)
            for stream in LogStream
        }
        self._last_printed_ns_by_attempt: dict[
            tuple[TaskId, int], int
        ] = {}  # time of each attempt's last line
        self._line_printed = asyncio.Event()
        self._has_no_output = True

    async def stream_until(self, finished: Awaitable[None]) -> None:
        """Print the run's output until it finishes, and warn if lines are missing.

        Raises:
            DrayError: It was refused.
        """
        showing = asyncio.create_task(self._follow_logs(), name="output of the run")
        try:
            await finished
            await self._wait_for_last_lines()
        finally:
            showing.cancel()
            await asyncio.wait({showing})
        rest = self._log_positions.rest_of(LogQuery(self._project, (self._run_name,)), 0.0)
        try:
            async for reply in self._client.stream_logs(rest):
                self._print_lines(reply.lines)
                for notice in reply.notices:
                    if notice.node_id or notice.task_id:
                        self._context.warn(notice.message)
        except DrayError as error:  # the exit code matters more
            self._context.warn(f"the last lines may be missing: {error}")

    async def _wait_for_last_lines(self) -> None:
        """Wait until the stream has brought the last lines: the node keeps only the end of them."""
        query = LogQuery(self._project, (self._run_name,), tail=1)
        with contextlib.suppress(DrayError, TimeoutError):  # the caller asks for the rest
            last = [line async for reply in self._client.stream_logs(query) for line in reply.lines]
            while not self._has_no_output and not all(map(self._has_printed, last)):
                self._line_printed.clear()
                async with asyncio.timeout(LOG_STALL_TIMEOUT_S):
                    await self._line_printed.wait()

    def _has_printed(self, line: LogLine) -> bool:
        return self._last_printed_ns_by_attempt.get((line.task_id, line.attempt), 0) >= line.unix_ns

    async def _follow_logs(self) -> None:
        query = LogQuery(self._project, (self._run_name,), follow=True)
        while True:
            try:
                async for reply in self._client.stream_logs(
                    self._log_positions.rest_of(query, 0.0)
                ):
                    self._print_lines(reply.lines)
            except DrayError:  # the lines come when it is back, or at the end
                await self._client.clock.sleep(RETRY_INTERVAL_S)

    def _print_lines(self, lines: Iterable[LogLine]) -> None:
        for line in lines:
            self._log_positions.note((line,))
            self._last_printed_ns_by_attempt[line.task_id, line.attempt] = line.unix_ns
            self._line_printed.set()
            self._has_no_output = False
            file = self._context.err if line.stream is LogStream.STDERR else self._context.out
            get_raw_stream(file).write(
                self._formatters_by_stream[line.stream or LogStream.STDOUT].format_line(line)
            )
        self._context.out.flush()
        self._context.err.flush()

    async def fetch_exit_code(self, service: str, number: int) -> int:
        """Return the run's exit code.

        Raises:
            FailedPrecondition: The cluster no longer has it.
        """
        jobs = (await self._client.list_jobs(self._project, [service])).jobs
        runs: list[Run] = [run for job in jobs for run in job.runs if run.number == number]
        if not runs or runs[0].exit_code is None:
            raise FailedPrecondition(f"the exit code of {self._run_name} is no longer known")
        if runs[0].reason and not runs[0].started_unix_s:
            self._context.warn(f"{self._run_name} did not start: {runs[0].reason}")
        elif runs[0].reason and runs[0].exit_code == STOPPED_EXIT_CODE:
            self._context.warn(f"{self._run_name} has ended: {runs[0].reason}")
        return runs[0].exit_code
