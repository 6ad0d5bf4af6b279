"""Logs of several containers merge into one stream without gaps or repetitions."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from dray.clock import SystemClock
from dray.convert import to_bytes
from dray.daemon.log_pages import create_windows
from dray.errors import Unavailable
from dray.model import AttemptState, RestartPolicy, ServiceRevision, SlotKey
from dray.node.agent.logs import archiver, blocks
from dray.node.agent.logs.core import LogRetention
from dray.node.agent.logs.reader import QUEUE_LINES_MAX, LogReader
from dray.node.agent.logs.sources import LogSource
from dray.node.runtime.interface import LogChunk, LogStream
from dray.views import LogLine, LogLines, LogNotice, LogPage, LogPosition, LogPositions, LogQuery
from dray.views import LogStream as LineStream
from tests.support.clusters.node_agent import IMAGE, Rig, a_task, an_entry, task_id
from tests.support.deadlines import HANG_TIMEOUT_S
from tests.support.fakes.engine import FakeEngine
from tests.support.fakes.runtime import FakeRuntime

S = AttemptState


class Talking(Rig):
    """A machine whose containers write what a test says."""

    def __init__(self, folder: Path) -> None:
        seconds = itertools.count(1_700_000_000)
        self.engine = FakeEngine(lambda: float(next(seconds)), images=[IMAGE])
        self.runtime = FakeRuntime(self.engine)
        super().__init__(folder, lambda: FakeRuntime(self.engine))

    def say(self, container_id: str, *lines: bytes) -> None:
        """Let a container write lines."""
        for line in lines:
            self.engine.write_log(container_id, LogStream.STDOUT, line)

    def reader(self, query: LogQuery) -> LogReader:
        """Return who answers a query."""
        return self.agent.create_log_reader(query)

    async def deploy(self, revision: int, *lines: bytes) -> str:
        """Replace web.1 with a task of a revision that writes lines; return its container."""
        number = ServiceRevision(revision)
        task = replace(a_task(1), task_id=task_id(revision), service_revision=number)
        await self.assign(task, entries=(an_entry(service_revision=number),))
        container_id = (await self.reached(S.RUNNING, revision)).container_id
        if revision > 1:
            await self.gone(revision - 1)
        self.say(container_id, *lines)
        return container_id

    async def texts(self, **fields: object) -> list[bytes]:
        """Return the texts of the project's lines."""
        return [line.line for line in await self.read(LogQuery("shop", **fields))]

    async def notices(self, **fields: object) -> list[str]:
        """Return the notices of a query of the project."""
        items = self.reader(LogQuery("shop", **fields)).stream_lines()
        return [item.message async for item in items if isinstance(item, LogNotice)]

    async def read(self, query: LogQuery) -> list[LogLine]:
        """Return the lines of a query that ends."""
        async with contextlib.aclosing(self.reader(query).stream_lines()) as items:
            return [item async for item in items if isinstance(item, LogLine)]

    @contextlib.asynccontextmanager
    async def reading(self, query: LogQuery) -> AsyncIterator[asyncio.Queue[LogLine | None]]:
        """Read logs into a queue; None follows the last line."""
        reader = self.reader(query)
        lines: asyncio.Queue[LogLine | None] = asyncio.Queue()

        async def read() -> None:
            async with contextlib.aclosing(reader.stream_lines()) as items:
                async for item in items:
                    assert isinstance(item, LogLine), item
                    lines.put_nowait(item)
            lines.put_nowait(None)

        task = asyncio.create_task(read())
        try:
            yield lines
        finally:
            task.cancel()
            await asyncio.wait({task})
            if not task.cancelled() and task.exception():
                raise AssertionError("the reader failed") from task.exception()


@pytest.fixture
def rig(tmp_path: Path) -> Talking:
    """Return a machine."""
    return Talking(tmp_path / "node")


async def taken(lines: asyncio.Queue[LogLine | None], count: int) -> list[tuple[int, int, bytes]]:
    """Return slot, attempt and text of the next lines."""
    found = []
    async with asyncio.timeout(HANG_TIMEOUT_S):
        for _ in range(count):
            line = await lines.get()
            assert line is not None
            assert line.slot is not None
            found.append((line.slot.slot, line.attempt, line.line))
    return found


