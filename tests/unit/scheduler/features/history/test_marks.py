"""Marks are taken from snapshots, and chosen for a subject and a range."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import Event, EventKind, EventLevel, ProjectSpec
from dray.scheduler.features.history.core.marks import (
    MARKS_MAX,
    REPEATS_MAX,
    build_recovery_mark,
    find_marks,
    select_marks,
)
from dray.scheduler.features.history.core.subjects import Subject
from dray.scheduler.store.core.records import NodeVerdict, ProjectRecord
from dray.scheduler.store.core.release_records import ReleasedService, ReleaseRecord
from dray.scheduler.store.core.volume_records import BackupStatus
from dray.views import Mark, Reboot, RebootPhase, RunHistory, Upgrade, UpgradePhase
from tests.support.builders import a_node, a_snapshot, node_id

SHOP = ProjectSpec("shop")
BASE = replace(
    a_snapshot(nodes=[a_node(1), a_node(2)]),
    projects={"shop": ProjectRecord(SHOP, created_unix_s=100.0)},
)
WARNING = EventLevel.WARNING


def with_events(*events):
    """Return a snapshot whose ring has these events."""
    return replace(BASE, events={0: events})


def test_events_become_marks_once_and_without_the_output_of_programs():
    """A run's mark lasts as long as the run."""
    crash = "shop/web.2 failed: exit code 1"
    events = (
        Event(1, 200, EventKind.TASK, WARNING, "shop/web.2", f"{crash}: hunter2", "task failed"),
        Event(2, 210, EventKind.TASK, EventLevel.INFO, "shop/web.2", "starts", "new slot"),
        Event(
            *(3, 300, EventKind.JOB, EventLevel.INFO, "shop/sum", "done", "run completed"),
            (("duration_s", "40"),),
        ),
        Event(
            *(4, 400, EventKind.SERVICE, EventLevel.INFO, "shop/db", "stopped", "service scaled"),
            *((("change", "stopped"),), "ann"),
        ),
    )
    assert find_marks(None, with_events(*events)) == [
        Mark(200, 0, "restart", "shop/web", crash, "shop", True),
        Mark(260, 300, "job", "shop/sum", "done", "shop"),
        Mark(400, 0, "stop", "shop/db", "stopped (by ann)", "shop"),
    ]
    assert len(find_marks(with_events(*events[:3]), with_events(*events))) == 1


def test_the_mark_of_a_crash_keeps_the_lack_of_memory_as_its_cause():
    """Output that only looks like that cause is left out."""
    crash, cause = (
        "shop/web.1 failed: exit code 137",
        "it was killed: out of memory, the node was full",
    )
    texts = (f"{crash}: {cause}", f"{crash}: {cause}: hunter2", f"{crash}: {cause} hunter2")
    events = (Event(1, 200, EventKind.TASK, WARNING, "shop/web.1", t, "task failed") for t in texts)
    marks = find_marks(None, with_events(*events))
    assert [mark.message for mark in marks] == [texts[0], texts[0], crash]


def test_releases_and_backups_are_marked_when_they_are_new():
    """A release that changes one service belongs to that service."""
    db, web = ReleasedService("db", 1), ReleasedService("web", 1)
    first = ReleaseRecord(1, SHOP, (db, web), created_unix_s=100, changes=("db", "web"))
    second = ReleaseRecord(2, SHOP, (db, ReleasedService("web", 2)), created_unix_s=200, by="ann")
    status = BackupStatus("shop", "shop_data", "s3:x", backups=RunHistory(150), label="data")
    before = replace(BASE, releases={("shop", 1): first}, backup_statuses={"data": status})
    assert [(mark.subject, mark.message) for mark in find_marks(None, before)] == [
        ("shop", "release 1 of shop: db, web"),
        ("shop/data", "volume shop/data was backed up"),
    ]
    after = replace(
        BASE,
        releases={("shop", 1): replace(first), ("shop", 2): replace(second, changes=("web",))},
        backup_statuses={"data": replace(status, backups=RunHistory(150, 250))},
    )
    assert [(mark.subject, mark.message) for mark in find_marks(before, after)] == [
        ("shop/web", "release 2 of shop by ann: web"),
        ("shop/data", "the backup of volume shop/data failed"),
    ]


