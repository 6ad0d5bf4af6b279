"""A task does not start on a volume while a task that it succeeds still writes there."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import NodeCondition, ServiceKey, UpdateOrder
from dray.scheduler.commands.core import projects
from dray.scheduler.planning.reconcile import (
    MoveTask,
    StopTask,
)
from dray.scheduler.store.core.records import NodeVerdict
from dray.scheduler.store.core.snapshot import VolumeKey
from tests.support.builders import node_id
from tests.unit.scheduler.commands.cluster import call_as
from tests.unit.scheduler.planning.reconcile.volume_handover import (
    DATA,
    POSTGRES,
    START_FIRST,
    deploy,
    list_started,
    plan,
    task_of,
)

SHARES = [
    "{name: pg, driver_opts: {type: nfs, device: ':/pg', o: addr=files}}",
    "{name: pg, driver: rclone}",
    "{name: pg, external: true}",
]


@pytest.mark.parametrize("is_stopping", [False, True])
@pytest.mark.parametrize(
    "rest",
    [{}, {"old": f"{DATA}, deploy: {{replicas: 0}}"}, {"old": "image: app"}],
    ids=["removed", "stopped", "without the volume"],
)
def test_a_new_service_waits_for_the_old_writer_of_its_volume(rest, is_stopping):
    """It starts as soon as the old task is gone."""
    snapshot = deploy({"old": DATA}, {"new": DATA, **rest})
    waiting = plan(snapshot, task_of("old", stop=is_stopping))
    assert "new" not in list_started(waiting)
    (note,) = (note.message for note in waiting.notes if note.subject == "shop/new")
    assert note == "waits until shop/old.1 has stopped on n2: it still writes to volume pg"
    assert "new" in list_started(plan(snapshot))


def test_a_renamed_project_waits_and_then_starts_where_the_data_is():
    """No report of its own tasks would wake it, so it polls."""
    removed = projects.remove_project(
        deploy({"db": DATA}), "shop", call_as(""), remove_volumes=False
    )
    snapshot = deploy({"db": DATA}, project="store", snapshot=removed.snapshot_after)
    waiting = plan(snapshot, task_of("db", stop=True))
    assert not list_started(waiting)
    assert "store" in waiting.projects_with_wakeup
    (action,) = plan(snapshot).actions
    assert (action.pinned_to, action.pins) == (node_id(2), (VolumeKey("store", "pg"),))


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ({"a": DATA}, {"a": DATA, "b": DATA}),
        ({"a": DATA}, {"b": DATA.replace("/data", "/data:ro")}),
        ({"a": DATA.replace("/data", "/data:ro")}, {"b": DATA}),
        ({"a": DATA}, {"a": "image: app, depends_on: [b]", "b": DATA}),
        ({"a": POSTGRES}, {"a": POSTGRES, "b": f"{POSTGRES}, command: pg_dump"}),
    ],
    ids=["shared", "reader", "after a reader", "a dependency", "a client"],
)
def test_a_service_that_replaces_no_writer_starts_at_once(old, new):
    """Nor does it wait for a service whose update waits for it."""
    assert "b" in list_started(plan(deploy(old, new), task_of("a")))


def test_replicas_that_share_a_volume_are_updated_start_first():
    """Also while a service that they have shared the volume with is removed."""
    web = f"{DATA}, scale: 2, {START_FIRST}"
    snapshot = deploy({"web": web, "worker": DATA}, {"web": web.replace("app", "app:2")})
    planned = plan(snapshot, task_of("web"), task_of("worker", 2))
    assert [a.order for a in planned.actions if isinstance(a, MoveTask)] == [
        UpdateOrder.START_FIRST
    ]


@pytest.mark.parametrize("service", [POSTGRES, DATA])
@pytest.mark.parametrize(
    "overlap",
    [
        START_FIRST,
        f"{START_FIRST}, x-dray: {{volume_loss: accept}}",
        "x-dray: {canary: {steps: [50]}}",
        "x-dray: {blue_green: true}",
    ],
)
def test_the_only_writer_of_a_volume_stops_first_whatever_its_file_asks_for(service, overlap):
    """A note names the mount and the way out."""
    web = f"{service}, {overlap}"
    planned = plan(deploy({"web": web}, {"web": f"{web}, user: new"}), task_of("web"))
    assert [action.order for action in planned.actions] == [UpdateOrder.STOP_FIRST]
    target = "/data" if service == DATA else "/var/lib/postgresql/data"
    assert (
        f"the update stops old tasks first: both would write to {target} (to overlap, mount it "
        "read-only or run several replicas)"
    ) in [note.message for note in planned.notes]


@pytest.mark.parametrize("service", [POSTGRES, DATA])
def test_the_only_writer_waits_for_its_stopping_task_before_it_starts_again(service):
    """Even if its file asks for start-first."""
    snapshot = deploy({"db": f"{service}, {START_FIRST}"})
    assert not list_started(plan(snapshot, task_of("db", stop=True)))


@pytest.mark.parametrize("service", [POSTGRES, DATA])
@pytest.mark.parametrize("volume", SHARES)
def test_a_writer_of_a_share_leaves_a_node_stop_first(service, volume):
    """Whatever its program and its order."""
    snapshot = deploy({"db": f"{service}, {START_FIRST}"}, volume=volume)
    planned = plan(snapshot, task_of("db"), pin=None, condition=NodeCondition.ISOLATED)
    assert [type(action) for action in planned.actions] == [MoveTask]
    assert not list_started(planned)


def plan_without_n2(snapshot, *tasks):
    """Return the plan when n2 has been down for long."""
    verdicts = {node_id(2): NodeVerdict(node_id(2), down_since_unix_s=1.0)}
    snapshot = replace(snapshot, node_verdicts=verdicts)
    return plan(snapshot, *tasks, pin=None, condition=NodeCondition.DOWN)


@pytest.mark.parametrize("volume", SHARES)
@pytest.mark.parametrize("is_stopping", [False, True])
@pytest.mark.parametrize(
    "later",
    [{"db": DATA}, {"db": f"{DATA}, user: new"}, {"db": f"{DATA}, scale: 0"}, {"new": DATA}],
    ids=["unchanged", "updated", "stopped", "renamed"],
)
def test_nothing_succeeds_the_writer_of_a_share_on_a_silent_node(volume, later, is_stopping):
    """Nor is its task forgotten, which would let a later start pass."""
    snapshot = deploy({"db": DATA}, later, volume=volume)
    planned = plan_without_n2(snapshot, task_of("db", stop=is_stopping))
    assert {type(action) for action in planned.actions} <= {StopTask}
    assert (
        "waiting for n2 (down), whose container may still write to volume pg; bring n2 back, or "
        "switch it off and run `dray node rm --force n2`"
    ) in [note.message for note in planned.notes]


@pytest.mark.parametrize("way", ["accepted", "removed"])
def test_the_wait_for_the_writer_of_a_share_ends_by_a_users_decision(way):
    """The setting counts although the old task was started without it."""
    later = f"{DATA}, x-dray: {{volume_loss: accept}}" if way == "accepted" else DATA
    snapshot = deploy({"db": DATA}, {"db": later}, volume=SHARES[0])
    if way == "removed":
        snapshot = replace(snapshot, nodes={node_id(1): snapshot.nodes[node_id(1)]})
    planned = plan_without_n2(snapshot, task_of("db"))
    assert [type(action) for action in planned.actions] == [MoveTask]


def test_autoscaling_adds_no_second_database_server_on_a_volume():
    """The first one keeps running."""
    scaled = f"{DATA}, x-dray: {{autoscale: {{min: 2, max: 3, cpu_percent: 50}}}}"
    snapshot, key = deploy({"db": scaled}), ServiceKey("shop", "db")
    record, server = snapshot.services[key], deploy({"db": POSTGRES}).services[key].spec.task
    services = {key: replace(record, spec=replace(record.spec, task=server))}
    planned = plan(replace(snapshot, services=services), task_of("db"))
    assert not planned.actions
    assert "autoscaling adds no second database server" in planned.notes[-1].message