async def test_lines_of_several_tasks_come_in_the_order_of_time(rig: Talking) -> None:
    """Only those of the services that are asked for, and then the stream ends."""
    async with rig.daemon():
        db = an_entry("db")
        await rig.assign(a_task(1), a_task(2), a_task(3, "db"), entries=(an_entry(), db))
        first, second, third = [
            (await rig.reached(S.RUNNING, number)).container_id for number in (1, 2, 3)
        ]
        rig.say(first, b"a")
        rig.say(second, b"b")
        rig.say(third, b"other")
        rig.say(first, b"c")
        async with rig.reading(LogQuery("shop", ("web",))) as lines:
            assert await taken(lines, 3) == [(1, 1, b"a"), (2, 1, b"b"), (1, 1, b"c")]
            assert await lines.get() is None
        async with rig.reading(LogQuery("shop", ("web",), (1,), tail=1)) as lines:
            assert await taken(lines, 1) == [(1, 1, b"c")]
            assert await lines.get() is None
        async with rig.reading(LogQuery("shop", tail=0)) as lines:
            assert await lines.get() is None
        async with rig.reading(LogQuery("elsewhere")) as lines:
            assert await lines.get() is None


async def test_following_continues_across_a_restart_and_a_replacement(rig: Talking) -> None:
    """No line is lost and none comes twice, of the next attempt and of the next task as well."""
    async with rig.daemon():
        entry = an_entry(restart=RestartPolicy(delay_s=0.0))
        await rig.assign(a_task(1), entries=(entry,))
        first = (await rig.reached(S.RUNNING)).container_id
        rig.say(first, b"1", b"2")
        async with rig.reading(LogQuery("shop", follow=True)) as lines:
            assert await taken(lines, 2) == [(1, 1, b"1"), (1, 1, b"2")]
            rig.say(first, b"3")
            rig.engine.end(first, 1)
            second = (await rig.reached(S.RUNNING, attempt=2)).container_id
            rig.say(second, b"4")
            assert await taken(lines, 2) == [(1, 1, b"3"), (1, 2, b"4")]
            await rig.assign(a_task(2), entries=(entry,))
            third = (await rig.reached(S.RUNNING, 2)).container_id
            rig.say(third, b"5")
            assert await taken(lines, 1) == [(2, 1, b"5")]
            assert lines.empty()


async def test_following_resumes_after_an_engine_outage_without_losing_lines(rig: Talking) -> None:
    """Its containers write on, and what they wrote comes later."""
    async with rig.daemon():
        await rig.assign(a_task(1))
        container_id = (await rig.reached(S.RUNNING)).container_id
        async with rig.reading(LogQuery("shop", follow=True)) as lines:
            rig.say(container_id, b"1")
            assert await taken(lines, 1) == [(1, 1, b"1")]
            rig.engine.go_away()
            rig.say(container_id, b"2")
            rig.engine.come_back()
            assert await taken(lines, 1) == [(1, 1, b"2")]


async def test_following_from_now_leaves_out_what_was_written_before(rig: Talking) -> None:
    """`--tail 0` with `--follow` begins with the next line."""
    async with rig.daemon():
        await rig.assign(a_task(1))
        container_id = (await rig.reached(S.RUNNING)).container_id
        rig.say(container_id, b"before")
        async with rig.reading(LogQuery("shop", tail=0, follow=True)) as lines:
            rig.engine.now_unix_s = lambda: SystemClock().unix_s() + 60  # later than the question
            rig.say(container_id, b"after")
            assert await taken(lines, 1) == [(1, 1, b"after")]


async def test_a_container_stays_until_its_last_line_was_read(rig: Talking) -> None:
    """A slow reader gets all lines of a task that was stopped and unlisted meanwhile."""
    count = QUEUE_LINES_MAX + 200
    async with rig.daemon() as agent:
        agent.log_reader_counts.drain_timeout_s = 600.0  # however slow the machine is
        await rig.assign(a_task(1))
        container_id = (await rig.reached(S.RUNNING)).container_id
        rig.say(container_id, b"0")
        items = rig.reader(LogQuery("shop", follow=True)).stream_lines()
        async with contextlib.aclosing(items), asyncio.timeout(HANG_TIMEOUT_S):
            found = [await anext(items)]
            rig.say(container_id, *(b"%d" % number for number in range(1, count)))
            found.append(await anext(items))
            await rig.assign()
            await rig.reached(S.STOPPED)
            while len(found) < count:
                found.append(await anext(items))
            texts = [item.line for item in found if isinstance(item, LogLine)]
            assert texts == [b"%d" % number for number in range(count)]
            await rig.gone()
            assert not rig.engine.containers


