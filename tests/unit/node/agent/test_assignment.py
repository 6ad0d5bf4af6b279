"""Which assignments are accepted, and what they change for the node's tasks."""

from __future__ import annotations

import dataclasses
from types import SimpleNamespace

import pytest

from dray.model import (
    ASLEEP_UNTIL_UNIX_S,
    Assignment,
    AttemptState,
    ContainerSpec,
    Dependency,
    DependencyCondition,
    Epoch,
    ExpectedPorts,
    Health,
    ImageOptions,
    Mount,
    MountKind,
    ProjectParts,
    ServiceKey,
    ServiceRevision,
    SlotKey,
    StoreRevision,
    TaskAssignment,
    TaskPorts,
    TaskSpecEntry,
    TaskTemplate,
)
from dray.names import ClusterId, NodeId, TaskId
from dray.node.agent.core.assignment import (
    TASKS_PER_NODE_MAX,
    AssignedTasks,
    AssignmentContext,
    RejectedAssignment,
    RejectionKind,
    describe_orphan_conflict,
    diff_assignment,
    find_unmet_dependency,
    omit_listening_dependencies,
    select_dependencies,
    validate_assignment,
)
from dray.node.agent.core.port_check import PortCheck
from dray.node.agent.core.task import TaskState
from tests.support.builders import a_service

CLUSTER = ClusterId("c" * 25 + "a")
NODE = NodeId("n" * 25 + "a")
EPOCH = Epoch(1, 50)
WEB = ServiceKey("shop", "web")
ENTRY = TaskSpecEntry(WEB, ServiceRevision(1), TaskTemplate(ContainerSpec(ImageOptions("busybox"))))


def a_task(number: int, *, stop: bool = False, revision: int = 1) -> TaskAssignment:
    """Return one task of the service."""
    slot = SlotKey("shop", "web", number)
    return TaskAssignment(task_id(number), slot, ServiceRevision(revision), EPOCH, stop)


def task_id(number: int) -> TaskId:
    """Return the id of a task."""
    return TaskId(f"{number:026d}")


def an_assignment(
    *tasks: TaskAssignment,
    mod_revision: int = 100,
    epoch: Epoch = EPOCH,
    specs: tuple[TaskSpecEntry, ...] = (ENTRY,),
) -> Assignment:
    """Return an assignment of the node."""
    return Assignment(CLUSTER, NODE, epoch, StoreRevision(mod_revision), tasks, specs)


def held(assigned: AssignedTasks | None = None, **changes: object) -> AssignmentContext:
    """Return what the node holds."""
    return dataclasses.replace(AssignmentContext(CLUSTER, NODE, assigned), **changes)  # type: ignore[arg-type]


def assigned_tasks(*tasks: TaskAssignment, **changes: object) -> AssignedTasks:
    """Return accepted tasks."""
    return AssignedTasks(an_assignment(*tasks, **changes))  # type: ignore[arg-type]


def a_state(
    number: int, state: AttemptState = AttemptState.RUNNING, **changes: object
) -> TaskState:
    """Return what the node knows of a task."""
    base = TaskState(task_id(number), SlotKey("shop", "web", number), state=state)
    return dataclasses.replace(base, **changes)  # type: ignore[arg-type]


def test_the_first_assignment_is_accepted_with_its_specs() -> None:
    """What comes out holds every spec that its tasks need, and the projects' parts."""
    parts = ProjectParts("shop")
    taken = validate_assignment(held(), an_assignment(a_task(1), a_task(2)), [parts])
    assert isinstance(taken, AssignedTasks)
    assert taken.get_spec_entry(a_task(2)) == ENTRY
    assert taken.get_project_parts("shop") is parts
    assert taken.get_project_parts("other") == ProjectParts("other")


@pytest.mark.parametrize(
    ("assignment", "kind"),
    [
        (
            dataclasses.replace(an_assignment(), cluster_id=ClusterId("x")),
            RejectionKind.WRONG_CLUSTER,
        ),
        (dataclasses.replace(an_assignment(), node_id=NodeId("x")), RejectionKind.WRONG_NODE),
        (an_assignment(mod_revision=99), RejectionKind.STALE_VERSION),
        (an_assignment(mod_revision=200, epoch=Epoch(1, 49)), RejectionKind.STALE_VERSION),
        (an_assignment(*map(a_task, range(1, TASKS_PER_NODE_MAX + 2))), RejectionKind.TOO_LARGE),
        (an_assignment(a_task(1, revision=2)), RejectionKind.SPEC_MISSING),
    ],
)
def test_an_assignment_for_a_wrong_cluster_node_or_epoch_is_rejected(
    assignment: Assignment, kind: RejectionKind
) -> None:
    """A refusal names the reason; the assignment that stands is not touched."""
    answer = validate_assignment(held(assigned_tasks()), assignment, [])
    assert isinstance(answer, RejectedAssignment)
    assert answer.kind is kind
    assert answer.reason


