"""Finds what is wrong with services and jobs."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Final

from dray.cluster.crash_loops import required_stable_uptime_s
from dray.cluster.ingress import PROXY
from dray.cluster.problem_kinds import ProblemKind
from dray.model import JOB_KINDS, ONLY_BY_HAND, Health, NodeCondition, ServiceKey, ServiceRecord
from dray.scheduler.features.projects.core.causes import Cause, find_cause, find_update_obstacle
from dray.scheduler.features.projects.core.closed_ports import (
    describe_closed_published_ports,
    has_exited_with_ports,
    has_no_listener,
)
from dray.scheduler.planning.jobs.schedule import Schedule
from dray.scheduler.planning.placement.eligibility import may_be_eligible
from dray.scheduler.state.core.blockers import describe_stuck_runs
from dray.scheduler.state.core.closed_routes import list_stale_proxies
from dray.scheduler.state.core.cluster import ClusterState, is_ready
from dray.scheduler.state.core.confirmations import assess_ports, describe_unconfirmed_routes
from dray.scheduler.state.core.ingress.status import format_time
from dray.scheduler.state.core.misplacement import find_misplacement
from dray.scheduler.state.core.outages import add_sites, has_served, list_port_sites, list_sites
from dray.scheduler.state.core.route_failures import WRONG_PORT_GRACE_S
from dray.scheduler.state.core.route_failures import has_started as has_had_time_to_listen
from dray.scheduler.state.core.symptoms import Symptom, suggest, suggest_for_service
from dray.scheduler.store.core.records import RunVerdict
from dray.views import NextAction, Problem, RolloutState, SlotState, Task
from dray.views.text import join_truncated

CRASH_LOOP_GRACE_S: Final = 15.0  # a program may crash a few times until its database is up
FAILURE_GRACE_S: Final = 30.0
START_GRACE_S: Final = 600.0  # for pulls, dependencies, slow stops and reboots
OUTAGE_GRACE_S: Final = 90.0  # for a start that visitors wait for: a stop and two health checks
ROUTE_GRACE_S: Final = 60.0  # a proxy may take half of that to load thousands of routes
PORT_GRACE_S: Final = 60.0
STUCK_RUN_GRACE_S: Final = 60.0
DROPPED_TICK_GRACE_S: Final = 600.0  # `overlap: wait` also serves to run a job back to back
ROLLED_BACK_TTL_S: Final = 3_600.0  # the service is well again, and may not be deployed for long
_SERVING_STATES: Final = frozenset({SlotState.RUNNING, SlotState.COMPLETED})
_FAILED_STATES: Final = frozenset({SlotState.FAILED, SlotState.UNHEALTHY})
_SKIP_CHECK: Final = NextAction(
    purpose="if the port is idle on purpose, set x-dray.wait_for_ports: false"
)
_ROLLOUT_OUTCOMES: Final = {
    RolloutState.PAUSED: "is paused",
    RolloutState.ROLLING_BACK: "is being rolled back",
    RolloutState.ROLLED_BACK: "was rolled back",
}


def find_newest_runs(state: ClusterState) -> dict[ServiceKey, RunVerdict]:
    """Return each job's last finished run."""
    verdicts = sorted(state.snapshot.run_verdicts.items(), key=lambda item: item[0][1])
    return {key: verdict for (key, _), verdict in verdicts}


def list_service_symptoms(
    state: ClusterState, key: ServiceKey, newest_runs: Mapping[ServiceKey, RunVerdict]
) -> Iterator[Symptom]:
    """Yield the symptoms of one service or job."""
    record = state.snapshot.services[key]
    if record.spec.dray.run is not None or record.spec.is_stopped:
        return
    if record.spec.dray.schedule:
        yield from _list_scheduled_job_symptoms(state, record, key, newest_runs.get(key))
    elif not _is_fully_ready(state, key):
        yield from _list_slot_symptoms(state, record, key)
    else:
        yield from _list_placement_symptoms(state, record, key)
    if key == PROXY:
        yield from _list_proxy_symptoms(state, record)
    yield from _list_port_symptoms(state, record, key)
    yield from _list_update_symptoms(state, record, key)


