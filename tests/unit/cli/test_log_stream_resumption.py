"""`dray logs -f` resumes after a broken stream."""

from __future__ import annotations

import io
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from dray.addresses import HostPort
from dray.cli.app import main
from dray.cli.base import connection as session
from dray.cli.base.context import Context
from dray.cluster.ports import API_PORT
from dray.errors import FailedPrecondition, Unavailable
from dray.views import LogLine, LogQuery, StreamLogsResponse
from tests.support.builders import a_slot, task_id


class Breaking:
    """Streams that break: the first after these lines, the third for good."""

    channels = SimpleNamespace(host=HostPort("192.0.2.2", API_PORT))  # the next to be tried

    def __init__(self, *lines: LogLine) -> None:
        self._lines = lines
        self.asked: list[LogQuery] = []

    async def stream_logs(self, query: LogQuery) -> AsyncGenerator[StreamLogsResponse]:
        """Note what is asked for."""
        self.asked.append(query)
        if len(self.asked) == 2:
            raise Unavailable("no scheduler answers", retryable=False)
        if len(self.asked) > 2:
            raise FailedPrecondition("enough")
        yield StreamLogsResponse(lines=self._lines)
        raise Unavailable("the leader is gone")


@pytest.mark.parametrize(
    ("tail", "lines", "rest_tail"), [("0", 0, None), ("5", 0, 5), ("5", 1, None)]
)
def test_a_broken_log_stream_resumes_where_it_stopped(
    monkeypatch: pytest.MonkeyPatch, tail: str, lines: int, rest_tail: int | None
) -> None:
    """The last lines as long as none came; then what is left; of a tail of 0 all since it began."""
    client = Breaking(*(LogLine(task_id(1), a_slot(1), 1, 7, line=b"x") for _ in range(lines)))

    @asynccontextmanager
    async def connected(_: Context) -> AsyncIterator[Breaking]:
        yield client

    monkeypatch.setattr(session, "open_client", connected)
    monkeypatch.setattr("dray.cli.workflows.logs.stream.RETRY_INTERVAL_S", 0.0)
    monkeypatch.setattr("sys.stdout", io.StringIO())
    hosts = {"DRAY_HOST": "192.0.2.1,192.0.2.2", "DRAY_INSECURE": "1"}
    assert main(["logs", "-f", "--tail", tail, "shop/web"], hosts) == 1
    first, second, third = client.asked
    assert first.tail == int(tail)
    assert second == third
    assert second.tail == rest_tail
    assert (second.since_unix_s is not None) is (tail == "0")
    assert len(second.read_to) == lines