async def test_follow_neither_loses_nor_repeats_lines_with_the_same_timestamp(
    rig: Talking,
) -> None:
    """They have one time: those that were read are left out, and only those."""
    async with rig.daemon():
        await rig.assign(a_task(1))
        container_id = (await rig.reached(S.RUNNING)).container_id
        rig.engine.now_unix_s = lambda: 1_800_000_000.0
        rig.say(container_id, b"part 1", b"part 2")
        async with rig.reading(LogQuery("shop", follow=True)) as lines:
            assert [text for _, _, text in await taken(lines, 2)] == [b"part 1", b"part 2"]
            rig.say(container_id, b"part 3")
            assert [text for _, _, text in await taken(lines, 1)] == [b"part 3"]
            assert lines.empty()


@pytest.mark.parametrize("follow", [False, True])
@pytest.mark.parametrize("tail", [None, 0, 1])
async def test_a_query_resumes_where_an_earlier_stream_stopped(
    rig: Talking, tail: int | None, follow: bool
) -> None:
    """Of what was read nothing comes again, wherever it broke off, and the rest is whole."""
    async with rig.daemon():
        await rig.assign(a_task(1), a_task(2))
        first = (await rig.reached(S.RUNNING)).container_id
        second = (await rig.reached(S.RUNNING, 2)).container_id
        began_unix_s = 1_700_000_000.0
        rig.say(first, b"1", b"2")
        rig.say(second, b"3")
        rig.engine.now_unix_s = lambda: 1_800_000_000.0  # the parts of a long line
        rig.say(first, b"4", b"5", b"6")
        lines = await rig.read(LogQuery("shop"))
        assert [line.line for line in lines] == [b"1", b"2", b"3", b"4", b"5", b"6"]
        for broken_at in range(len(lines)):
            came_to = LogPositions()
            came_to.note(lines[:broken_at])
            rest = came_to.rest_of(LogQuery("shop", tail=tail, follow=follow), began_unix_s)
            async with rig.reading(rest) as queue:
                texts = [text for _, _, text in await taken(queue, len(lines) - broken_at)]
                assert texts == [line.line for line in lines[broken_at:]]
                assert queue.empty() if follow else await queue.get() is None


def test_log_positions_accumulate_across_streams() -> None:
    """Lines of the same time are counted on; of each task the two newest attempts are kept."""
    came_to = LogPositions([LogPosition(a_task(1).task_id, 1, 10, 2)])
    came_to.note([LogLine(a_task(1).task_id, None, 1, 10)])
    assert came_to.rest_of(LogQuery("shop"), 0.0).read_to == (
        LogPosition(a_task(1).task_id, 1, 10, 3),
    )
    came_to.note([LogLine(a_task(1).task_id, None, attempt, 20) for attempt in (2, 3)])
    read_to = came_to.rest_of(LogQuery("shop", tail=5, since_unix_s=3.0), 7.0)
    assert [(each.attempt, each.unix_ns) for each in read_to.read_to] == [(2, 20), (3, 20)]
    assert (read_to.tail, read_to.since_unix_s) == (None, 3.0)
    assert came_to.rest_of(LogQuery("shop", tail=0, since_unix_s=3.0), 7.0).since_unix_s == 7.0


async def test_job_output_outlives_its_container(rig: Talking) -> None:
    """A query of the job or of its run reads it, and resumes in it."""
    run = "backup-run-7"
    async with rig.daemon():
        entries = (an_entry(run, is_job=True), an_entry())
        await rig.assign(a_task(1, run), a_task(2), entries=entries)
        for number in (1, 2):
            container_id = (await rig.reached(S.RUNNING, number)).container_id
            rig.say(container_id, b"1", b"2", b"3")
            rig.engine.end(container_id, 0)
        await rig.reached(S.COMPLETED)
        await rig.assign()
        await rig.gone(1)
        await rig.gone(2)
        assert not rig.engine.containers
        for name in ("backup", run):
            lines = await rig.read(LogQuery("shop", (name,)))
            assert [(line.attempt, line.line) for line in lines] == [
                (1, b"1"),
                (1, b"2"),
                (1, b"3"),
            ]
        came_to = LogPositions()
        came_to.note(lines[:1])
        rest = came_to.rest_of(LogQuery("shop", (run,)), 0.0)
        assert [line.line for line in await rig.read(rest)] == [b"2", b"3"]
        assert [line.line for line in await rig.read(LogQuery("shop", (run,), tail=1))] == [b"3"]
        later = LogQuery("shop", (run,), kept_since_unix_s=SystemClock().unix_s() + 60)
        assert not await rig.read(later)