@pytest.mark.parametrize(
    "newer",
    [
        an_assignment(a_task(1)),
        an_assignment(a_task(1), mod_revision=101),
        an_assignment(a_task(1), epoch=Epoch(1, 60), mod_revision=101),
        an_assignment(a_task(1), epoch=Epoch(2, 5), mod_revision=7),
    ],
)
def test_repeated_and_newer_assignments_are_accepted(newer: Assignment) -> None:
    """A new stream repeats what stands; after a restore, revisions begin lower."""
    assert isinstance(validate_assignment(held(assigned_tasks()), newer, []), AssignedTasks)


def test_an_assignment_without_specs_is_accepted_only_if_they_are_cached() -> None:
    """The leader sends a revision once a stream; the node keeps it as long as a task needs it."""
    bare = an_assignment(a_task(1), mod_revision=101, specs=())
    assert isinstance(validate_assignment(held(), bare, []), RejectedAssignment)
    assert isinstance(validate_assignment(held(specs=(ENTRY,)), bare, []), AssignedTasks)
    taken = validate_assignment(held(assigned_tasks(a_task(1))), bare, [])
    assert isinstance(taken, AssignedTasks)
    assert taken.assignment.specs == (ENTRY,)
    emptied = validate_assignment(held(taken), an_assignment(mod_revision=102), [])
    assert isinstance(emptied, AssignedTasks)
    assert emptied.assignment.specs == ()


def test_an_assignment_starts_keeps_stops_and_forgets_tasks() -> None:
    """New tasks start, listed ones stay, unlisted ones end, ended ones are forgotten."""
    before = assigned_tasks(a_task(1), a_task(2), a_task(3), a_task(4))
    assigned = assigned_tasks(a_task(1), a_task(2, stop=True), a_task(5), a_task(6, stop=True))
    known = {
        task_id(1): a_state(1),
        task_id(2): a_state(2),
        task_id(3): a_state(3),
        task_id(4): a_state(4, AttemptState.STOPPED),
    }
    change = diff_assignment(assigned, before, known, ())
    assert change.to_keep == (task_id(1),)
    assert change.to_stop == (task_id(2), task_id(3))
    assert change.to_forget == (task_id(4),)
    assert [task.task_id for task in change.to_start] == [task_id(5)]
    assert change.orphans == ()


def test_an_empty_assignment_stops_everything() -> None:
    """Present and empty means stop; only an absent one means unknown."""
    change = diff_assignment(
        assigned_tasks(), assigned_tasks(a_task(1)), {task_id(1): a_state(1)}, ()
    )
    assert change.to_stop == (task_id(1),)


def test_a_task_lost_by_a_restore_is_an_orphan_until_listed_again() -> None:
    """A task of an older generation that is not listed is kept, also by later shares."""
    known = {task_id(1): a_state(1), task_id(2): a_state(2)}
    restored = assigned_tasks(a_task(2), epoch=Epoch(2, 5), mod_revision=7)
    change = diff_assignment(restored, assigned_tasks(a_task(1), a_task(2)), known, ())
    assert (change.orphans, change.to_keep, change.to_stop) == ((task_id(1),), (task_id(2),), ())
    later = assigned_tasks(epoch=Epoch(2, 5), mod_revision=8)
    change = diff_assignment(later, restored, known, change.orphans)
    assert (change.orphans, change.to_stop) == ((task_id(1),), (task_id(2),))
    back = assigned_tasks(a_task(1), epoch=Epoch(2, 5), mod_revision=9)
    assert diff_assignment(back, later, known, (task_id(1),)).to_keep == (task_id(1),)


def test_unlisted_tasks_are_orphans_if_the_node_has_no_previous_assignment() -> None:
    """A node that lost its files does not stop what it cannot explain."""
    change = diff_assignment(assigned_tasks(), None, {task_id(1): a_state(1)}, ())
    assert change.orphans == (task_id(1),)


@pytest.mark.parametrize(
    ("condition", "state", "health", "is_met"),
    [
        (DependencyCondition.STARTED, AttemptState.STARTING, Health.NONE, False),
        (DependencyCondition.STARTED, AttemptState.RUNNING, Health.STARTING, True),
        (DependencyCondition.HEALTHY, AttemptState.RUNNING, Health.STARTING, False),
        (DependencyCondition.HEALTHY, AttemptState.RUNNING, Health.HEALTHY, True),
        (DependencyCondition.HEALTHY, AttemptState.RUNNING, Health.NONE, True),
        (DependencyCondition.COMPLETED, AttemptState.RUNNING, Health.NONE, False),
        (DependencyCondition.COMPLETED, AttemptState.COMPLETED, Health.NONE, True),
        (DependencyCondition.COMPLETED, AttemptState.FAILED, Health.NONE, False),
    ],
)
def test_a_task_waits_for_its_local_dependencies(
    condition: DependencyCondition, state: AttemptState, health: Health, is_met: bool
) -> None:
    """The condition is about the other service's tasks on this node."""
    local = {ServiceKey("shop", "db"): [a_state(1, state, health=health)]}
    reason = find_unmet_dependency([Dependency("db", condition)], "shop", local)
    assert (reason == "") is is_met
    assert is_met or "waits for db" in reason
    assert find_unmet_dependency([Dependency("db", condition)], "other", local) == ""


