"""Validates the leader's task assignments, and computes which tasks to start and stop."""

from __future__ import annotations

import enum
import functools
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from dray.images import registry_of
from dray.model import (
    TERMINAL_ATTEMPT_STATES,
    Assignment,
    AttemptState,
    ContentKind,
    Dependency,
    DependencyCondition,
    Health,
    MemberService,
    MountKind,
    ProjectParts,
    ServiceKey,
    ServiceRevision,
    TaskAssignment,
    TaskSpecEntry,
)
from dray.names import ClusterId, NodeId, TaskId
from dray.node.agent.core.container_request import AttemptSpec
from dray.node.agent.core.task import TaskState

TASKS_PER_NODE_MAX: Final = 508  # tasks of a node: the usable addresses of its /23 subnet

_RevisionKey = tuple[ServiceKey, ServiceRevision]


@dataclass(frozen=True)
class AssignedTasks:
    """The tasks that are assigned to the node, with everything that they refer to.

    Attributes:
        assignment: Its `specs` hold every revision that a task refers to.
        projects: Networks, volumes and contents of the projects, by name.
    """

    assignment: Assignment
    projects: Mapping[str, ProjectParts] = field(default_factory=dict)

    @functools.cached_property
    def tasks(self) -> Mapping[TaskId, TaskAssignment]:
        """The tasks by id."""
        return {task.task_id: task for task in self.assignment.tasks}

    @functools.cached_property
    def _specs_by_revision(self) -> Mapping[_RevisionKey, TaskSpecEntry]:
        return {(entry.service, entry.service_revision): entry for entry in self.assignment.specs}

    @functools.cached_property
    def member_services(self) -> Mapping[ServiceKey, MemberService]:
        """The services of its projects whose replicas are members of a set."""
        return {
            ServiceKey(parts.project, member.service): member
            for parts in self.projects.values()
            for member in parts.member_services
        }

    def list_set_services(self, service: ServiceKey) -> set[str]:
        """Return the names of the services in a service's set; none if it has no set."""
        own = self.member_services.get(service)
        members = self.get_project_parts(service.project).member_services
        return {member.service for member in members if own and member.set_name == own.set_name}

    def get_spec_entry(self, task: TaskAssignment) -> TaskSpecEntry:
        """Return the specification of a task's service revision."""
        return self._specs_by_revision[(task.slot.service_key, task.service_revision)]

    def get_project_parts(self, project: str) -> ProjectParts:
        """Return the networks, volumes and contents of a project; none if the leader sent none."""
        return self.projects.get(project) or ProjectParts(project)


@dataclass(frozen=True, slots=True)
class AssignmentContext:
    """The node's state when an assignment arrives.

    Attributes:
        assigned: Its current tasks; None: no assignment yet, so what it should run is *unknown*.
        specs: Specifications that this stream has carried.
    """

    cluster_id: ClusterId
    node_id: NodeId
    assigned: AssignedTasks | None = None
    specs: tuple[TaskSpecEntry, ...] = ()


class RejectionKind(enum.Enum):
    """Why an assignment is refused."""

    WRONG_CLUSTER = 1
    WRONG_NODE = 2
    STALE_VERSION = 3
    SPEC_MISSING = 4
    TOO_LARGE = 5
    NOT_SAVED = 6
    """It could not be written to the node's disk."""


@dataclass(frozen=True, slots=True)
class RejectedAssignment:
    """A rejected assignment; the previous one stays in force. `reason` is for users."""

    kind: RejectionKind
    reason: str


def validate_assignment(
    context: AssignmentContext, assignment: Assignment, projects: Iterable[ProjectParts]
) -> AssignedTasks | RejectedAssignment:
    """Return the tasks of an assignment if it replaces the current one, or why it does not.

    One with the same (epoch, mod revision) is accepted again: a new stream repeats it. The specs
    that the message lacks are taken from the stream's earlier messages and from the current tasks.
    """
    if assignment.cluster_id != context.cluster_id:
        return RejectedAssignment(RejectionKind.WRONG_CLUSTER, "it is for another cluster")
    if assignment.node_id != context.node_id:
        return RejectedAssignment(RejectionKind.WRONG_NODE, f"it is for node {assignment.node_id}")
    if context.assigned is not None and assignment.version < context.assigned.assignment.version:
        current = _format_version(context.assigned.assignment)
        return RejectedAssignment(
            RejectionKind.STALE_VERSION,
            f"it is from {_format_version(assignment)}; the current one is from {current}",
        )
    if len(assignment.tasks) > TASKS_PER_NODE_MAX:
        return RejectedAssignment(
            RejectionKind.TOO_LARGE,
            f"it has {len(assignment.tasks)} tasks, the limit is {TASKS_PER_NODE_MAX}",
        )
    known = _merge_known_specs(context, assignment)
    needed = sorted({(t.slot.service_key, t.service_revision) for t in assignment.tasks})
    missing = [key for key in needed if key not in known]
    if missing:
        (service, revision), count = missing[0], len(missing)
        more = f" and {count - 1} more" if count > 1 else ""
        name = f"{service.project}/{service.service}"
        return RejectedAssignment(
            RejectionKind.SPEC_MISSING, f"revision {revision} of {name}{more} was never sent"
        )
    complete = Assignment(
        assignment.cluster_id,
        assignment.node_id,
        assignment.epoch,
        assignment.mod_revision,
        assignment.tasks,
        tuple(known[key] for key in needed),
        assignment.kept_task_ids,
        assignment.startable_task_ids,
        assignment.replaced_slots,
    )
    return AssignedTasks(complete, {parts.project: parts for parts in projects})