async def test_a_recreated_project_cannot_read_job_logs_of_the_earlier_one(rig: Talking) -> None:
    """Not even if the node removes the old container after the name was taken again."""
    run = "dump-run-1"
    async with rig.daemon() as agent:
        await rig.assign(a_task(1, run), entries=(an_entry(run, is_job=True),))
        container_id = (await rig.reached(S.RUNNING)).container_id
        rig.say(container_id, b"secret")
        rig.engine.end(container_id, 0)
        await rig.reached(S.COMPLETED)
        own = LogQuery("shop", ("dump",), kept_since_unix_s=1_700_000_000.0)
        later = LogQuery("shop", ("dump",), kept_since_unix_s=rig.engine.now_unix_s() + 1)
        with agent.log_reader_counts.track_reader(container_id, is_run=True):  # delays the removal
            await rig.assign()
            assert [line.line for line in await rig.read(own)] == [b"secret"]
            assert not await rig.read(later)
        await rig.gone()
        assert [line.line for line in await rig.read(own)] == [b"secret"]
        assert not await rig.read(later)


async def test_logs_of_removed_containers_can_be_queried_after_a_daemon_restart(
    rig: Talking,
) -> None:
    """By revision, as the previous one, by pattern, and to fill up a tail."""
    async with rig.daemon():
        await rig.deploy(1, b"a1", b"b1")
    async with rig.daemon():
        await rig.deploy(2, b"a2", b"b2")
        await rig.deploy(3, b"a3", b"b3")
    async with rig.daemon():
        assert len(rig.engine.containers) == 1
        assert await rig.texts() == [b"a1", b"b1", b"a2", b"b2", b"a3", b"b3"]
        assert await rig.texts(services=("web",), revision=1) == [b"a1", b"b1"]
        assert await rig.texts(services=("web",), revision=3, kept_revisions=(2,), grep="a") == [
            b"a2",
            b"a3",
        ]
        assert await rig.texts(previous=True) == [b"a2", b"b2"]
        assert await rig.texts(attempts=(LogPosition(task_id(1), 1),), tail=1) == [b"b1"]
        assert await rig.texts(tail=2) == [b"a3", b"b3"]
        assert await rig.texts(tail=5) == [b"b1", b"a2", b"b2", b"a3", b"b3"]
        assert await rig.texts(grep="^a", tail=1) == [b"a3"]
        assert await rig.texts(grep="^a", tail=2) == [b"a2", b"a3"]
        lines = await rig.read(LogQuery("shop"))
        since, until = (lines[1].unix_ns / 1e9 - 0.5, lines[2].unix_ns / 1e9 + 0.5)
        assert await rig.texts(since_unix_s=since, until_unix_s=until) == [b"b1", b"a2"]
        assert await rig.texts(removed_since_unix_s=SystemClock().unix_s() + 60) == [b"a3", b"b3"]
        assert not await rig.read(LogQuery("bank"))
        assert not await rig.notices()


async def test_all_attempts_of_a_crash_loop_are_kept(rig: Talking) -> None:
    """A resumed stream repeats none of them, although it has positions only for the last two."""
    async with rig.daemon():
        await rig.assign(a_task(1), entries=(an_entry(restart=RestartPolicy(delay_s=0.0)),))
        for attempt in range(1, 5):
            container_id = (await rig.reached(S.RUNNING, attempt=attempt)).container_id
            rig.say(container_id, b"%d" % attempt)
            if attempt < 4:
                rig.engine.end(container_id, 1)
        assert await rig.texts(previous=True) == [b"3"]
        await rig.assign()
        await rig.gone()
        lines = await rig.read(LogQuery("shop"))
        assert [line.line for line in lines] == [b"1", b"2", b"3", b"4"]
        positions = LogPositions()
        positions.note(lines[:3])
        assert await rig.read(positions.rest_of(LogQuery("shop"), 0.0)) == lines[3:]


