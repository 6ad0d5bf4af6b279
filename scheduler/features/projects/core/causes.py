"""Decides why the tasks of a service do not serve, whether that is a failure, and what helps."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from dray.cluster.crash_loops import STABLE_UPTIME_MIN_S, restart_count
from dray.cluster.memory import format_memory
from dray.images import is_imported
from dray.model import (
    AttemptReport,
    AttemptState,
    FaultKind,
    NodeCondition,
    ServiceKey,
)
from dray.scheduler.planning import reasons
from dray.scheduler.planning.placement.eligibility import may_be_eligible
from dray.scheduler.planning.reason_text import describe, describe_all, describe_volume_loss
from dray.scheduler.state.core.blockers import describe_dead_dependency
from dray.scheduler.state.core.cluster import ClusterState, is_ready
from dray.scheduler.state.core.symptoms import ProblemKey, suggest, suggest_for_service
from dray.scheduler.state.core.warnings import CLEAN_EXIT_LOOP_WARNING
from dray.views import NextAction, SlotState, Task

RETRY_PATIENCE_S: Final = 15.0  # for a step of a start that the node repeats
_KILLED_EXIT_CODE: Final = 137
_FAILED_ATTEMPTS: Final = frozenset({AttemptState.FAILED, AttemptState.REJECTED})
_PREPARING_ATTEMPTS: Final = frozenset({AttemptState.CREATING, AttemptState.STARTING})
_UNJUDGED_CONDITIONS: Final = frozenset({NodeCondition.READY, NodeCondition.UNKNOWN})
_NoRoom = reasons.NoSuitableNode | reasons.TooManyReplicas
_LostData = (
    reasons.VolumeLost
    | reasons.CannotStartEmpty
    | reasons.VolumesNeedRecovery
    | reasons.AnonymousDatabaseLost
    | reasons.ShareInUse
    | reasons.DataSplit
    | reasons.ReplicaDataSplit
)


@dataclass(frozen=True, slots=True)
class Cause:
    """Why tasks do not serve. `Symptom` describes the attributes of the same names.

    Attributes:
        effect: What it does to the service, as the rest of a sentence: "keeps crashing".
        text: The cause, on one line.
        count: How often containers have failed.
    """

    effect: str
    text: str
    actions: tuple[NextAction, ...]
    count: int = 0
    activity: str = ""
    is_unknown: bool = False
    is_effect: bool = False
    may_follow_update: bool = True
    may_follow_dependency: bool = False
    needed_nodes: tuple[str, ...] = ()
    waits_for_data: bool = False
    shown_below: ProblemKey | None = None


def find_cause(state: ClusterState, key: ServiceKey, tasks: Sequence[Task]) -> Cause:
    """Return the most frequent cause among some tasks; any failure goes before a wait."""
    # One task stands for all that report the same, as a service may have thousands.
    groups: dict[tuple[SlotState, str], list[Task]] = {}
    for task in tasks:
        groups.setdefault((task.state, task.reason), []).append(task)
    largest = Counter({name: len(group) for name, group in groups.items()}).most_common(10)
    causes = (_find_task_cause(state, key, groups[name][0]) for name, _ in largest)
    cause = min(causes, key=lambda item: bool(item.activity))
    return replace(cause, count=sum(map(_count_failures, tasks))) if cause.count else cause


def find_update_obstacle(state: ClusterState, key: ServiceKey) -> Cause | None:
    """Return the failure that holds up a running update while the old containers serve."""
    if (memory := state.leader_state) is None:
        return None
    tasks = state.tasks_of(key)
    pending = (memory.pending_reasons.get(task.slot) for task in tasks)
    for reason in dict.fromkeys((*_get_notes(state, key), *pending)):
        if isinstance(reason, reasons.ImagePending) and reason.failure:
            return _blame_image(describe(reason))
        if isinstance(reason, _NoRoom):
            return _blame_placement(key, describe(reason))
    if dead := describe_dead_dependency(state, key):
        return _blame_dependency(key, dead)
    revision = state.snapshot.services[key].revision
    new = [
        task
        for task in tasks
        if task.runs_revision == revision and task.observed and not task.is_stopping
        if task.state not in (SlotState.RUNNING, SlotState.COMPLETED)
    ]
    cause = find_cause(state, key, new) if new else None
    return None if cause is None or cause.activity else cause


def list_repeated_reasons(state: ClusterState, key: ServiceKey, tasks: Sequence[Task]) -> set[str]:
    """Return the reasons of tasks that only repeat that the node of a lost volume is down."""
    notes = _get_notes(state, key)
    nodes = {note.volume.node for note in notes if isinstance(note, reasons.VolumeLost)}
    return {t.reason for t in tasks if t.state is SlotState.UNKNOWN and t.node_name in nodes}


def _find_task_cause(state: ClusterState, key: ServiceKey, task: Task) -> Cause:
    text = task.reason or task.state.name.lower()
    if task.state is SlotState.UNKNOWN:
        return _find_node_cause(state, key, task)
    if task.state is SlotState.PENDING:
        return _find_pending_cause(state, key, task)
    logs = suggest_for_service("logs", key, "read its output")
    report = task.observed
    if report is None:
        is_failed = task.state is SlotState.FAILED  # a job's verdict outlives its task
        return Cause("has failed", text, (logs,)) if is_failed else _wait(key, text)
    if report.is_stopped_by_user or report.is_paused:
        return _blame_user(key, task, report)
    if task.state is SlotState.UNHEALTHY and not task.is_crash_looping:
        if report.awaits_ports:
            fix = suggest("dray up", "after correcting the port in the file")
            return Cause(
                "does not listen on its port", text, (fix, logs), may_follow_dependency=True
            )
        restart = suggest_for_service("restart", key, "restart its containers")
        return Cause("is unhealthy", text, (logs, restart), may_follow_dependency=True)
    if report.state is AttemptState.PULLING and report.reason:
        return _blame_image(report.reason, task.image)
    if failure := _find_last_failure(state, task, report):
        is_overdue = state.now_unix_s - report.started_unix_s >= RETRY_PATIENCE_S
        if report.awaits_ports and is_overdue and not task.is_crash_looping:
            restart = suggest_for_service("restart", key, "restart its containers")
            return Cause("does not listen since its restart", text, (logs, restart))
        cause = _blame_attempt(state, key, task, failure)
        limits = state.snapshot.services[key].spec.task.container.limits
        if failure.exit_code == _KILLED_EXIT_CODE and not limits.memory_bytes:
            cause = replace(cause, shown_below=("memory", task.node_name))  # if the node lacks any
        return _add_failing_dependency(state, key, cause)
    if task.is_crash_looping or task.state is SlotState.FAILED:  # a new leader has no history
        return Cause(
            "keeps crashing",
            text,
            (logs, *_suggest_new_container(key, report)),
            _count_failures(task),
            may_follow_dependency=True,
        )
    is_stuck = state.now_unix_s - report.since_unix_s >= RETRY_PATIENCE_S
    if report.state in _PREPARING_ATTEMPTS and report.reason and is_stuck:
        return replace(_wait(key, text), activity="")
    is_silent = task.state is SlotState.RUNNING and not task.reason
    return _wait(key, "its container runs, but is not ready" if is_silent else text)


def _blame_user(key: ServiceKey, task: Task, report: AttemptReport) -> Cause:
    """Return the cause for a container that a user has stopped or paused."""
    container, where = report.container_id[:12], f"on {task.node_name}"
    if report.is_paused:
        resume = suggest(f"docker unpause {container}", where)
        return Cause("is paused", "its container is paused", (resume,), may_follow_update=False)
    actions = (
        suggest(f"dray start {key.project}/{key.service}", "start it again"),
        suggest(f"docker start {container}", f"the same, {where}"),
    )
    text = f"`docker stop` or `docker kill` was run {where}, so its restart policy does not apply"
    return Cause("was stopped with Docker", text, actions, may_follow_update=False)


def _find_last_failure(
    state: ClusterState, task: Task, report: AttemptReport
) -> AttemptReport | None:
    """Return the attempt that has failed last, also while the next one starts."""
    earlier = state.list_earlier_attempts(report.task_id)
    last = next((item for item in (report, *earlier) if item.state > AttemptState.STOPPING), None)
    if last is None or last.interruption or last.is_stopped_by_user:
        return None
    return last if last.state in _FAILED_ATTEMPTS or task.is_crash_looping else None


def _blame_attempt(
    state: ClusterState, key: ServiceKey, task: Task, failure: AttemptReport
) -> Cause:
    text, count = failure.reason or task.reason, max(1, _count_failures(task))
    logs = suggest_for_service("logs", key, "read its output")
    actions = (logs, *_suggest_new_container(key, failure))
    if failure.state is AttemptState.REJECTED:
        if not failure.image_digest:
            return _blame_image(text, task.image)
        if failure.has_run_well:  # the file is right, and a damaged container is replaced anyway
            check = suggest(
                "dray node doctor", f"on {task.node_name}; then fix what the cause names"
            )
            volumes = suggest(f"dray volume ls -p {key.project}", "if data is lost: see its copies")
            return Cause("cannot start", text, (check, volumes))
        return Cause("cannot start", text, (suggest("dray up", "after correcting the file"),))
    if failure.state is AttemptState.COMPLETED:
        return Cause("keeps exiting", CLEAN_EXIT_LOOP_WARNING, actions, count)
    limit_bytes = state.snapshot.services[key].spec.task.container.limits.memory_bytes
    if failure.exit_code == _KILLED_EXIT_CODE and limit_bytes:
        purpose = f"after raising its memory limit of {format_memory(limit_bytes)}"
        actions = (suggest("dray up", purpose), logs)
    if task.is_crash_looping:
        return Cause("keeps crashing", text, actions, count)
    if failure is task.observed and not failure.next_attempt_unix_s:
        if not _suggest_new_container(key, failure):
            command = f"dray restart {key.project}/{key.service}"
            actions += (suggest(command, "start it again unchanged"),)
        return Cause("has failed and is not restarted", text, actions, count)
    effect = "has failed and runs again" if is_ready(task) else "has failed and is restarted"
    return Cause(effect, text, actions, count)


def _suggest_new_container(key: ServiceKey, failure: AttemptReport) -> tuple[NextAction, ...]:
    """Return the remedies for a container that ran well once, and now fails as it starts."""
    is_short = any(ran_s < STABLE_UPTIME_MIN_S for ran_s in failure.short_runs_s[-1:])
    if not (failure.has_run_well and is_short):
        return ()
    return (
        suggest(
            f"dray up --force-recreate {key.service}", "replace it, if it refuses a second start"
        ),
        NextAction(purpose="for a new container at every start, set x-dray.on_restart: replace"),
    )


def _add_failing_dependency(state: ClusterState, key: ServiceKey, cause: Cause) -> Cause:
    """Point to a dependency that fails too, which is the likely reason for a crash."""
    cause = replace(cause, may_follow_dependency=cause.count > 0)
    for dependency in state.snapshot.services[key].spec.depends_on if cause.count else ():
        other = ServiceKey(key.project, dependency.service)
        counts = state.count_slots([other]) if other in state.snapshot.services else ()
        if counts and all(
            c.crash_looping == c.count or c.state is SlotState.FAILED for c in counts
        ):
            logs = suggest_for_service("logs", other, "this dependency fails too; fix it first")
            return replace(cause, actions=(logs, *cause.actions), is_effect=True)
    return cause


def _find_pending_cause(state: ClusterState, key: ServiceKey, task: Task) -> Cause:
    reason = state.leader_state.pending_reasons.get(task.slot) if state.leader_state else None
    if lost := _blame_lost_data(state, key, reason):
        return lost
    if isinstance(reason, _NoRoom):
        return replace(
            _blame_placement(key, task.reason), needed_nodes=_list_lost_options(state, key)
        )
    if dead := describe_dead_dependency(state, key):
        return _blame_dependency(key, dead)
    return replace(_wait(key, task.reason), may_follow_dependency=True)


def _list_lost_options(state: ClusterState, key: ServiceKey) -> tuple[str, ...]:
    """Return the nodes that could run a service, and have gone down since it was deployed.

    The one that went down last comes first: the service still had a node after the others.
    """
    record, nodes = state.snapshot.services[key], state.snapshot.nodes
    if state.leader_state is None:
        return ()
    lost = (
        (node.condition_since_unix_s, nodes[node_id].name)
        for node_id, node in state.leader_state.observed.nodes.items()
        if node.condition is NodeCondition.DOWN and node_id in nodes
        if state.wall_clock.to_date(node.condition_since_unix_s) >= record.created_unix_s
        if may_be_eligible(record.spec, nodes[node_id])
    )
    return tuple(name for _, name in sorted(lost, reverse=True))


def _find_node_cause(state: ClusterState, key: ServiceKey, task: Task) -> Cause:
    """Return the cause for a task of which its node reports nothing."""
    memory = state.leader_state
    node = memory.observed.nodes.get(task.node_id) if memory and task.node_id else None
    explain = suggest_for_service("explain", key, "see what it waits for")
    cause = Cause("may be down", task.reason, (explain,), is_effect=True, may_follow_update=False)
    cause = replace(cause, needed_nodes=(task.node_name,))
    is_lost = task.node_id not in state.snapshot.nodes or (
        node is not None and node.condition is NodeCondition.DOWN
    )
    if is_lost:
        lost = _blame_lost_data(state, key, None) or replace(cause, effect="has lost its node")
        if node is not None and node.is_host_up:
            lost = replace(lost, effect="may still run")
        return replace(lost, needed_nodes=lost.needed_nodes or cause.needed_nodes)
    # Its containers may well run; the node has a problem of its own if it is at fault.
    is_judged = node is not None and (
        node.condition not in _UNJUDGED_CONDITIONS
        or any(fault.kind is FaultKind.DOCKER_AWAY for fault in node.faults)
    )
    activity = "is in an unknown state" if is_judged else "has not been reported yet"
    return replace(cause, activity=activity, is_unknown=True)


def _blame_lost_data(
    state: ClusterState, key: ServiceKey, pending: reasons.Reason | None
) -> Cause | None:
    losses = [pending] if isinstance(pending, _LostData) else []
    losses = losses or [note for note in _get_notes(state, key) if isinstance(note, _LostData)]
    if not losses:
        return None
    parts = [
        part
        for loss in losses
        for part in (loss.losses if isinstance(loss, reasons.VolumesNeedRecovery) else (loss,))
    ]
    volumes = [part for part in parts if isinstance(part, reasons.VolumeLost)]
    actions: tuple[NextAction, ...]
    if volumes and len(volumes) == len(parts):
        text = "; ".join(map(describe_volume_loss, volumes))
        actions = tuple(_list_recovery_actions(volumes[0]))
    elif isinstance(share := parts[0], reasons.ShareInUse):
        text, removal = describe_all(losses), f"dray node rm --force {share.node}"
        actions = (
            NextAction(purpose=f"bring {share.node} back; the service then continues"),
            NextAction(purpose=f"only if {share.node} is switched off: `{removal}` ends the wait"),
        )
    else:
        text = describe_all(losses)
        actions = (suggest(f"dray volume ls -p {key.project}", "see where its data is"),)
    return Cause(
        "waits for its data",
        text,
        actions,
        is_effect=True,
        may_follow_update=False,
        needed_nodes=tuple(loss.volume.node for loss in volumes),
        waits_for_data=True,
    )


def _list_recovery_actions(loss: reasons.VolumeLost) -> Iterator[NextAction]:
    """Yield what loses least first. Giving up the data is never a line to paste or a button."""
    name, node = loss.volume.name, loss.volume.node
    failover, condition = f"dray volume failover {name}", ""
    if loss.fails_over_after_s is not None:
        yield NextAction(purpose=f"wait for the failover, or bring {node} back to lose no writes")
        condition = "without waiting: "
    elif loss.volume.may_return:
        condition = f"only if {node} is gone for good: "
        yield NextAction(purpose=f"bring {node} back; the service then continues with all its data")
    whole = f"dray volume failover {name.partition('/')[0]}"  # its other volumes too
    if loss.has_rejoined:
        yield suggest(f"{whole} --from {node}", f"continue from the copy on {node}")
    elif loss.holders and loss.volume.absence is reasons.Absence.NODE_REMOVED:
        yield suggest(whole, f"use a replica, which lacks all that {node} has written since")
    elif loss.holders:
        yield suggest(whole, f"{condition}use a replica, and lose the last writes")
    elif loss.has_backup:
        restore = f"dray volume restore {name} --at latest"
        yield suggest(restore, f"{condition}lose the writes since its backup")
    else:
        if loss.may_have_backup:
            purpose = "see whether a backup is complete; `dray volume restore` can then use it"
            yield suggest(f"dray volume list-backups {name}", purpose)
        yield NextAction(purpose=f"{condition}`{failover}` gives up all its data, and starts empty")


def _blame_image(text: str, image: str = "") -> Cause:
    if is_imported(image):  # no deployment chose it, so no revert helps
        fix = suggest("dray up", "use the file's image, once lost nodes are removed")
        return Cause("cannot get its image", text, (fix,), may_follow_update=False)
    fix = suggest("dray up", "after correcting the image, or `docker login`")
    return Cause("cannot get its image", text, (fix,))


def _blame_placement(key: ServiceKey, text: str) -> Cause:
    explain = suggest_for_service("explain", key, "see what each node lacks")
    fix = suggest("dray up", "after changing the file; or add a node")
    return Cause("fits on no node", text, (explain, fix))


def _blame_dependency(key: ServiceKey, text: str) -> Cause:
    action = suggest(f"dray logs -p {key.project}", "read the dependency's output")
    return Cause(
        "waits in vain",
        text,
        (action,),
        is_effect=True,
        may_follow_update=False,
        may_follow_dependency=True,
    )


def _wait(key: ServiceKey, text: str) -> Cause:
    explain = suggest_for_service("explain", key, "see what it waits for")
    return Cause("does not start", text, (explain,), activity="is starting")


def _get_notes(state: ClusterState, key: ServiceKey) -> tuple[reasons.Reason, ...]:
    notes = state.leader_state.planning_notes if state.leader_state else {}
    return notes.get(f"{key.project}/{key.service}", ())


def _count_failures(task: Task) -> int:
    """Return how often a task's containers have ended; a restart counts once it is decided."""
    if (report := task.observed) is None:
        return 0
    is_final = report.state is AttemptState.FAILED and not report.next_attempt_unix_s
    return restart_count(report) + is_final