def _is_fully_ready(state: ClusterState, key: ServiceKey) -> bool:
    """Return whether no slot needs a closer look, which is costly for thousands of them."""
    counts = state.count_slots([key])
    if any(c.crash_looping or c.restarts or c.state not in _SERVING_STATES for c in counts):
        return False
    running = sum(count.count for count in counts if count.state is SlotState.RUNNING)
    return state.count_replicas(key)[1] == running


def _list_placement_symptoms(
    state: ClusterState, record: ServiceRecord, key: ServiceKey
) -> Iterator[Symptom]:
    rollout = state.snapshot.rollouts.get(key)
    is_updating = rollout is not None and rollout.state is not RolloutState.COMPLETED
    if not is_updating and (found := find_misplacement(state, record)):
        action = suggest_for_service("explain", key, "see what keeps it there")
        effect = "runs on a node that does not suit it"
        problem = _describe(ProblemKind.REPLICAS, key, "", found.text, effect, action)
        if found.is_final:
            yield Symptom("placement", FAILURE_GRACE_S, problem, may_follow_update=True)
        else:
            activity = f"{_format_name(key)} waits to move to another node"
            yield Symptom("placement", START_GRACE_S, problem, activity=activity)


def _list_port_symptoms(
    state: ClusterState, record: ServiceRecord, key: ServiceKey
) -> Iterator[Symptom]:
    if state.leader_state is None:
        return
    observed, name = state.leader_state.observed, _format_name(key)
    sites = list_port_sites(key, record.spec)
    if record.spec.dray.ingress:
        causes = describe_unconfirmed_routes(state.snapshot, observed, state.task_index, key)
        for text, is_final in list(causes.items())[:1]:
            action = suggest("dray ingress status", "see the state of the proxies")
            problem = _describe(
                ProblemKind.ROUTE, key, "", text, "does not get its requests", action
            )
            activity = "" if is_final else f"the routes of {name} are being loaded"
            yield Symptom("route", ROUTE_GRACE_S, problem, activity=activity)
        if stale := list_stale_proxies(state, key):
            text = (
                f"a proxy on a lost node may still serve its old routes: {join_truncated(stale, 3)}"
            )
            action = suggest("dray node ls", "bring the node back, or turn it off")
            problem = _describe(ProblemKind.ROUTE, key, "", text, "may not be closed yet", action)
            yield Symptom("stale proxies", math.inf, problem, is_warning=True)
    if record.spec.ports and any(node.busy_ports for node in observed.nodes.values()):
        ports = assess_ports(state.snapshot, observed, key, state.tasks_of(key), state.now_unix_s)
        if ports.blocked_reason:
            action = suggest("dray up", "after changing the port; or stop that program")
            headline = "cannot publish its port"
            problem = _describe(ProblemKind.PORT, key, "", ports.blocked_reason, headline, action)
            problem = replace(problem, affected_sites=sites)  # other nodes may publish it
            yield Symptom("port", PORT_GRACE_S, problem, may_follow_update=True)
    if has_exited_with_ports(state, key):
        logs = suggest_for_service("logs", key, "read its output")
        action = suggest("dray up", "after correcting its command, or removing `ports`")
        cause = "its command has ended with exit code 0; a server must stay in the foreground"
        problem = _describe(ProblemKind.PORT, key, "", cause, "has exited", logs, action)
        problem = replace(problem, down_sites=sites)
        yield Symptom("port", PORT_GRACE_S, problem, may_follow_update=True)
    elif closed := describe_closed_published_ports(state, key):
        action = suggest("dray up", "after correcting `ports`, or where the server listens")
        problem = _describe(
            ProblemKind.PORT, key, "", closed, "does not listen on its port", action, _SKIP_CHECK
        )
        # Some images open a side port, or set up on localhost, minutes before they serve.
        if all(has_had_time_to_listen(task, state.now_unix_s) for task in state.tasks_of(key)):
            problem = replace(problem, down_sites=sites)
            yield Symptom("port", START_GRACE_S, problem, may_follow_update=True)
        else:
            activity = f"{name} does not listen on its port yet"
            yield Symptom("port progress", math.inf, problem, activity=activity)
    elif has_no_listener(state, key):  # perhaps a slow first start, so it gets the time of one
        logs = suggest_for_service("logs", key, "read its output")
        cause, effect = "its container runs, but listens on no port", "does not listen on its port"
        problem = _describe(ProblemKind.PORT, key, "", cause, effect, logs, _SKIP_CHECK)
        problem, activity = replace(problem, down_sites=sites), f"{name} {effect} yet"
        yield Symptom("port", START_GRACE_S - WRONG_PORT_GRACE_S, problem, activity=activity)


