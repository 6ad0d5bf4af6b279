"""List views have readable tables and stable JSON keys."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from dray.cli.views.lists import (
    EventsView,
    HistoryView,
    MembersView,
    NodesView,
    OrphansView,
    ProjectsView,
)
from dray.cli.views.tables import View
from dray.cli.views.tasks import TasksView
from dray.model import (
    Event,
    EventKind,
    EventLevel,
    MemberState,
    NodeCondition,
    PortProtocol,
    PublishedPort,
    PublishMode,
    ReachKind,
)
from dray.views import (
    GossipMember,
    Orphan,
    Project,
    Rollout,
    RolloutState,
    SlotState,
    SlotStateCount,
)
from dray.views.text import format_ports
from tests.support.builders import a_port, a_record, a_service, a_slot, node_id, task_id
from tests.unit.cli.views.builders import NOW_S, a_node_view, a_task_view


def _plain(view: Any) -> list[dict[str, Any]]:
    found = view.to_json()
    assert isinstance(found, list)
    return found


def test_task_json_has_stable_keys() -> None:
    """`ps --format json` has these names in this order, and times in UTC."""
    from dray.views import Task

    waiting = Task(a_slot(2), SlotState.PENDING, reason="no node has 2 GiB")
    running, pending = _plain(TasksView([a_task_view(), waiting], NOW_S))
    assert list(running) == [
        "project",
        "service",
        "slot",
        "task_id",
        "node",
        "state",
        "health",
        "image",
        "address",
        "since",
        "exit_code",
        "attempt",
        "reason",
        "revision",
        "ports",
        "traffic_percent",
        "restarts",
        "is_crash_looping",
        "is_replaced",
        "interruption",
        "urls",
        "commit",
    ]
    assert (running["state"], running["health"], running["attempt"]) == ("running", "healthy", 2)
    assert running["since"] == "2023-11-14T22:12:20.000Z"
    assert (pending["task_id"], pending["node"], pending["attempt"]) == ("", "", None)
    assert (pending["state"], pending["reason"]) == ("pending", "no node has 2 GiB")


def test_task_rows_show_running_or_unhealthy_state_and_age() -> None:
    """A check that has not succeeded yet is beside the state; one that has says nothing."""
    view = TasksView([a_task_view(), a_task_view(2, state=SlotState.UNHEALTHY)], NOW_S)
    rows = view.table().rows
    assert [row[1] for row in rows] == ["running", "unhealthy"]
    assert [row[4] for row in rows] == ["1 min", "1 min"]


def test_published_ports_are_formatted_as_in_docker() -> None:
    """Neighbours are one range; programs get each port."""
    ports = (
        PublishedPort(80, 8080),
        PublishedPort(53, 53, protocol=PortProtocol.UDP, host_ip="127.0.0.1"),
        *(PublishedPort(9000 + number, 9100 + number) for number in range(3)),
        PublishedPort(443, mode=PublishMode.HOST),
        PublishedPort(22, 2200, 2210, mode=PublishMode.HOST, host_ip="::1"),
    )
    assert format_ports(ports) == (
        "8080->80/tcp, 127.0.0.1:53->53/udp, 9100-9102->9000-9002/tcp, any->443/tcp, "
        "[::1]:2200-2210->22/tcp"
    )
    view = TasksView([replace(a_task_view(), ports=ports[:2])], NOW_S)
    assert "8080->80/tcp, 127.0.0.1:53->53/udp" in view.table().rows[0]
    assert _plain(view)[0]["ports"][1] == {
        "published": 53,
        "target": 53,
        "protocol": "udp",
        "mode": "ingress",
        "host_ip": "127.0.0.1",
    }


def test_history_rows_show_task_counts_and_rolled_back_revisions() -> None:
    """Tasks count for the newest revision that leaves them as they are."""
    tasks = [replace(a_task_view(each), service_revision=1, runs_revision=2) for each in (1, 2)]
    rollout = Rollout(RolloutState.ROLLED_BACK, from_revision=2, to_revision=3)
    revisions = [a_record(revision=number) for number in (3, 2, 1)]
    view = HistoryView(revisions, NOW_S, tasks, rollout)
    assert [row[-1] for row in view.table().rows] == [
        "failed, rolled back",
        "in use by 2 containers",
        "",
    ]
    found = [(each["tasks"], each["is_failed"]) for each in _plain(view)]
    assert found == [(0, True), (2, False), (0, False)]


def test_node_json_has_stable_keys() -> None:
    """`node ls --format json` has these names in this order."""
    view = NodesView([a_node_view(), a_node_view(2, condition=NodeCondition.DOWN, is_full=True)])
    first, second = _plain(view)
    assert list(first) == [
        "id",
        "name",
        "address",
        "condition",
        "faults",
        "availability",
        "labels",
        "capacity",
        "reserved",
        "used",
        "version",
        "role",
        "engine_labels",
        "taints",
        "paths",
    ]
    assert (first["role"], first["engine_labels"]) == ("worker", {})
    assert (first["labels"], first["used"]["cpu_millis"]) == ({"zone": "a"}, 2000)
    assert (second["condition"], second["faults"]) == ("down", ["disk_full"])
    assert view.table().rows[0][6:8] == ("1.5 of 4", "1.0 GiB of 8.0 GiB")


def test_each_list_has_one_row_and_one_json_object_per_item() -> None:
    """Each list has a row and an object an item."""
    project = Project("shop", 7, NOW_S - 90, NOW_S - 90, 2, (SlotStateCount(SlotState.RUNNING, 3),))
    event = Event(1, NOW_S - 5, EventKind.NODE, EventLevel.WARNING, "node n1", "is down", "silent")
    member = GossipMember(node_id(1), "n1", None, 5, 1, MemberState.SUSPECT, ReachKind.SILENT, 1.25)
    views: list[tuple[View, str]] = [
        (ProjectsView([project], NOW_S), "3 running"),
        (EventsView([event], NOW_S), "is down"),
        (HistoryView([a_record()], NOW_S), "1"),
        (MembersView([member]), "suspect"),
    ]
    for view, shown in views:
        (row,) = view.table().rows
        assert shown in row, row
        assert len(_plain(view)) == 1


@pytest.mark.parametrize(("count", "shown"), [(50, "1-50->1-50/tcp"), (51, "1-50->1-50/tcp, …")])
def test_a_truncated_port_list_is_marked_as_partial(count: int, shown: str) -> None:
    """A part of them is not shown as if it were all."""
    ports = tuple(a_port(number, number) for number in range(1, count + 1))
    (row,) = ProjectsView([Project("shop", ports=ports)], NOW_S).table().rows
    assert row[-1] == shown


def test_revisions_and_events_show_their_user() -> None:
    """People see the user, and programs find them under `by`."""
    event = Event(1, NOW_S, EventKind.NODE, EventLevel.INFO, "node n1", "was paused", by="eve")
    history = HistoryView([replace(a_record(), by="eve")], NOW_S)
    assert history.table().rows[0][history.table().columns.index("BY")] == "eve"
    assert EventsView([event], NOW_S).table().rows[0][-1] == "was paused (by eve)"
    assert [_plain(view)[0]["by"] for view in (history, EventsView([event], NOW_S))] == ["eve"] * 2


def test_orphans_are_named_with_their_nodes() -> None:
    """Who has to accept a loss sees what it is of."""
    view = OrphansView([("n1", [Orphan(task_id(7), a_slot(2))]), ("n2", [])])
    assert view.table().rows == (("shop/web.2", "n1", ""),)
    assert _plain(view)[0]["task_id"] == task_id(7)


def test_the_history_names_stops_starts_and_restarts() -> None:
    """Such revisions otherwise look like the one before."""
    records = [
        replace(a_record(a_service(replicas=count), revision=number), is_restart=number == 4)
        for number, count in ((4, 2), (3, 2), (2, 0), (1, 2))
    ]
    notes = [row[-1].partition(",")[0] for row in HistoryView(records, 0.0).table().rows]
    assert notes[:3] == ["restarted", "started", "stopped"]