def _format_version(assignment: Assignment) -> str:
    epoch = assignment.epoch
    return f"epoch {epoch.generation}/{epoch.create_revision}, revision {assignment.mod_revision}"


def _merge_known_specs(
    context: AssignmentContext, assignment: Assignment
) -> dict[_RevisionKey, TaskSpecEntry]:
    """Return all known specs; those of the message take precedence."""
    before = context.assigned.assignment.specs if context.assigned is not None else ()
    all_specs = (*before, *context.specs, *assignment.specs)
    return {(entry.service, entry.service_revision): entry for entry in all_specs}


# ---- changes -------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class AssignmentDiff:
    """The changes that a new assignment makes to the node's tasks.

    Attributes:
        to_start: New tasks, in the assignment's order.
        to_stop: Tasks to stop: marked so, or no longer listed.
        to_keep: Known tasks that go on running.
        orphans: Tasks that the cluster lost by a restore: reported, and left as they are.
        to_forget: Ended tasks that are no longer listed.
    """

    to_start: tuple[TaskAssignment, ...] = ()
    to_stop: tuple[TaskId, ...] = ()
    to_keep: tuple[TaskId, ...] = ()
    orphans: tuple[TaskId, ...] = ()
    to_forget: tuple[TaskId, ...] = ()


def diff_assignment(
    assigned: AssignedTasks,
    before: AssignedTasks | None,
    known: Mapping[TaskId, TaskState],
    orphans: Iterable[TaskId],
) -> AssignmentDiff:
    """Compute the task changes that a newly accepted assignment requires.

    Args:
        before: The previous one; None: there was none.
        known: The states of all tasks of the node, orphans included.
        orphans: Which of them are orphans so far.
    """
    tasks = assigned.tasks
    generation = assigned.assignment.epoch.generation
    is_restored = before is None or before.assignment.epoch.generation < generation
    former_orphans = frozenset(orphans)
    start = tuple(
        task for task in assigned.assignment.tasks if task.task_id not in known and not task.stop
    )
    stop: list[TaskId] = []
    keep: list[TaskId] = []
    orphan_ids: list[TaskId] = []
    forget: list[TaskId] = []
    for task_id, state in known.items():
        task = tasks.get(task_id)
        if task is not None:
            (stop if task.stop else keep).append(task_id)
        elif task_id in former_orphans or (is_restored and not state.is_finished):
            orphan_ids.append(task_id)
        elif state.is_finished:
            forget.append(task_id)
        else:
            stop.append(task_id)
    return AssignmentDiff(start, tuple(stop), tuple(keep), tuple(orphan_ids), tuple(forget))


def describe_orphan_conflict(
    assigned: AssignedTasks, task_id: TaskId, slot_tasks: Iterable[TaskState]
) -> str:
    """Describe why a task must wait for an unassigned container of its slot; empty: it need not.

    After a restore, a slot gets its old task back while a newer one still runs. Both would write to
    the same volumes.
    """
    task = assigned.tasks.get(task_id)
    mounts = assigned.get_spec_entry(task).template.container.mounts if task else ()
    if not any(
        mount.kind in (MountKind.VOLUME, MountKind.BIND) and not mount.read_only for mount in mounts
    ):
        return ""
    for other in slot_tasks:
        is_active = other.state is not AttemptState.PENDING and not other.has_attempt_ended
        if is_active and other.task_id not in assigned.tasks:
            if not other.is_wanted:
                return "waits for its previous container to stop"
            return (
                "waits for an orphaned container that may use its volumes; "
                "remove it with `dray node orphans --remove`"
            )
    return ""


# ---- dependencies --------------------------------------------------------------------------------


