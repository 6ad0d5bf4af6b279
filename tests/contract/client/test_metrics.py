"""`dray metrics` and `GetMetrics` explain last night, from any scheduler, to those who may know."""

from __future__ import annotations

import asyncio
import datetime
import re
from contextlib import asynccontextmanager
from dataclasses import replace
from unittest import mock

import pytest

from dray.cli.views.metrics import MetricsView
from dray.errors import InvalidRequest, NotFound, PermissionDenied
from dray.model import NodeUsage, TaskUsage
from dray.scheduler.features.history import feature
from dray.scheduler.features.history.core.recorder import Recorder
from dray.scheduler.features.history.feature import HistoryService
from dray.scheduler.features.history.files import HistoryFiles
from dray.scheduler.state.core.traffic import TrafficAggregator
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.records import LeaderRecord, SchedulerRecord
from dray.scheduler.store.interface import Delete, Put
from dray.utils.polling import poll
from dray.utils.timeouts import cancel_and_wait
from tests.contract.client import last_night as scene
from tests.contract.client.commands import run_command
from tests.contract.client.rig import DEADLINE_S, AheadClock, ApiScheduler, cluster, with_nodes
from tests.contract.client.tenants import TASK_NUMBERS, two_tenants
from tests.support.builders import CLUSTER_ID, node_id, task_id


def find_row(output, *starts):
    """Return the cells of the only row that begins with some cells."""
    rows = (re.split(r" {2,}", line) for line in output.splitlines())
    (row,) = (row for row in rows if row[: len(starts)] == list(starts))
    return row


async def test_a_user_finds_the_slow_release_the_leak_and_the_outage(tmp_path):
    """The steps of the guide, from the whole cluster down to the minute."""
    async with scene.last_night(tmp_path) as night:

        def at(minute):
            moment = datetime.datetime.fromtimestamp(night.get_time(minute)).astimezone()
            return moment.strftime("%Y-%m-%dT%H:%M")

        async def show(words):
            status, out, err = await run_command(night.made, "metrics", *words.split())
            assert (status, err) == (0, "")
            return out

        overview = await show("--since 12h")
        assert "195 ms (975 ms)" in find_row(overview, "shop")
        assert find_row(overview, "node n3")[-1].startswith(f"{at(scene.OUTAGE)} to ")
        assert re.search(f"{at(scene.OUTAGE)} to .* node n3 is down", overview)

        slow = scene.SLOW_RELEASE
        web = await show(f"shop/web --since {at(slow - 10)} --until {at(slow + 10)}")
        assert find_row(web, at(slow - 1), "10.1/s")[3] == "195 ms"
        assert find_row(web, at(slow), "10.1/s")[3] == "975 ms"
        assert find_row(web, at(slow), "release")[3] == "release 2 of shop: web (image)"

        assert "GiB)" in find_row(await show("-p shop --since 12h"), "shop/worker")[5]
        assert await show("shop") == await show("-p shop")
        worker = await show("shop/worker --since 12h --points 800")
        memory = [find_row(worker, at(m), "3.0 %")[2] for m in (scene.LEAK, 359, scene.KILL)]
        assert memory == ["100 MiB", "816 MiB", "100 MiB"]
        assert find_row(worker, at(scene.LEAK), "release")[3].endswith("worker (image)")
        assert "out of memory" in find_row(worker, at(scene.KILL), "restart")[3]

        # The history of a node outlives its record.
        await night.made.write(Delete(keys.node_key(node_id(3))), Delete(keys.node_name_key("n3")))
        async with night.made.client() as client:
            start_s, end_s = night.get_time(scene.OUTAGE - 1), night.get_time(scene.OUTAGE + 1)
            response = await client.get_metrics(node="n3", since_unix_s=start_s, until_unix_s=end_s)
            fields = MetricsView(response).to_json()
            assert fields["series"]["cpu_millis"]["values"] == [160, None]
            assert [mark["kind"] for mark in fields["marks"]] == ["node"]
            route = await client.get_metrics("shop", route=scene.URL)
            assert (route.total.service, len(route.total.series)) == ("web", 3)
            for unknown in ({"node": "n9"}, {"project": "x"}, {"project": "shop", "route": "x"}):
                with pytest.raises(NotFound):
                    await client.get_metrics(**unknown)
            with pytest.raises(InvalidRequest):
                await client.get_metrics("shop", node="n1")