async def test_a_container_that_is_removed_during_a_query_is_read_from_the_archive(
    rig: Talking, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The engine would return no lines, and no error."""

    async def replace_container(*_: object) -> list[LogNotice]:
        await rig.deploy(2)
        return []

    monkeypatch.setattr(LogReader, "_describe_missing_lines", replace_container)
    async with rig.daemon():
        await rig.deploy(1, b"a", b"b")
        assert await rig.texts(tail=1) == [b"b"]


async def test_grep_with_follow_returns_old_and_new_matches_once(rig: Talking) -> None:
    """Each match comes once."""
    async with rig.daemon():
        await rig.deploy(1, b"error 1", b"fine")
        container_id = await rig.deploy(2, b"error 2", b"fine")
        async with rig.reading(LogQuery("shop", tail=5, follow=True, grep="error")) as lines:
            assert [text for _, _, text in await taken(lines, 2)] == [b"error 1", b"error 2"]
            rig.say(container_id, b"fine", b"error 3")
            assert await taken(lines, 1) == [(1, 1, b"error 3")]


async def test_a_multi_block_archive_returns_the_same_lines_and_supports_tail_and_grep(
    rig: Talking, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With its streams and any bytes; `zstd -dc` prints its text."""
    monkeypatch.setattr(archiver, "BLOCK_LINES_MAX", 3)
    texts = [b"", b"\xff\x00", *(b"%d" % number for number in range(300))]
    async with rig.daemon():
        container_id = await rig.deploy(1, *texts)
        rig.engine.write_log(container_id, LogStream.STDERR, b"end")
        before = await rig.read(LogQuery("shop"))
        await rig.deploy(2)
        assert await rig.read(LogQuery("shop")) == before
        assert await rig.read(LogQuery("shop", tail=8)) == before[-8:]
        assert await rig.texts(grep="^(7|297)$") == [b"7", b"297"]
        assert await rig.texts(grep="99$", tail=2) == [b"199", b"299"]
    data = await asyncio.to_thread(lambda: next(rig.folder.glob("logs/*.zst")).read_bytes())
    assert blocks.zstd.decompress(data) == b"\n".join([*texts, b"end\n"])


async def test_an_oversized_log_is_archived_with_its_start_and_end_and_a_gap_notice(
    rig: Talking, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A query that covers the gap reports it."""
    for name, value in {"BLOCK_LINES_MAX": 3, "END_LINES_MAX": 2, "SIZE_FRACTION_MAX": 0}.items():
        monkeypatch.setattr(archiver, name, value)
    async with rig.daemon():
        await rig.deploy(1, *(b"%d" % number for number in range(10)))
        await rig.deploy(2)
        lines = await rig.read(LogQuery("shop"))
        assert [line.line for line in lines] == [b"0", b"1", b"2", b"8", b"9"]
        (notice,) = await rig.notices()
        assert notice.startswith("lines of shop/web.1 before 2023-11-14T22:")
        assert not await rig.notices(since_unix_s=lines[-1].unix_ns / 1e9)


async def test_a_corrupt_engine_log_gives_a_notice_before_and_after_archiving(
    rig: Talking, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also to a search that does not match the next line, and after archiving."""
    read_lines = FakeRuntime._lines

    async def mark_damage(*args: object) -> AsyncIterator[LogChunk]:
        async for chunk in read_lines(*args):
            yield replace(chunk, follows_damage=chunk.data == b"b")

    monkeypatch.setattr(FakeRuntime, "_lines", mark_damage)
    async with rig.daemon():
        await rig.deploy(1, b"a", b"b", b"c")
        (notice,) = await rig.notices()
        assert notice.startswith("lines of shop/web.1 before 2023-11-14T22:")
        assert await rig.notices(grep="c") == [notice]
        assert not await rig.notices(tail=1)
        await rig.deploy(2)
        assert await rig.notices() == [notice]


async def test_slow_archiving_does_not_hold_up_restarts(
    rig: Talking, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The old containers stay until their logs are safe."""
    may_save, save = asyncio.Event(), archiver.LogArchiver.save

    async def save_later(*args: object, **options: object) -> None:
        await may_save.wait()
        await save(*args, **options)

    monkeypatch.setattr(archiver.LogArchiver, "save", save_later)
    monkeypatch.setattr("dray.node.agent.tasks.task_steps.REMOVAL_WAIT_S", 0.0)
    async with rig.daemon():
        await rig.assign(a_task(1), entries=(an_entry(restart=RestartPolicy(delay_s=0.0)),))
        for attempt in range(1, 5):
            container_id = (await rig.reached(S.RUNNING, attempt=attempt)).container_id
            rig.say(container_id, b"%d" % attempt)
            if attempt < 4:
                rig.engine.end(container_id, 1)
        assert len(rig.engine.containers) == 4
        await rig.assign()
        may_save.set()
        await rig.gone()
        assert not rig.engine.containers
        assert await rig.texts() == [b"1", b"2", b"3", b"4"]


async def test_archiving_interrupted_by_a_daemon_restart_finishes_with_its_revision(
    rig: Talking, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The stored assignment no longer has the task whose archiving was interrupted."""
    is_saving = asyncio.Event()

    async def never_save(*_: object, **__: object) -> None:
        is_saving.set()
        await asyncio.Event().wait()

    with monkeypatch.context() as patch:
        patch.setattr(archiver.LogArchiver, "save", never_save)
        async with rig.daemon() as agent, asyncio.timeout(HANG_TIMEOUT_S):
            await rig.deploy(1, b"old")
            await rig.assign()
            await is_saving.wait()
            await agent.tasks.flush()
    async with rig.daemon():
        await rig.assign()
        await rig.gone()
        assert await rig.texts(services=("web",), revision=1) == [b"old"]


async def test_a_query_covering_expired_logs_gets_a_notice(rig: Talking) -> None:
    """Also by the next daemon; not to a query of a later time, service or project."""
    async with rig.daemon() as agent:
        await rig.deploy(1, b"old")
        await rig.deploy(2, b"new")
        agent.log_archive.retention = LogRetention(age_max_s=-1.0)
        await agent.log_archive.prune()
    async with rig.daemon():
        assert await rig.texts() == [b"new"]
        (notice,) = await rig.notices()
        assert notice.startswith("node n1 no longer has all lines that removed containers of shop/")
        assert await rig.notices(previous=True, tail=100) == [notice]
        later = rig.engine.now_unix_s()
        assert not await rig.notices(since_unix_s=later)
        assert not await rig.notices(kept_since_unix_s=later)
        assert not await rig.notices(services=("db",))


async def test_a_log_that_cannot_be_archived_or_read_is_reported(
    rig: Talking, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The container is removed all the same, and the other logs are read."""

    def fail(*_: object) -> None:
        raise Unavailable("error from the log driver")

    async with rig.daemon():
        await rig.deploy(1, b"damaged")
        await rig.deploy(2, b"unreadable")
        with monkeypatch.context() as patch:
            patch.setattr(FakeRuntime, "logs", fail)
            await rig.deploy(3, b"fine")
        await asyncio.to_thread(lambda: next(rig.folder.glob("logs/*.zst")).write_bytes(b"junk"))
        for tail in (None, 5):
            assert await rig.texts(tail=tail) == [b"fine"]
        lost, damaged = await rig.notices()
        assert "no longer has all lines" in lost
        assert damaged.endswith("cannot read an archived log: its file is damaged")


async def test_job_output_of_an_earlier_release_is_imported(rig: Talking) -> None:
    """It was stored uncompressed, in another directory."""
    line = LogLine(task_id(1), None, 0, 1_700_000_000 * 10**9, LineStream.STDERR, b"done")
    path = rig.folder / "outputs" / f"shop~backup-run-7~1~1~{task_id(1)}"
    await asyncio.to_thread(path.parent.mkdir)
    await asyncio.to_thread(path.write_bytes, to_bytes(LogLines((line,))))
    async with rig.daemon(), asyncio.timeout(HANG_TIMEOUT_S):
        while await asyncio.to_thread(path.exists):
            await asyncio.sleep(0)
        expected = replace(line, slot=SlotKey("shop", "backup-run-7", 1), attempt=1)
        assert await rig.read(LogQuery("shop", ("backup",))) == [expected]


@pytest.mark.parametrize("follow", [True, False])
async def test_a_job_container_is_kept_while_its_output_is_being_read(
    rig: Talking, follow: bool
) -> None:
    """The timeout for readers of services does not cut off the result of a run."""
    run, count = "seq-run-1", QUEUE_LINES_MAX + 200
    async with rig.daemon() as agent:
        agent.log_reader_counts.drain_timeout_s, agent.log_reader_counts.job_idle_timeout_s = (
            0.0,
            600.0,
        )
        await rig.assign(a_task(1, run), entries=(an_entry(run, is_job=True),))
        container_id = (await rig.reached(S.RUNNING)).container_id
        rig.say(container_id, *(b"%d" % number for number in range(count)))
        items = rig.reader(LogQuery("shop", (run,), follow=follow)).stream_lines()
        async with contextlib.aclosing(items):
            await anext(items)
            await rig.assign()
            await rig.reached(S.STOPPED)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(
                    agent.log_reader_counts.wait_until_drained(container_id), 0.01
                )
            rest = [await anext(items) for _ in range(count - 1)]
            assert rest[-1].line == b"%d" % (count - 1)
        await rig.gone()


async def read_all_pages(rig: Talking, count: int, *, is_before: bool, **fields) -> list[bytes]:
    """Page from one end to the other as the leader does; return the texts in time order."""
    at_ns, texts = 0 if is_before else 1, []
    while True:
        page = LogPage(at_ns, count * is_before, count * (not is_before))
        window = create_windows(page)[not is_before]
        for line in await rig.read(LogQuery("shop", page=page, **fields)):
            window.add(line)
        lines = window.list_lines()
        found = [line.line for line in lines]
        texts = found + texts if is_before else texts + found
        if window.next_line is None:
            return texts
        at_ns = lines[0].unix_ns if is_before else lines[-1].unix_ns + 1


async def test_pages_neither_lose_nor_repeat_a_line(rig: Talking) -> None:
    """With replaced containers, equal times within and across them, and lines out of order."""
    async with rig.daemon():
        for revision in (1, 2, 3):
            log = rig.engine.containers[await rig.deploy(revision)].log
            offsets = [*range(100), *[100] * 150, *(102 + (n ^ 1) for n in range(100))]
            for number, offset in enumerate(offsets):
                unix_ns = 1_700_000_000 * 10**9 + (offset + 50 * revision) * 10**6
                log.append(LogChunk(LogStream.STDOUT, unix_ns, b"%d-%d" % (revision, number)))
        for grep in ("", "7$"):
            lines = await rig.read(LogQuery("shop", grep=grep))
            lines.sort(key=lambda line: (line.unix_ns, line.task_id))
            for is_before in (True, False):
                paged = await read_all_pages(rig, 23, is_before=is_before, grep=grep)
                assert paged == [line.line for line in lines]
                assert len(paged) == (105 if grep else 1_050)


async def test_a_page_reads_little_of_a_large_log(rig: Talking, monkeypatch) -> None:
    """The newest lines, and those after a time."""
    read, to_log_line = [], LogSource.to_log_line
    monkeypatch.setattr(LogSource, "to_log_line", lambda *a: read.append(a) or to_log_line(*a))
    async with rig.daemon():
        await rig.deploy(1, *(b"%d" % number for number in range(900)))
        assert await rig.texts(page=LogPage(0, 2)) == [b"897", b"898", b"899"]
        assert await rig.texts(page=LogPage(1, 0, 2)) == [b"0", b"1", b"2"]
    assert len(read) < 200


@pytest.mark.parametrize("fields", [{}, {"tail": 5}, {"page": LogPage(0, 5)}], ids=str)
async def test_a_container_that_is_removed_as_it_is_read_keeps_its_lines(
    rig: Talking, monkeypatch, fields
) -> None:
    """It was listed, but the engine no longer has it when its log is opened."""
    logs = FakeRuntime.logs

    @contextlib.asynccontextmanager
    async def replace_first(runtime, container_id, query):
        monkeypatch.undo()
        await rig.deploy(2)
        async with logs(runtime, container_id, query) as chunks:
            yield chunks

    async with rig.daemon():
        await rig.deploy(1, b"last words")
        monkeypatch.setattr(FakeRuntime, "logs", replace_first)
        assert await rig.texts(**fields) == [b"last words"]


async def test_a_container_that_the_engine_only_lists_has_lines(rig: Talking, monkeypatch) -> None:
    """A busy engine does not describe a container in time while it restarts it."""
    list_containers = FakeRuntime.list_containers

    async def list_without_times(*args, **kwargs):
        found = await list_containers(*args, **kwargs)
        return [replace(item, started_unix_s=0.0, damage="no response") for item in found]

    async with rig.daemon():
        await rig.deploy(1, b"panic")
        monkeypatch.setattr(FakeRuntime, "list_containers", list_without_times)
        assert await rig.texts(tail=5) == [b"panic"]