def select_dependencies(
    dependencies: Iterable[Dependency],
    task: TaskState,
    local: Mapping[ServiceKey, list[TaskState]],
    set_services: Collection[str] = (),
) -> list[Dependency]:
    """Return an attempt's dependencies, without jobs that were not assigned along with it.

    The leader assigns a task after its jobs have completed, or with them in a gang. Any other job
    belongs to a later update, which must not hold up a restart or a failover.

    The same holds for the services of its set: once they need a quorum, none is healthy alone.
    """

    def came_together(service: str) -> bool:
        states = local.get(ServiceKey(task.slot.project, service), [])
        return all(
            state.attempt == 1 and state.state < AttemptState.RUNNING
            for state in (task, *states)
            if state.is_wanted
        )

    return [
        dependency
        for dependency in dependencies
        if (
            dependency.condition is not DependencyCondition.COMPLETED
            and dependency.service not in set_services
        )
        or came_together(dependency.service)
    ]


def describe_dependency_wait(
    dependencies: Sequence[Dependency],
    task: TaskState,
    local: Mapping[ServiceKey, list[TaskState]],
    get_spec: Callable[[TaskState], AttemptSpec],
) -> str:
    """Describe the dependency that holds up a task's start; empty if none."""
    awaited = omit_listening_dependencies(
        dependencies, task, local, lambda state: get_spec(state).spec_entry
    )
    return find_unmet_dependency(awaited, task.slot.project, local)


def omit_listening_dependencies(
    dependencies: Sequence[Dependency],
    task: TaskState,
    local: Mapping[ServiceKey, list[TaskState]],
    get_entry: Callable[[TaskState], TaskSpecEntry],
) -> Sequence[Dependency]:
    """Return the dependencies without those that have served before, and listen again.

    Only for a new task that is restarted if it fails. The leader has made it wait for their health
    checks, unless it ends an outage: a failover, or a takeover from `docker compose`.
    """
    if task.attempt > 1 or not get_entry(task).template.restart.always_restarts(is_success=False):
        return dependencies

    def listens_again(service: str) -> bool:
        return any(
            (state.state, state.health) == (AttemptState.RUNNING, Health.STARTING)
            and (state.ports.report is not None and state.ports.report.is_server)
            and (expected := get_entry(state).expected_ports) is not None
            and expected.listening
            for state in local.get(ServiceKey(task.slot.project, service), ())
            if state.is_wanted
        )

    return [dependency for dependency in dependencies if not listens_again(dependency.service)]


def find_unmet_dependency(
    dependencies: Iterable[Dependency], project: str, local: Mapping[ServiceKey, list[TaskState]]
) -> str:
    """Describe the dependency that a task still waits for on this node; empty if none.

    Only services with a task on this node count: the leader keeps the order across nodes.
    """
    for dependency in dependencies:
        states = local.get(ServiceKey(project, dependency.service), [])
        states = [state for state in states if state.is_wanted and not state.is_stopped_by_user]
        if not dependency.required and any(map(_has_ended_or_failed, states)):
            continue
        if states and not any(_is_condition_met(dependency.condition, state) for state in states):
            return f"waits for {dependency.service} {_CONDITION_PHRASES[dependency.condition]}"
    return ""


_CONDITION_PHRASES: Final = {
    DependencyCondition.STARTED: "to start",
    DependencyCondition.HEALTHY: "to be healthy",
    DependencyCondition.COMPLETED: "to complete",
}


def _has_ended_or_failed(state: TaskState) -> bool:
    has_ended = state.attempt > 1 or state.state in TERMINAL_ATTEMPT_STATES
    return has_ended or state.health is Health.UNHEALTHY


def _is_condition_met(condition: DependencyCondition, state: TaskState) -> bool:
    match condition:
        case DependencyCondition.STARTED:
            return state.state is AttemptState.RUNNING or state.state is AttemptState.COMPLETED
        case DependencyCondition.HEALTHY:
            # without a health check a started container counts as healthy
            is_healthy = state.health in (Health.HEALTHY, Health.NONE)
            return state.is_scaled_to_zero or (state.state is AttemptState.RUNNING and is_healthy)
        case DependencyCondition.COMPLETED:
            return state.state is AttemptState.COMPLETED


def has_new_image_source(
    before: AssignedTasks | None, after: AssignedTasks, task_id: TaskId
) -> bool:
    """Return whether a task has another login for its registry, or a pin that it lacked."""
    if before is None or task_id not in before.tasks or task_id not in after.tasks:
        return False
    return _get_image_and_login_digest(before, task_id) != _get_image_and_login_digest(
        after, task_id
    )


def _get_image_and_login_digest(assigned: AssignedTasks, task_id: TaskId) -> tuple[str, bytes]:
    """Return the image of a task, and the digest of its login."""
    task = assigned.tasks[task_id]
    reference = assigned.get_spec_entry(task).template.container.image.reference
    key = (ContentKind.REGISTRY_AUTH, registry_of(reference))
    contents = assigned.get_project_parts(task.slot.project).contents
    return reference, next((ref.digest for ref in contents if (ref.kind, ref.key) == key), b"")