def _list_proxy_symptoms(state: ClusterState, record: ServiceRecord) -> Iterator[Symptom]:
    """Yield that routes have no proxy; a global service lacks no replica when its nodes go."""
    snapshot, memory = state.snapshot, state.leader_state
    if memory is None or not any(item.spec.dray.ingress for item in snapshot.services.values()):
        return
    nodes = memory.observed.nodes
    down = {node_id for node_id, node in nodes.items() if node.condition is NodeCondition.DOWN}
    proxies = state.task_index.tasks_of_service(PROXY)
    if any(not item.task.stop and item.node_id not in down for item in proxies):
        return
    eligible = {n.node_id for n in snapshot.nodes.values() if may_be_eligible(record.spec, n)}
    is_lost = bool(eligible) and eligible <= down
    cause = "every ingress node is down" if is_lost else "no ingress node runs a proxy"
    action = suggest("dray ingress enable --nodes NODE", "point DNS there")
    problem = _describe(
        ProblemKind.ROUTE, PROXY, "", cause, "runs nowhere, so all routes are down", action
    )
    activity = "" if is_lost else "the routes have no proxy yet"
    routed = (key for key, item in snapshot.services.items() if item.spec.dray.ingress)
    problem = replace(problem, down_sites=list_sites(snapshot, routed))
    lost = tuple(sorted(snapshot.nodes[node_id].name for node_id in eligible & down))
    yield Symptom("proxies", ROUTE_GRACE_S, problem, activity=activity, needed_nodes=lost)


def _list_update_symptoms(
    state: ClusterState, record: ServiceRecord, key: ServiceKey
) -> Iterator[Symptom]:
    if (rollout := state.snapshot.rollouts.get(key)) is None:
        return
    update = f"update to revision {rollout.to_revision}"
    if rollout.state is RolloutState.RUNNING:
        if cause := find_update_obstacle(state, key):
            problem = _describe(
                ProblemKind.ROLLOUT,
                key,
                f"the {update} waits",
                cause.text,
                "is not updated",
                *cause.actions,
            )
            yield _build_symptom("update", START_GRACE_S, problem, cause)
        return
    is_old = state.now_unix_s - record.created_unix_s >= ROLLED_BACK_TTL_S
    outcome = _ROLLOUT_OUTCOMES.get(rollout.state)
    if outcome and not (rollout.state is RolloutState.ROLLED_BACK and is_old):
        name, summary = _format_name(key), f"the {update} {outcome}"
        logs = suggest_for_service("logs", key, "read the output of the failed revision")
        logs = replace(logs, command=f"{logs.command} --revision {rollout.to_revision}")
        keep = suggest(
            f"dray revert {name} {rollout.from_revision}",
            "only ends this report; the old release already runs",
        )
        actions = (logs, keep) if rollout.state is RolloutState.ROLLED_BACK else (logs,)
        problem = replace(
            _describe(
                ProblemKind.ROLLOUT, key, summary, rollout.message, "", *actions, step="history"
            ),
            headline=f"the update of {name} {outcome}",
        )
        yield Symptom("rollout", 0.0, problem, may_follow_update=True)


