"""The history of metrics is recorded, stored within its limits, and read back at any resolution."""

from __future__ import annotations

import shutil
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import pytest

from dray.cluster.node_messages import LoadedRoutes
from dray.errors import InvalidRequest, ResourceExhausted
from dray.model import (
    DURATIONS_S,
    Event,
    EventKind,
    EventLevel,
    IngressRoute,
    NodeCondition,
    NodeUsage,
    ProjectSpec,
    RouteRequests,
    ServiceExtensions,
    TaskUsage,
)
from dray.scheduler.features.history.core import query, retention
from dray.scheduler.features.history.core.blocks import (
    ALL_MINUTES,
    MARKS_MAX,
    BlockId,
    encode_block,
)
from dray.scheduler.features.history.core.grid import Grid, choose_grid
from dray.scheduler.features.history.core.query import PART_POINTS_MAX, Query, coarsen_for_parts
from dray.scheduler.features.history.core.recorder import Recorder
from dray.scheduler.features.history.core.retention import HOURS_MAX, choose_expired_hours
from dray.scheduler.features.history.core.rows import DISK, RowKey
from dray.scheduler.features.history.core.subjects import Subject
from dray.scheduler.features.history.files import HistoryFiles
from dray.scheduler.features.history.reading import read_history
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState
from dray.scheduler.state.core.interfaces import LeaderState
from dray.scheduler.state.core.traffic import RequestStats, TrafficAggregator
from dray.scheduler.store.core.records import ProjectRecord
from dray.views import Mark
from dray.views.metrics import NO_DATA
from tests.support.builders import a_key, a_record, a_service, a_slot, a_snapshot, a_task, node_id

MIB = 1 << 20
HOUR = 480_000
START = 60 * HOUR  # a minute
URL = "https://shop.test"
WEB, ROUTE, N1 = Subject("shop", "web"), Subject("shop", "web", URL), Subject(node="n1")
TASKS = {number: a_task(number, a_slot(number)) for number in (1, 2)}


def requests(fast=0, slow=0):
    """Return requests of 10 to 20 ms, and of 2 to 5 s."""
    counts = tuple({0.02: fast, 5.0: slow}.get(bound, 0) for bound in DURATIONS_S)
    return RequestStats(fast + slow, 0, counts)


