"""Tasks have in Docker's API the states that its programs act on."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from dray.docker_api.core.answers.tasks import (
    TaskRevisionContext,
    build_task_entry,
    with_unreachable_fallback,
)
from dray.docker_api.core.names import ProjectResources
from dray.model import (
    AttemptReport,
    AttemptState,
    ClusterRecord,
    Health,
    NetworkAttachment,
    NetworkSpec,
    ProjectSpec,
    ServiceMode,
    ServiceModeKind,
    ServiceSpec,
)
from dray.views import SlotState, Task
from tests.support.builders import CLUSTER_ID, a_record, a_service, a_slot, node_id, task_id

NAMES = ProjectResources.from_spec(
    ProjectSpec("shop", networks=(NetworkSpec("default", "shop_default"),))
)


def context(
    spec: ServiceSpec | None = None, newest: ServiceSpec | None = None
) -> TaskRevisionContext:
    """Return what the tasks of a service are of."""
    own = spec or a_service()
    own = replace(own, task=replace(own.task, networks=(NetworkAttachment("default"),)))
    asked = own if newest is None else newest
    return TaskRevisionContext.build(
        a_record(asked, revision=2), a_record(own), NAMES, ClusterRecord(CLUSTER_ID)
    )


def a_task(state: AttemptState | None, health: Health = Health.NONE, **fields: Any) -> Task:
    """Return a task whose node reports that state; None: nothing yet."""
    report = None
    if state is not None:
        report = AttemptReport(
            task_id(1), 1, state, health, "c1", "10.192.0.2", since_unix_s=60.0, started_unix_s=50.0
        )
    told = {"task_id": task_id(1), "node_id": node_id(1), "observed": report} | fields
    return Task(a_slot(), SlotState.RUNNING, **told)


STATES = {
    "not reported yet": (a_task(None), "assigned", "running"),
    "pending": (a_task(AttemptState.PENDING), "accepted", "running"),
    "pulling": (a_task(AttemptState.PULLING), "preparing", "running"),
    "starting": (a_task(AttemptState.STARTING), "starting", "running"),
    "running": (a_task(AttemptState.RUNNING), "running", "running"),
    "not checked yet": (a_task(AttemptState.RUNNING, Health.STARTING), "starting", "running"),
    "unhealthy": (a_task(AttemptState.RUNNING, Health.UNHEALTHY), "running", "running"),
    "stopping": (a_task(AttemptState.STOPPING, is_stopping=True), "running", "shutdown"),
    "stopped": (a_task(AttemptState.STOPPED, is_stopping=True), "shutdown", "shutdown"),
    "failed": (a_task(AttemptState.FAILED), "failed", "shutdown"),
    "rejected": (a_task(AttemptState.REJECTED), "rejected", "shutdown"),
    "no task": (Task(a_slot(), SlotState.PENDING), "pending", "running"),
    "job done": (Task(a_slot(), SlotState.COMPLETED), "complete", "shutdown"),
}


@pytest.mark.parametrize(("task", "state", "desired"), STATES.values(), ids=STATES)
def test_task_states_map_to_swarm_states(task: Task, state: str, desired: str) -> None:
    """A slot without a task is one that waits for a node."""
    found = build_task_entry(task, context()).json
    assert (found["Status"]["State"], found["DesiredState"]) == (state, desired)


def test_an_unreachable_task_counts_as_running_only_if_no_other_runs() -> None:
    """Traefik leaves a lost machine out before it is judged, and never the last one."""
    silent = a_task(AttemptState.RUNNING, is_unheard=True, node_name="n1")
    for other, state in {
        a_task(AttemptState.RUNNING): "orphaned",
        a_task(AttemptState.STARTING): "running",
        a_task(AttemptState.RUNNING, is_stopping=True): "running",
        silent: "running",
    }.items():
        found = build_task_entry(with_unreachable_fallback([silent, other])[0], context()).json[
            "Status"
        ]
        assert (found["State"], "n1" in found.get("Err", "")) == (state, state == "orphaned")


def test_a_task_reports_its_network_addresses() -> None:
    """Traefik reads its address from the network that its labels name."""
    entry = build_task_entry(a_task(AttemptState.RUNNING), context())
    found = entry.json
    (attachment,) = found["NetworksAttachments"]
    assert attachment["Network"]["Spec"]["Name"] == "shop_default"
    assert attachment["Addresses"] == ["10.192.0.2/11"]
    assert (found["Slot"], found["NodeID"]) == (1, node_id(1))
    assert found["Status"]["ContainerStatus"]["ContainerID"] == "c1"
    assert found["CreatedAt"] == "1970-01-01T00:00:50.000000Z"
    assert entry.name == f"shop_web.1.{task_id(1)}"


def test_tasks_of_a_global_service_are_named_by_node_and_have_no_slot() -> None:
    """Programs call them by their node."""
    spec = a_service(mode=ServiceMode(ServiceModeKind.GLOBAL, 0))
    entry = build_task_entry(a_task(AttemptState.RUNNING), context(spec))
    assert "Slot" not in entry.json
    assert entry.name.startswith(f"shop_web.{node_id(1)}.")


def test_a_pending_task_reports_its_reason_as_the_error() -> None:
    """`docker service ps` shows it as its error."""
    waiting = Task(a_slot(), SlotState.PENDING, reason="no node has 2 GiB")
    assert build_task_entry(waiting, context()).json["Status"]["Err"] == "no node has 2 GiB"
    assert "Err" not in build_task_entry(a_task(AttemptState.RUNNING), context()).json["Status"]


@pytest.mark.parametrize(
    ("newest", "is_current"),
    [(a_service(image="web:2"), "false"), (None, "true")],
    ids=["another image", "the same"],
)
def test_the_up_to_date_filter_is_false_for_a_task_with_an_old_image(
    newest: ServiceSpec | None, is_current: str
) -> None:
    """`docker service update` waits for those that are up to date."""
    found = build_task_entry(a_task(AttemptState.RUNNING), context(newest=newest))
    assert found.filter_values["_up-to-date"] == is_current
    assert found.json["Spec"]["ContainerSpec"]["Image"] == "web:1"