def _list_slot_symptoms(
    state: ClusterState, record: ServiceRecord, key: ServiceKey
) -> Iterator[Symptom]:
    is_server = bool(record.spec.ports or record.spec.dray.ingress or record.spec.task.expose)
    tasks = state.tasks_of(key, with_usage=is_server and not record.spec.dray.skips_port_check)
    if record.spec.mode.kind in JOB_KINDS:
        yield from _list_job_symptoms(state, key, tasks)
        return
    wanted = {task.slot for task in tasks if not task.is_stopping}

    def build(kind: ProblemKind, grace_s: float, summary: str, affected: list[Task]) -> Symptom:
        cause = find_cause(state, key, affected)
        count = len({task.slot for task in affected})
        share = f" ({count} of {len(wanted)} replicas)" if len(wanted) > 1 else ""
        problem = _describe(kind, key, summary, cause.text, cause.effect + share, *cause.actions)
        return _build_symptom("replicas", grace_s, problem, cause)

    if looping := [task for task in tasks if task.is_crash_looping]:
        summary = f"{len({task.slot for task in looping})} of {len(wanted)} replicas keep crashing"
        summary = summary if len(wanted) > 1 else "its container keeps crashing"
        yield build(ProblemKind.CRASH_LOOP, CRASH_LOOP_GRACE_S, summary, looping)
    lacking = wanted - {task.slot for task in tasks if _has_started(task, state.now_unix_s)}
    waiting = [task for task in tasks if task.slot in lacking and not task.is_stopping]
    is_serving = lacking != wanted
    failing = [task for task in waiting if _is_failing(state, task, is_serving=is_serving)]
    down = lacking - {task.slot for task in waiting if is_ready(task)}
    summary = f"{len(wanted) - len(down)} of {len(wanted)} replicas run"
    summary += "" if down else " again"
    if failing:
        yield build(ProblemKind.REPLICAS, FAILURE_GRACE_S, summary, failing)
    if waiting:
        yield (symptom := build(ProblemKind.REPLICAS, START_GRACE_S, summary, waiting))
        if not symptom.is_unknown and has_served(state, key):
            problem = add_sites(state, symptom.problem)
            if problem.down_sites or problem.affected_sites:
                yield replace(symptom, grace_s=OUTAGE_GRACE_S)


def _has_started(task: Task, now_unix_s: float) -> bool:
    """Return whether a task listens or is done; after a failure, it must be stable too."""
    report = task.observed
    if task.state is SlotState.RUNNING and _accepts_no_connections(task):
        return False
    is_running = task.state is SlotState.RUNNING and not task.is_crash_looping  # its own symptom
    if is_running and report is not None and report.short_runs_s:
        # The watch must end well before it would count as a start that takes too long.
        watch_s = min(required_stable_uptime_s(report.short_runs_s), START_GRACE_S / 2)
        is_watched = watch_s > 0 and now_unix_s < report.started_unix_s + watch_s
        return not is_watched and report.health is not Health.STARTING
    return task.state in _SERVING_STATES


def _accepts_no_connections(task: Task) -> bool:
    """Return whether a port is missing, or nothing listens before the first good health check."""
    if (report := task.observed) is None:
        return False
    usage = task.usage
    has_no_port = usage is not None and usage.has_listening_ports and not usage.listening_ports
    return report.awaits_ports or (has_no_port and report.health is Health.STARTING)


def _list_job_symptoms(
    state: ClusterState, key: ServiceKey, tasks: list[Task]
) -> Iterator[Symptom]:
    failed = [task for task in tasks if task.state is SlotState.FAILED]
    unfinished = [task for task in tasks if task.state not in _SERVING_STATES]
    if not (affected := failed or unfinished):
        return
    cause = find_cause(state, key, affected)
    if failed or not cause.activity:
        summary = "it has failed" if failed else "it cannot start"
        problem = _describe(
            ProblemKind.JOB, key, summary, cause.text, cause.effect, *cause.actions, step="logs"
        )
        yield _build_symptom("job", FAILURE_GRACE_S if failed else START_GRACE_S, problem, cause)


def _build_symptom(topic: str, grace_s: float, problem: Problem, cause: Cause) -> Symptom:
    return Symptom(
        topic,
        grace_s,
        replace(problem, count=cause.count),
        activity=cause.activity and f"{problem.subject} {cause.activity}",
        is_unknown=cause.is_unknown,
        is_effect=cause.is_effect,
        may_follow_update=cause.may_follow_update,
        may_follow_dependency=cause.may_follow_dependency,
        needed_nodes=cause.needed_nodes,
        waits_for_data=cause.waits_for_data,
        shown_below=cause.shown_below,
    )