def test_an_outage_is_one_mark_from_its_first_sign_to_its_end():
    """It also reaches into a range that begins later, and the boot does not change its words."""
    sign = Event(1, 990, EventKind.NODE, WARNING, "node n2", "unreachable", "node unreachable")
    down = replace(with_events(sign), node_verdicts={node_id(2): NodeVerdict(node_id(2), 1000)})
    stored = find_marks(BASE, down)
    outage = Mark(990, 0, "node", "node n2", "node n2 is down", "", True)
    assert select_marks(stored, down, Subject("shop"), 2000, 3000) == (outage,)
    booting = Mark(2490, 0, "node", "node n2", "its daemon is not running", "", True)
    stored += [booting, build_recovery_mark("n2", 2500)]
    ended = replace(outage, end_unix_s=2500)
    assert select_marks(stored, BASE, Subject(node="n2"), 2000, 3000) == (ended,)
    assert not select_marks(stored, BASE, Subject(node="n1"), 2000, 3000)
    assert not select_marks(stored, BASE, Subject(node="n2"), 2600, 3000)


def test_a_service_has_its_own_marks_and_the_jobs_of_its_project():
    """Those of an earlier project of the same name are left out."""
    stored = [
        Mark(50, 0, "release", "shop", "earlier owner", "shop"),
        Mark(200, 0, "release", "shop", "all", "shop"),
        Mark(210, 0, "release", "shop/db", "other service", "shop"),
        Mark(220, 0, "job", "shop/sum", "job", "shop"),
        Mark(230, 0, "restart", "shop/web", "own", "shop"),
        Mark(240, 0, "job", "blog/sum", "other project", "blog"),
    ]
    chosen = select_marks(stored, BASE, Subject("shop", "web"), 0, 1000)
    assert [mark.message for mark in chosen] == ["all", "job", "own"]


def test_frequent_jobs_do_not_displace_a_release():
    """Their runs are merged, and the response stays small."""
    runs = [
        Mark(200 + minute * 60, 0, "job", f"shop/j{job}", "ran", "shop")
        for job in range(20)
        for minute in range(300)
    ]
    release = Mark(150, 0, "release", "shop", "release", "shop")
    chosen = select_marks([release, *runs], BASE, Subject("shop"), 0, 18_300)
    assert (len(chosen), chosen[0]) == (MARKS_MAX, release)
    merged = select_marks(runs[:300], BASE, Subject("shop"), 0, 18_300)
    assert len(merged) <= REPEATS_MAX + 1
    assert merged[1].message == "ran (and 9 more)"


UPGRADED = (230, "upgrade finished")
REBOOTED = (150, "the rolling reboot reboots n2")
DOWN, BOOTING = (200, "node down"), (210, "node agent down")
DAEMON_RESTART = "the daemon of node n2 restarted for the upgrade to 0.2"


@pytest.mark.parametrize(
    ("steps", "ready_s", "message", "is_failure"),
    [
        ((DOWN, BOOTING), 220, "node n2 is down", True),
        ((BOOTING, UPGRADED), 240, DAEMON_RESTART, False),
        ((BOOTING, (230, "upgrade failed")), 240, "node n2 is agent down", True),
        ((DOWN, BOOTING, UPGRADED), 220, "node n2 is down", True),
        ((REBOOTED, DOWN, BOOTING), 220, "node n2 restarted for the rolling reboot", False),
        ((REBOOTED, DOWN, BOOTING), 900, "node n2 is down", True),
    ],
)
def test_only_planned_work_that_went_well_is_no_failure(steps, ready_s, message, is_failure):
    """A power loss keeps its words when the host boots, also during an upgrade."""
    events = (
        Event(n, at_s, EventKind.NODE, WARNING, "node n2", f"node n2 is {reason[5:]}", reason)
        for n, (at_s, reason) in enumerate(steps)
    )
    snapshot = replace(
        with_events(*events),
        upgrade=Upgrade("u", "0.2", UpgradePhase.DONE, started_unix_s=120),
        reboot=Reboot("r", RebootPhase.DONE, timeout_s=600),
    )
    stored = [*find_marks(None, snapshot), build_recovery_mark("n2", ready_s)]
    (mark,) = select_marks(stored, snapshot, Subject(node="n2"), 100, 1000)
    assert (mark.message, mark.is_failure, mark.end_unix_s) == (message, is_failure, ready_s)