class Leader:
    """Records two nodes, each with a replica of shop/web, and reads what it has stored."""

    def __init__(self, directory, users=()):
        routes = ServiceExtensions(ingress=(IngressRoute("shop.test", 80, users=users),))
        self.snapshot = replace(
            a_snapshot([a_record(a_service(dray=routes))], {n: [t] for n, t in TASKS.items()}),
            projects={"shop": ProjectRecord(ProjectSpec("shop"), created_unix_s=1.5)},
        )
        self.files, self.recorder = HistoryFiles(directory), Recorder()
        self.now_s, self.warnings = 60.0 * START, []

    def sample(self, cpu=(100, 100), down=(), counted=None, written=0, elapsed_s=60.0):
        """Let time pass in which the nodes report this."""
        self.now_s += elapsed_s
        nodes = {
            node_id(number): NodeObservation(
                NodeCondition.DOWN if number in down else NodeCondition.READY,
                0.0,
                usage=NodeUsage(cpu[number - 1], 512 * MIB, 900 * MIB),
                routes={a_key(): LoadedRoutes(a_key())},
            )
            for number in TASKS
        }
        usage = {
            task.task_id: TaskUsage(task.task_id, cpu[n - 1], 8 * MIB, block_write_bytes=written)
            for n, task in TASKS.items()
        }
        state, counts = LeaderState(ObservedState(nodes), usage), {(a_key(), URL): counted}
        sample = self.snapshot, state, counts if counted else {}, self.now_s, elapsed_s
        if block := self.recorder.update(*sample):
            self.files.add_block(*block, int(self.now_s // 3_600))

    def query(self, query, step, count):
        """Return the response for some points from the start."""
        state = SimpleNamespace(snapshot=self.snapshot, now_unix_s=self.now_s)
        grid = Grid(START, step, count)
        response, self.warnings = read_history(self.files, self.recorder, state, query, grid)
        return response

    def read(self, subject, name, step=1, count=3):
        """Return the values and the peaks of one metric; None if it has no data."""
        total = self.query(Query(subject), step, count).total
        return next(((s.values, s.peaks) for s in total.series if s.name == name), None)


def test_a_minute_averages_its_samples_and_adds_up_replicas(tmp_path):
    """The minute that has not ended is included, and a restart's counter is no negative rate."""
    leader = Leader(tmp_path)
    leader.sample(cpu=(100, 50), written=6_000, elapsed_s=30)
    leader.sample(cpu=(300, 50), written=9_000, elapsed_s=30)
    leader.sample(cpu=(10, 10), written=0)
    assert leader.read(WEB, "cpu_millis")[0] == (250, 20, NO_DATA)
    assert leader.read(WEB, "memory_bytes")[0] == (16 * MIB, 16 * MIB, NO_DATA)
    assert leader.read(WEB, "disk_io_bytes_per_s")[0] == (100, 0, NO_DATA)
    assert leader.read(N1, "cpu_millis")[0] == (200, 10, NO_DATA)
    assert leader.read(N1, "disk_bytes")[0] == (900 * MIB, 900 * MIB, NO_DATA)


def test_what_nobody_reports_is_a_gap_and_a_quiet_route_is_zero(tmp_path):
    """The leader still has the last report of a node that is down."""
    leader = Leader(tmp_path)
    for down in ((), (1,), (1, 2)):
        leader.sample(down=down)
    assert leader.read(N1, "cpu_millis")[0] == (100, NO_DATA, NO_DATA)
    assert leader.read(WEB, "cpu_millis")[0] == (200, 100, NO_DATA)
    assert leader.read(ROUTE, "requests_per_s")[0] == (0, 0, NO_DATA)
    assert leader.read(ROUTE, "p95_s") is None
    coarse = leader.query(Query(N1), 60, 2).total
    assert (coarse.series[0].values, coarse.missing_minutes) == ((100, NO_DATA), (2, 0))


def test_an_outage_ends_when_the_node_returns_to_another_leader(tmp_path):
    """The new leader has no event for that, and a later outage is a separate one."""
    leader = Leader(tmp_path)
    for sequence in (1, 2):
        sign = EventKind.NODE, EventLevel.WARNING, "node n1", "unreachable", "node unreachable"
        events = {0: (Event(sequence, leader.now_s + 30, *sign),)}
        leader.snapshot = replace(leader.snapshot, events=events)
        leader.sample(down=(1,))
        leader.recorder = Recorder()
        for _ in range(3):
            leader.sample()
    marks = leader.query(Query(N1), 1, 8).marks
    assert [mark.end_unix_s - mark.unix_s for mark in marks] == [90, 90]


def test_a_route_whose_requests_are_not_counted_does_not_read_as_quiet(tmp_path):
    """Proxies cannot count a route with passwords."""
    leader = Leader(tmp_path, users=(("ann", "hash"),))
    leader.sample()
    assert leader.read(ROUTE, "requests_per_s") is None


@pytest.mark.parametrize(("step", "count"), [(30, 2), (60, 1), (1_440, 1)])
def test_a_long_point_merges_histograms_and_keeps_its_highest_minute(tmp_path, step, count):
    """Averaging the minutes' percentiles would give over 100 ms; rows and summaries agree."""
    leader = Leader(tmp_path)
    for minute in range(62):
        is_peak = minute == 7
        counted = requests(slow=6) if is_peak else requests(fast=600)
        leader.sample(cpu=(3_000 * is_peak, 0), counted=counted)
    assert leader.files.list_blocks() == [BlockId(HOUR, ALL_MINUTES), BlockId(HOUR + 1, 1)]
    for subject in (ROUTE, WEB, Subject("shop")):
        values, peaks = leader.read(subject, "p95_s", step, count)
        assert (values[0], peaks[0]) == pytest.approx((0.0195, 4.85), rel=0.01)
    values, peaks = leader.read(WEB, "cpu_millis", step, count)
    assert (values[0], peaks[0]) == (3_000 / min(step, 62), 3_000)


def test_a_nodes_return_is_no_peak_of_requests():
    """Its first report has the requests of its whole absence."""
    traffic = TrafficAggregator()

    def report(node, count):
        counted = RouteRequests(a_key(), URL, None, count, 0, requests(count).duration_buckets)
        traffic.add_report(node_id(node), [counted], 0.0)

    for node, count in ((1, 500), (2, 500), (1, 503), (2, 504)):
        report(node, count)
    assert traffic.take_new_requests() == {(a_key(), URL): requests(7)}
    traffic.note_long_absence(node_id(1))
    report(1, 9_000)
    report(1, 9_002)
    assert traffic.take_new_requests() == {(a_key(), URL): requests(2)}


def test_a_tenant_gets_only_the_present_project_of_a_name(tmp_path):
    """Those who see all projects keep the history across `dray down` and `dray up`."""
    leader = Leader(tmp_path)
    leader.sample()
    later = ProjectRecord(ProjectSpec("shop"), created_unix_s=2.5)
    leader.snapshot = replace(leader.snapshot, projects={"shop": later})
    leader.sample()
    response = leader.query(Query(Subject("shop"), True, {"shop": 2.5}), 1, 2)
    assert [h.series[0].values for h in (response.total, *response.parts)] == [(NO_DATA, 200)] * 2
    assert leader.read(WEB, "cpu_millis", count=2)[0] == (200, 200)


def add_disk_rows(files, hour, by_minute, marks=()):
    """Store a block with n1's used MiB by the minute."""
    rows = {RowKey(DISK, N1): {minute: [used] for minute, used in by_minute.items()}}
    block_id = BlockId(hour, sum(1 << minute for minute in by_minute))
    files.add_block(block_id, encode_block(rows, marks), hour)


def test_a_digest_has_the_figures_of_its_hours_and_follows_them(tmp_path):
    """A damaged one is skipped and made again, and a late copy of a minute replaces it."""
    leader = Leader(tmp_path)
    for hour in range(7):
        add_disk_rows(leader.files, HOUR + hour, {0: 1, 1: 3 + 12 * (hour == 2)})
    (digest,) = tmp_path.glob("*.digest")
    with mock.patch.object(query, "decode_summaries", wraps=query.decode_summaries) as decode:
        assert leader.read(N1, "disk_bytes", 360, 1) == ((3 * MIB,), (15 * MIB,))
    assert decode.call_count == 1
    digest.write_bytes(digest.read_bytes()[:-3])
    assert leader.read(N1, "disk_bytes", 360, 1) == ((3 * MIB,), (15 * MIB,))
    add_disk_rows(leader.files, HOUR + 7, {0: 1})
    assert (leader.warnings, digest.exists()) == ([], True)
    add_disk_rows(leader.files, HOUR, {2: 16})
    add_disk_rows(leader.files, HOUR + 8, {0: 1})
    assert leader.read(N1, "disk_bytes", 360, 1) == ((4 * MIB,), (16 * MIB,))
    assert not digest.exists()


def test_overlapping_blocks_count_each_minute_once(tmp_path):
    """A copy or an interrupted merge leaves them, and a clock that was set back repeats minutes."""
    leader = Leader(tmp_path)
    add_disk_rows(leader.files, HOUR, {0: 1, 1: 2})
    add_disk_rows(leader.files, HOUR, {1: 2, 2: 9, 3: 4})
    add_disk_rows(leader.files, HOUR, {0: 77})
    (tmp_path / ".interrupted.block.new").touch()
    assert leader.read(N1, "disk_bytes", 60, 1) == ((4 * MIB,), (9 * MIB,))
    add_disk_rows(leader.files, HOUR + 1, {0: 1})
    assert len(list(tmp_path.iterdir())) == 2
    assert leader.read(N1, "disk_bytes", 1, 4)[0] == (MIB, 2 * MIB, 9 * MIB, 4 * MIB)


@pytest.mark.parametrize(
    "damage",
    [lambda d: b"", lambda d: d[:-3], lambda d: b"\xff" * len(d)],
    ids=["empty", "cut", "noise"],
)
def test_a_damaged_block_is_reported_and_makes_way_for_a_copy(tmp_path, damage):
    """The other blocks stay readable, and it is never sent to another scheduler."""
    leader = Leader(tmp_path)
    for minute in range(3):
        add_disk_rows(leader.files, HOUR, {minute: 5})
    first, second, _ = sorted(tmp_path.iterdir())
    for path in (first, second):
        path.write_bytes(damage(path.read_bytes()))
    assert leader.files.read_block(BlockId(HOUR, 1)) is None
    assert leader.read(N1, "disk_bytes")[0] == (NO_DATA, NO_DATA, 5 * MIB)
    assert leader.warnings == [f"some history is missing: {second} is damaged"]
    assert leader.files.list_unwanted_minutes() == {HOUR: 0b100}


def test_the_last_space_of_a_disk_is_left_to_etcd(tmp_path, monkeypatch):
    """What is stored stays."""
    files = HistoryFiles(tmp_path)
    add_disk_rows(files, HOUR, {0: 5})
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=100 * MIB))
    with pytest.raises(ResourceExhausted):
        add_disk_rows(files, HOUR, {1: 5})
    assert files.list_blocks() == [BlockId(HOUR, 1)]