def _is_failing(state: ClusterState, task: Task, *, is_serving: bool) -> bool:
    """Return whether a slot has failed, fits on no node, or waits for a node that is lost.

    A zone that is cut off is one problem, so it counts only for a service that does not serve.
    """
    memory = state.leader_state
    assert memory is not None
    node = memory.observed.nodes.get(task.node_id) if task.node_id else None
    if node is not None and node.cut_off_zone and is_serving:
        return False
    return (
        task.state in _FAILED_STATES
        or (task.task_id is None and task.slot in memory.pending_reasons)
        or (node is not None and node.condition is NodeCondition.DOWN)
        or (task.node_id is not None and task.node_id not in state.snapshot.nodes)
    )


def _list_scheduled_job_symptoms(
    state: ClusterState, record: ServiceRecord, key: ServiceKey, last: RunVerdict | None
) -> Iterator[Symptom]:
    if record.spec.dray.schedule == ONLY_BY_HAND:  # the user who starts a run sees its result
        return
    runs = suggest(f"dray jobs {_format_name(key)}", "list its runs")

    def build(grace_s: float, summary: str, cause: str) -> Symptom:
        problem = _describe(
            ProblemKind.JOB, key, summary, cause, "misses its schedule", runs, step="jobs"
        )
        return Symptom("job", grace_s, problem)

    for message in describe_stuck_runs(state.snapshot, record, state.tasks_of, state.now_unix_s):
        yield build(STUCK_RUN_GRACE_S, "", message)
    cron = state.snapshot.cron_verdicts.get(key)
    if cron is not None and cron.waits_unix_s:
        for message in _describe_blocking_runs(state, record):
            yield build(0.0, "", message)
    if cron is not None and cron.skipped_unix_s > (last.ended_unix_s if last else 0.0):
        skipped = f"the run of {format_time(cron.skipped_unix_s)} was skipped"
        yield build(0.0, "", f"{skipped}: {cron.skipped_reason}")
    elif last is not None and last.exit_code:
        number, reason = last.run.number, last.reason or f"exit code {last.exit_code}"
        actions = (suggest_for_service("logs", key, "read its output"), runs)
        headline = f"has failed in run {number}"
        problem = _describe(
            ProblemKind.JOB, key, f"run {number} failed", reason, headline, *actions, step="logs"
        )
        yield Symptom("job", 0.0, problem, may_follow_update=True)


def _describe_blocking_runs(state: ClusterState, job: ServiceRecord) -> Iterator[str]:
    """Yield the runs that have outlasted two ticks; only one tick can wait for them."""
    schedule = Schedule.parse(job.spec.dray.schedule, job.spec.dray.schedule_timezone)
    for key, record in state.snapshot.services.items():
        run = record.spec.dray.run
        if run is None or (key.project, run.job) != (job.project, job.spec.name):
            continue
        first = schedule.next_time_after(record.created_unix_s)
        second = first and schedule.next_time_after(first)
        if second and state.now_unix_s >= second + DROPPED_TICK_GRACE_S:
            yield (
                f"scheduled runs are missed: run {run.number} of "
                f"{format_time(record.created_unix_s)} has not ended; "
                f"`dray stop {key.project}/{key.service}` stops it"
            )


def _format_name(key: ServiceKey) -> str:
    return f"{key.project}/{key.service}"


def _describe(
    kind: ProblemKind,
    key: ServiceKey,
    summary: str,
    cause: str,
    effect: str,
    *actions: NextAction,
    step: str = "explain",
) -> Problem:
    """Return a service's problem.

    Args:
        summary: The start of its message, which is stored; may be empty.
        effect: Its headline, after the service's name.
        step: The command that is stored with it.
    """
    name, message = _format_name(key), f"{summary}: {cause}" if summary else cause
    return Problem(
        *(kind, name, key.project, key.service, "", message, f"dray {step} {name}"),
        headline=f"{name} {effect}",
        cause=cause,
        actions=actions,
    )
