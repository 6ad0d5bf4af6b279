"""The leader makes one page of the lines of all nodes, and marks a search's matches."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest

from dray.errors import InvalidRequest, Unimplemented
from dray.scheduler.features.containers.log_merge import LogMerger
from dray.views import LogLine, LogLines, LogMatch, LogPage, LogQuery, StreamLogsResponse
from tests.contract.client.commands import run_command
from tests.contract.client.rig import cluster
from tests.contract.client.running_tasks import two_running
from tests.support.builders import a_slot, node_id, task_id

START_NS = 1_700_000_000_123_456_789


def write(number: int, *offsets: int) -> list[LogLines]:
    """Return a node's lines. It sends all for each query, as the last release does."""
    line = LogLine(task_id(number), a_slot(number), 1)
    lines = (replace(line, unix_ns=START_NS + n, line=b"%d@%d" % (number, n)) for n in offsets)
    return [LogLines(tuple(lines))]


async def test_the_command_pages_in_both_directions_with_the_flags_that_it_prints() -> None:
    """Lines are a nanosecond apart, or have the same time on both nodes."""
    async with cluster() as made, made.client() as client:
        relays = await two_running(made, client)
        relays.scripts = {node_id(1): write(1, 0, 2, 3, 5), node_id(2): write(2, 1, 2, 4, 5)}

        async def walk(side: str, flags: str) -> list[list[str]]:
            words = ("logs", "--no-log-prefix", "shop/web", *flags.split())
            status, out, err = await run_command(made, *words)
            assert status == 0, err
            rest = re.search(f"{side} lines: (.*)", err)
            return [out.split(), *(await walk(side, rest[1]) if rest else ())]

        pages = [["1@0", "2@1"], ["1@2", "2@2"], ["1@3", "2@4"], ["1@5", "2@5"]]
        assert await walk("older", "--before 2") == pages[::-1]
        assert await walk("newer", "--at 1700000000 --after 2") == pages
        around = await walk("newer", "--at 1700000000.123456792 --before 1 --after 1")
        assert around == [["1@2", "2@2", "1@3"], ["2@4"], ["1@5", "2@5"]]
        _, out, _ = await run_command(made, "logs", "shop/web", "-t", "--before", "1")
        time = out.split()[2]
        assert await walk("newer", f"--at {time} --after 9") == [["1@5", "2@5"]]


async def test_a_search_reaches_nodes_as_a_pattern_and_its_matches_are_marked() -> None:
    """So nodes of the last release search too."""
    async with cluster() as made, made.client() as client:
        relays = await two_running(made, client)
        line = LogLine(task_id(1), a_slot(1), 1, 5, line=b"A.b axb a.B")
        relays.scripts = {node_id(1): [LogLines((line,))], node_id(2): []}
        replies = client.stream_logs(LogQuery("shop", search="a.b", with_matches=True))
        [found] = [line async for reply in replies for line in reply.lines]
        assert found.matches == (LogMatch(0, 3), LogMatch(8, 11))
        assert relays.opened[-1][1].logs.grep == r"(?i)\Qa.b"


async def test_bad_pages_and_a_leader_without_pages_are_refused(monkeypatch) -> None:
    """An older leader would send all lines."""

    async def ignore_query(_self, _request, header):
        yield StreamLogsResponse(header)

    async with cluster() as made, made.client() as client:
        await two_running(made, client)
        pages = (LogPage(), LogPage(1, 5_001), LogPage(1, -1, 1), LogPage(0, 0, 1), LogPage(-1, 1))
        for fields in (
            *({"page": page} for page in pages),
            {"page": LogPage(0, 1), "follow": True},
            {"search": "a", "grep": "b"},
            {"search": "a" * 501},
        ):
            with pytest.raises(InvalidRequest):
                await anext(client.stream_logs(LogQuery("shop", **fields)))
        monkeypatch.setattr(LogMerger, "stream_responses", ignore_query)
        with pytest.raises(Unimplemented):
            await anext(client.stream_logs(LogQuery("shop", search="a")))