def test_the_size_limit_deletes_old_hours_and_does_not_fetch_them_again(tmp_path, monkeypatch):
    """Another scheduler may still have them."""
    files = HistoryFiles(tmp_path)
    add_disk_rows(files, HOUR, {0: 5})
    monkeypatch.setattr(retention, "HISTORY_BYTES_MAX", len(files.read_block(BlockId(HOUR, 1))))
    add_disk_rows(files, HOUR + 1, {0: 5})
    assert files.list_blocks() == [BlockId(HOUR + 1, 1)]
    assert files.list_unwanted_minutes() == {HOUR: ALL_MINUTES, HOUR + 1: 1}


@pytest.mark.parametrize("error_hours", [0, 3, -3, 72, -72, 240, -240, 90_000, -HOUR + 1])
@pytest.mark.parametrize("is_leader", [True, False])
def test_a_wrong_clock_deletes_no_more_than_a_right_one(error_hours, is_leader):
    """Five hours with the wrong clock, then five with the right one, keep the newest real hours."""
    hours = dict.fromkeys(range(HOUR - HOURS_MAX + 1, HOUR + 1), 1)
    for hour in range(HOUR + 1, HOUR + 11):
        now_hour = hour + error_hours * (hour <= HOUR + 5)
        hours[now_hour if is_leader else hour] = 1
        for expired in choose_expired_hours(hours, now_hour):
            del hours[expired]
    assert len(hours) <= HOURS_MAX
    assert hours.keys() >= {*range(HOUR - HOURS_MAX + 11, HOUR + 1), *range(HOUR + 6, HOUR + 11)}