async def test_a_tenant_sees_nodes_and_its_own_projects_only(tmp_path):
    """Also through a scheduler that forwards the call, and after a name has changed its owner."""
    with mock.patch.object(ApiScheduler, "directory", tmp_path):
        async with two_tenants() as (made, log_in):
            nodes = {
                i: replace(node, usage=NodeUsage(9)) for i, node in made.observed.nodes.items()
            }
            state = replace(
                made.first.leadership.held,
                observed=replace(made.observed, nodes=nodes),
                usage={task_id(n): TaskUsage(task_id(n), 5) for n in TASK_NUMBERS.values()},
            )
            recorder, snapshot = Recorder(), made.first.mirror.snapshot
            recorder.update(snapshot, state, {}, made.clock.unix_s(), 5.0)
            blocks = list(recorder.encode_open_minute().items())
            await asyncio.to_thread(scene.store_by_hour, tmp_path, blocks)

            async def list_seen(user):
                async with made.client(made.schedulers[1], tls=log_in(user)) as client:
                    response = await client.get_metrics(with_parts=True)
                parts = {part.project or part.node for part in response.parts}
                return parts, {mark.project for mark in response.marks}

            assert await list_seen("root") == ({"n1", "shop", "bank"}, {"shop", "bank"})
            assert await list_seen("shop-team") == ({"n1", "shop"}, {"shop"})
            async with made.client(tls=log_in("shop-team")) as client:
                with pytest.raises(PermissionDenied):
                    await client.get_metrics("bank")
            later = replace(snapshot.projects["shop"], created_unix_s=made.clock.unix_s())
            await made.write(Put(keys.project_key("shop"), encode(later)))
            assert await list_seen("shop-team") == ({"n1"}, set())


class SteppedClock(AheadClock):
    """A clock on which a minute passes in the recorder's sleep, whenever the test lets it."""

    def __init__(self):
        self.minutes = asyncio.Semaphore(0)

    async def sleep(self, duration_s):
        """Only the recorder sleeps for about five seconds or more than twenty."""
        if duration_s <= 1.0:
            return
        if not 4 < duration_s < feature.SAMPLE_INTERVAL_MAX_S + 1:
            await asyncio.Event().wait()
        await self.minutes.acquire()
        self.ahead_s += 60


@asynccontextmanager
async def running(*coroutines):
    """Run loops until the block exits."""
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    try:
        yield
    finally:
        await cancel_and_wait(*tasks)


async def test_schedulers_copy_the_history_from_each_other(tmp_path):
    """The leader's minutes reach a follower at once, and a leader gets what only a follower has."""
    directory = property(lambda scheduler: tmp_path / scheduler.scheduler_id)
    clock = SteppedClock()
    with (
        mock.patch.object(ApiScheduler, "directory", directory),
        mock.patch("tests.contract.client.rig.AheadClock", return_value=clock),
    ):
        async with cluster(2) as made:
            await with_nodes(made, 1)
            first, second = made.schedulers
            leader, follower = (each.app.get(HistoryService) for each in made.schedulers)
            files = [HistoryFiles(each.directory / "history") for each in made.schedulers]
            old = Recorder()
            old.update(first.mirror.snapshot, first.leadership.held, {}, clock.unix_s() - 9_000, 5)
            blocks = list(old.encode_open_minute().items())
            await asyncio.to_thread(scene.store_by_hour, second.directory, blocks)
            await made.write(
                *(
                    Put(keys.scheduler_key(s.scheduler_id), encode(record))
                    for s in made.schedulers
                    for record in [SchedulerRecord(s.scheduler_id, str(s.address), wire_minor=99)]
                ),
                Put(
                    keys.LEADER_KEY,
                    encode(LeaderRecord(first.scheduler_id, CLUSTER_ID, 1, str(first.address))),
                ),
            )

            async def wait_for_minutes(count):
                async for _ in poll(AheadClock(), 0.01, DEADLINE_S):
                    stored = [await asyncio.to_thread(f.list_unwanted_minutes) for f in files]
                    if (
                        stored[0] == stored[1]
                        and sum(map(int.bit_count, stored[0].values())) == count
                    ):
                        return
                raise AssertionError(stored)

            loops = leader.copy_from_peers(), follower.copy_from_peers()
            async with running(leader.record(TrafficAggregator()), *loops):
                await wait_for_minutes(1)
                clock.minutes.release()
                for count in (2, 3):
                    clock.minutes.release()
                    await wait_for_minutes(count)