def test_a_task_does_not_wait_for_a_dependency_that_a_user_has_stopped() -> None:
    """After a reboot it starts, as under Compose."""
    local = {ServiceKey("shop", "db"): [a_state(1, AttemptState.FAILED, is_stopped_by_user=True)]}
    assert not find_unmet_dependency([Dependency("db", DependencyCondition.STARTED)], "shop", local)


@pytest.mark.parametrize(
    ("attempt", "job_state", "waits"),
    [
        (1, AttemptState.PULLING, True),
        (1, AttemptState.FAILED, False),
        (2, AttemptState.PULLING, False),
    ],
    ids=["gang", "failover", "crash"],
)
def test_a_completion_dependency_is_skipped_on_restart_or_if_the_job_failed(
    attempt, job_state, waits
):
    """It may fail for hours, while the deployed revision has to serve."""
    job, db = Dependency("migrate", DependencyCondition.COMPLETED), Dependency("db")
    task = a_state(1, AttemptState.PENDING, attempt=attempt)
    local = {ServiceKey("shop", "migrate"): [a_state(2, job_state)]}
    assert select_dependencies([db, job], task, local) == ([db, job] if waits else [db])


@pytest.mark.parametrize(
    "state", [AttemptState.PULLING, AttemptState.COMPLETED, AttemptState.FAILED]
)
def test_an_optional_dependency_is_waited_for_until_it_ends(state) -> None:
    """As the leader does."""
    optional = Dependency("db", DependencyCondition.HEALTHY, required=False)
    reason = find_unmet_dependency(
        [optional], "shop", {ServiceKey("shop", "db"): [a_state(1, state)]}
    )
    assert bool(reason) is (state is AttemptState.PULLING)


@pytest.mark.parametrize(
    ("attempt", "known_ports", "waits"),
    [(1, (5432,), False), (1, (), True), (2, (5432,), True)],
    ids=["failover", "first start of a gang", "reboot"],
)
def test_a_new_task_does_not_wait_for_a_dependency_that_listens_again(attempt, known_ports, waits):
    """The leader has decided whether it must wait for the health check."""
    ports = PortCheck(report=TaskPorts((5432,), is_server=True))
    db = a_state(1, AttemptState.RUNNING, health=Health.STARTING, ports=ports)
    entry = SimpleNamespace(template=a_service().task, expected_ports=ExpectedPorts(known_ports))
    awaited = omit_listening_dependencies(
        [Dependency("db", DependencyCondition.HEALTHY)],
        a_state(2, AttemptState.PENDING, attempt=attempt),
        {ServiceKey("shop", "db"): [db]},
        lambda _: entry,
    )
    assert bool(awaited) is waits


def test_a_sleeping_dependency_is_not_waited_for() -> None:
    """Whoever connects to it wakes it."""
    asleep = a_state(1, AttemptState.COMPLETED, next_attempt_unix_s=ASLEEP_UNTIL_UNIX_S)
    local = {ServiceKey("shop", "db"): [asleep]}
    assert (
        find_unmet_dependency([Dependency("db", DependencyCondition.HEALTHY)], "shop", local) == ""
    )


def test_a_dependency_with_no_wanted_task_on_this_node_is_not_waited_for() -> None:
    """Also those whose tasks are ending: the order across nodes is the leader's."""
    ending = [a_state(1, AttemptState.STOPPING, is_wanted=False)]
    assert find_unmet_dependency([Dependency("db")], "shop", {}) == ""
    assert (
        find_unmet_dependency([Dependency("db")], "shop", {ServiceKey("shop", "db"): ending}) == ""
    )


@pytest.mark.parametrize(
    ("mount", "other", "reason"),
    [
        (Mount(MountKind.BIND, "/srv", "/data"), a_state(2), "an orphaned container"),
        (
            Mount(MountKind.VOLUME, "data", "/data"),
            a_state(2, AttemptState.STOPPING, is_wanted=False),
            "its previous container to stop",
        ),
        (Mount(MountKind.VOLUME, "data", "/data"), a_state(2, AttemptState.STOPPED), ""),
        (Mount(MountKind.VOLUME, "data", "/data"), a_state(3), ""),
        (Mount(MountKind.VOLUME, "data", "/data", read_only=True), a_state(2), ""),
    ],
    ids=["running", "stopping", "stopped", "assigned", "read-only"],
)
def test_a_task_waits_for_an_orphan_or_predecessor_that_writes_the_same_data(
    mount, other, reason
) -> None:
    """Accepting an orphan's loss is not enough. Task 3 is assigned, as in a start-first update."""
    container = dataclasses.replace(ENTRY.template.container, mounts=(mount,))
    template = dataclasses.replace(ENTRY.template, container=container)
    specs = (dataclasses.replace(ENTRY, template=template),)
    assigned = assigned_tasks(a_task(1), a_task(3), specs=specs)
    conflict = describe_orphan_conflict(assigned, task_id(1), [other])
    assert reason in conflict
    assert bool(conflict) == bool(reason)