def test_a_flood_of_marks_displaces_no_release(tmp_path):
    """A block has a limit."""
    leader, at_s = Leader(tmp_path), 60.0 * START
    runs = [Mark(at_s + n, 0, "job", "shop/cron", "it ran", "shop") for n in range(MARKS_MAX + 9)]
    release = Mark(at_s + 900, 0, "release", "shop", "release 2", "shop")
    add_disk_rows(leader.files, HOUR, {0: 5}, [*runs, release])
    assert release in leader.query(Query(Subject("shop")), 60, 1).marks


@pytest.mark.parametrize("range_s", [1, 3_600, 7 * 86_400, 400 * 86_400])
@pytest.mark.parametrize("points", [2, 30, 1_500])
def test_a_grid_covers_its_range_with_the_points_that_fit(range_s, points):
    """Also when many parts share a response."""
    now_s = 60.0 * START + 1_234
    grid = choose_grid(now_s - range_s, 0, points, now_s)
    for each, count_max in ((grid, points), (coarsen_for_parts(grid, 200), PART_POINTS_MAX // 200)):
        assert 60 * each.start_minute <= now_s - range_s < now_s <= 60 * each.end_minute
        assert each.point_count <= count_max


@pytest.mark.parametrize(
    "request_fields",
    [(9, 8, 0), (float("nan"), 9, 0), (1, float("inf"), 0), (1, 0, 0), (0, 0, 1), (0, 0, 1_501)],
)
def test_an_invalid_range_is_refused(request_fields):
    """Backwards, not a number, too long, or with too few or too many points."""
    with pytest.raises(InvalidRequest):
        choose_grid(*request_fields, 60.0 * START)


def test_gaps_are_separate_and_exact_at_every_step(tmp_path):
    """The time before the first data is no gap, and one that lasts ends now."""
    leader = Leader(tmp_path)
    for minute in range(365):
        is_down = minute < 3 or 23 <= minute < 53 or minute == 130 or minute >= 362
        leader.sample(down=(1,) * is_down)
    for step, count in ((1, 400), (20, 20), (180, 3), (360, 2)):
        gaps = leader.query(Query(N1), step, count).total.gaps
        minutes = [(gap.start_unix_s / 60 - START, gap.end_unix_s / 60 - START) for gap in gaps]
        assert minutes == [(23, 53), (130, 131), (362, 365)]
