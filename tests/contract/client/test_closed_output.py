"""A command whose reader has left, such as `head`, closes its connection in order."""

import asyncio
import contextlib
import io

import pytest

from dray.cli.base import connection
from dray.views import LogLine, LogLines
from tests.contract.client import commands
from tests.contract.client.rig import cluster
from tests.contract.client.running_tasks import two_running
from tests.support.builders import a_slot, node_id, task_id

LINES = LogLines((LogLine(task_id(1), a_slot(1), 1, 10, line=b"hello"),))


class ClosedPipe(io.StringIO):
    """An output that nobody reads any more."""

    def flush(self):
        """Fail as a pipe does."""
        raise BrokenPipeError


@pytest.mark.parametrize("flags", [(), ("--follow",)])
async def test_logs_close_their_connection_before_the_event_loop_ends(flags, monkeypatch):
    """Its shutdown would close all generators at once, and print an internal error."""
    open_client, is_closed_by_opener = connection.open_client, []

    @contextlib.asynccontextmanager
    async def open_watched_client(*arguments, **options):
        opener = asyncio.current_task()
        try:
            async with open_client(*arguments, **options) as client:
                yield client
        finally:
            is_closed_by_opener.append(asyncio.current_task() is opener)

    async with cluster() as made, made.client() as client:
        relays = await two_running(made, client)
        relays.scripts = {node_id(1): [LINES], node_id(2): []}
        monkeypatch.setattr(connection, "open_client", open_watched_client)
        with pytest.raises(BrokenPipeError):
            await commands.run_command(made, "logs", *flags, "shop/web", out=ClosedPipe())
    assert set(is_closed_by_opener) == {True}
