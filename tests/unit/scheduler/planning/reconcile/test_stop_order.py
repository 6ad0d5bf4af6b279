"""Services that stop together do so in reverse dependency order, with the requested grace."""

from dataclasses import replace

import pytest

from dray.model import NodeCondition
from dray.scheduler.commands.core import projects
from dray.scheduler.nodes.core.assignment_push import build_assignment_push
from dray.scheduler.planning.reconcile import StopTask
from tests.support.builders import a_snapshot, node_id
from tests.unit.scheduler.commands.cluster import call_as
from tests.unit.scheduler.planning.reconcile.volume_handover import deploy, plan, task_of

CHAIN = {
    "db": "image: a",
    "api": "image: a, depends_on: [db]",
    "web": "image: a, depends_on: [api]",
}
DB, WEB = task_of("db", 1), task_of("web", 2)
CALL = replace(call_as(""), now_unix_s=999.0)


def remove(call=CALL):
    """Return the store after `dray down`."""
    return projects.remove_project(deploy(CHAIN), "shop", call, remove_volumes=False).snapshot_after


def scale(call=CALL, names=CHAIN, replicas=0):
    """Return the store after scaling services."""
    counts = dict.fromkeys(names, replicas)
    return projects.scale_services(deploy(CHAIN), "shop", counts, call).snapshot_after


def list_stopped(snapshot, *tasks, **options):
    """Return the services whose tasks are told to stop."""
    actions = plan(snapshot, *tasks, pin=None, **options).actions
    return [action.slot.service for action in actions if isinstance(action, StopTask)]


@pytest.mark.parametrize("write", [remove, scale])
def test_a_dependency_stops_only_after_its_dependents_have_stopped(write):
    """The order also holds across a service without tasks."""
    assert list_stopped(write(), DB, WEB) == ["web"]
    assert list_stopped(write(), DB, replace(WEB, stop=True)) == []
    assert list_stopped(write(), DB) == ["db"]


def test_a_stop_waits_only_for_stopping_dependents_and_has_a_timeout():
    """It waits for no service that stays, no node that is not ready, and not for ever."""
    assert list_stopped(scale(names=["db"]), DB, WEB) == ["db"]
    assert list_stopped(remove(), DB, WEB, condition=NodeCondition.AGENT_DOWN) == ["db", "web"]
    assert list_stopped(remove(replace(CALL, now_unix_s=5.0)), DB, WEB) == ["db", "web"]


def test_a_requested_stop_timeout_applies_only_to_tasks_that_the_command_stops():
    """Tasks that keep running, and those that a later write stops, have their own."""

    def get_grace_s(snapshot, *, stop=True):
        assignments = a_snapshot((), {2: [replace(DB, stop=stop)]}).assignments
        push = build_assignment_push(replace(snapshot, assignments=assignments), node_id(2))
        return push.assignment.specs[0].template.container.stop_grace_s

    call = replace(CALL, stop_grace_s=0.0)
    restarted = projects.restart_services(deploy(CHAIN), "shop", ["db"], call).snapshot_after
    assert [get_grace_s(after) for after in (remove(call), scale(call), restarted)] == [0, 0, 0]
    assert get_grace_s(restarted, stop=False) == 10
    assert get_grace_s(scale(call, replicas=2)) == 10
    later = projects.scale_services(restarted, "shop", {"db": 0}, CALL).snapshot_after
    assert get_grace_s(later) == 10
