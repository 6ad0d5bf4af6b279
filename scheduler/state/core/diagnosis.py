"""Turns the symptoms of this moment into the diagnosis that every command and dashboard shows.

A failure counts at once, without the grace period of its alert. A symptom that may be part of a
normal start or update is an activity until its grace period is over. Problems are ranked by what
they and their consequences take down.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Final

from dray.cluster.problem_kinds import ProblemKind
from dray.model import JOB_KINDS, NodeCondition, ServiceKey
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.consequences import (
    REPLICA_KINDS,
    link_consequences,
    select_consequences,
)
from dray.scheduler.state.core.node_groups import group_node_failures, merge_node_activities
from dray.scheduler.state.core.outages import (
    add_node_sites,
    add_sites,
    has_served,
    is_unavailable,
    list_unchecked_sites,
    merge_sites,
)
from dray.scheduler.state.core.recent_changes import add_recent_change
from dray.scheduler.state.core.symptoms import ProblemKey, Symptom
from dray.scheduler.store.core.alert_records import TrackedProblem
from dray.views import Diagnosis, Problem, RolloutState, Verdict

LISTED_MAX: Final = 500
CHANGES_MAX: Final = 30  # problems whose service's history is searched
# Of a service's problems of these kinds, only the first is shown.
_DOWN_KINDS: Final = (ProblemKind.CRASH_LOOP, ProblemKind.PORT, ProblemKind.REPLICAS)
_HEADLINE_BY_KIND: Final[dict[str, str]] = {
    ProblemKind.ADDRESS: "floating address {} is at risk",
    ProblemKind.ALERTS: "{} fails",
    ProblemKind.CERTIFICATE: "the certificate of {} is not issued or renewed",
    ProblemKind.DATABASE: "the database of {} is at risk",
    ProblemKind.DNS_RECORDS: "the DNS records of {} are not kept up to date",
    ProblemKind.MEMORY: "node {} lacks memory",
    ProblemKind.REPLICATION: "volume {} is not fully replicated",
    ProblemKind.SYNC: "{} does not deploy",
    ProblemKind.VOLUME: "an operation on volume {} does not finish",
}


def diagnose(
    state: ClusterState,
    symptoms: Iterable[Symptom],
    tracked: Iterable[TrackedProblem],
    *,
    since_by_key: Mapping[ProblemKey, float] | None = None,
    is_wanted: Callable[[Problem], bool] = lambda _: True,
) -> Diagnosis:
    """Return the verdict, the problems and what is under way.

    Args:
        symptoms: Those of this moment.
        tracked: The problems that have lasted long enough for an alert.
        since_by_key: When symptoms were first seen, by the wall clock.
        is_wanted: Selects what the diagnosis is about, such as one project.
    """
    lasting = {
        (item.topic, item.problem.subject): item.problem
        for item in tracked
        if not item.problem.ended_unix_s
    }
    symptoms = list(symptoms)
    by_key = _select_most_serious(item for item in symptoms if is_wanted(item.problem))
    starts = _find_starts(symptoms, by_key, lasting, since_by_key or {})
    failures, activities, errors = _classify(state, by_key, lasting, starts)

    down = {item.problem.subject for item in failures if item.problem.kind in _DOWN_KINDS}
    activities = _complete_activities(state, activities, down, is_wanted)
    failures = _drop_effects(state, failures)
    if failures:  # a site that is down must not stand below problems that harm nobody
        failures += (_promote(item) for item in activities if _is_outage(item))
        activities = [item for item in activities if not _is_outage(item)]

    # An error that a failure explains is listed as its consequence, not as a warning.
    errors = [item for item in errors if item.problem.subject not in down]
    explained = {item.key: item for item in select_consequences(state, failures, errors)}
    warnings = [item for item in by_key.values() if item.is_warning and item.key not in explained]

    diagnosis = _summarize(state, [*failures, *explained.values()], activities)
    return replace(
        diagnosis,
        warnings=_complete_warnings(state, warnings, down),
        unchecked_sites=_find_unchecked_sites(state, is_wanted),
    )


def _select_most_serious(symptoms: Iterable[Symptom]) -> dict[ProblemKey, Symptom]:
    """Return the most serious symptom of each problem, which describes that problem."""
    by_key: dict[ProblemKey, Symptom] = {}
    for symptom in sorted(symptoms, key=lambda item: (bool(item.activity), item.grace_s)):
        by_key.setdefault(symptom.key, symptom)
    return by_key


def _find_starts(
    symptoms: Iterable[Symptom],
    wanted: Mapping[ProblemKey, Symptom],
    lasting: Mapping[ProblemKey, Problem],
    since_by_key: Mapping[ProblemKey, float],
) -> dict[ProblemKey, float]:
    """Return when each wanted symptom began; 0: unknown."""

    def find_start(key: ProblemKey) -> float:
        times = (lasting[key].since_unix_s if key in lasting else 0.0, since_by_key.get(key, 0.0))
        return min(filter(None, times), default=0.0)

    lost_at = {name: find_start(item.key) for item in symptoms for name in item.absent_nodes}
    starts = {key: find_start(key) for key in wanted}
    for key, symptom in wanted.items():
        if symptom.is_effect and starts[key]:
            # Until its node was lost, the service may have failed for another reason.
            losses = (lost_at[name] for name in symptom.needed_nodes if name in lost_at)
            starts[key] = max(starts[key], min(losses, default=0.0))
    return starts


def _classify(
    state: ClusterState,
    by_key: Mapping[ProblemKey, Symptom],
    lasting: Mapping[ProblemKey, Problem],
    since_by_key: Mapping[ProblemKey, float],
) -> tuple[list[Symptom], list[Symptom], list[Symptom]]:
    """Give each symptom its start time, and return the failures, activities and errors.

    An error is a warning that another failure may explain.
    """
    failures: list[Symptom] = []
    activities: list[Symptom] = []
    errors: list[Symptom] = []
    for key, symptom in by_key.items():
        known, since_unix_s = lasting.get(key), since_by_key[key]
        problem = replace(symptom.problem, since_unix_s=since_unix_s, is_new=known is None)
        if symptom.activity:
            is_failure = known is not None and state.now_unix_s - since_unix_s >= symptom.grace_s
        else:
            is_failure = known is not None or symptom.grace_s < math.inf
        if is_failure:
            failures.append(replace(symptom, problem=problem))
        elif symptom.activity:
            activities.append(replace(symptom, problem=problem))
        elif symptom.is_warning and symptom.may_follow_dependency:
            errors.append(replace(symptom, problem=problem))
    return failures, activities, errors


def _complete_activities(
    state: ClusterState,
    activities: Iterable[Symptom],
    down: set[str],
    is_wanted: Callable[[Problem], bool],
) -> list[Symptom]:
    """Drop the activities of subjects that are down; add other progress and interrupted sites."""
    shown = [item for item in activities if item.problem.subject not in down]
    listed = down | {item.problem.subject for item in shown if item.problem.message}
    shown += _list_progress(state, lambda item: item.subject not in listed and is_wanted(item))
    return [_add_interrupted_sites(state, item) for item in merge_node_activities(shown)]


def _add_interrupted_sites(state: ClusterState, activity: Symptom) -> Symptom:
    """Name the sites that wait for a start, unless it is their first."""
    key = ServiceKey(activity.problem.project, activity.problem.service)
    is_start = activity.problem.kind in REPLICA_KINDS and key in state.snapshot.services
    if not is_start or activity.is_unknown or not has_served(state, key):
        return activity
    return replace(activity, problem=add_sites(state, activity.problem))


def _is_outage(activity: Symptom) -> bool:
    return bool(activity.problem.down_sites or activity.problem.affected_sites)


def _promote(activity: Symptom) -> Symptom:
    """Return an activity as a failure. Nothing suggests yet that a deployment must be undone."""
    cause = "" if activity.activity.endswith(activity.problem.cause) else activity.problem.cause
    problem = replace(activity.problem, headline=activity.activity, cause=cause, is_new=True)
    return replace(activity, problem=problem, may_follow_update=False, may_follow_dependency=True)


def _find_unchecked_sites(
    state: ClusterState, is_wanted: Callable[[Problem], bool]
) -> tuple[str, ...]:
    keys = (
        key
        for key, record in state.snapshot.services.items()
        if record.spec.ports or record.spec.dray.ingress
        if is_wanted(Problem(project=key.project, service=key.service))
    )
    return tuple(sorted(set(list_unchecked_sites(state, keys)))[:LISTED_MAX])


def complete_problems(
    state: ClusterState, failures: Iterable[Symptom]
) -> dict[ProblemKey, Problem]:
    """Return the problems by what they take down, and each cause before its consequences."""
    grouped = group_node_failures(sorted(failures, key=_rank), state.now_unix_s)
    linked = link_consequences(state, grouped)
    # The consequences of one cause must not crowd out other causes.
    kept = sorted(linked, key=lambda item: bool(item.problem.caused_by))[:LISTED_MAX]
    problems = {
        symptom.key: complete_problem(state, symptom, with_change=index < CHANGES_MAX)
        for index, symptom in enumerate(kept)
    }
    groups: list[list[ProblemKey]] = []
    for key in (symptom.key for symptom in linked if symptom.key in problems):
        if not problems[key].caused_by:
            groups.append([])
        groups[-1].append(key)
    groups.sort(key=lambda keys: min(_rank_harm(state, problems[key]) for key in keys))
    return {key: problems[key] for keys in groups for key in keys}


def _rank_harm(state: ClusterState, problem: Problem) -> int:
    """Return 0 if a site is down, 1 if one is affected, 2 if a service is down, and otherwise 3."""
    key = ServiceKey(problem.project, problem.service)
    is_service = problem.kind in REPLICA_KINDS and key in state.snapshot.services
    is_down = problem.kind == ProblemKind.PORT or (is_service and is_unavailable(state, key))
    harms = (bool(problem.down_sites), bool(problem.affected_sites), is_down, True)
    return harms.index(True)


def _complete_warnings(
    state: ClusterState, warnings: list[Symptom], down: set[str]
) -> tuple[Problem, ...]:
    """Return the warnings in order, except those about services that have a worse problem."""
    shown = sorted((item for item in warnings if item.problem.subject not in down), key=_rank)
    return tuple(
        complete_problem(state, symptom, with_change=index < CHANGES_MAX)
        for index, symptom in enumerate(shown[:LISTED_MAX])
    )


def complete_problem(state: ClusterState, symptom: Symptom, *, with_change: bool = True) -> Problem:
    """Return a symptom's problem with a headline, a recent deployment, and the best next step."""
    problem = symptom.problem
    if not problem.headline:
        headline = _HEADLINE_BY_KIND.get(problem.kind, "{} has a problem").format(problem.subject)
        problem = replace(problem, headline=headline, cause=problem.message)
    if problem.kind in REPLICA_KINDS:
        problem = add_sites(state, problem)
    elif symptom.absent_nodes:
        problem = add_node_sites(state, problem, symptom.absent_nodes)
    if symptom.may_follow_update and with_change:
        problem = add_recent_change(state, problem)
    if problem.actions and problem.actions[0].kind in ("revert", "scale"):
        problem = replace(problem, next_step=problem.actions[0].command)
    return problem


def _summarize(
    state: ClusterState, failures: list[Symptom], activities: list[Symptom]
) -> Diagnosis:
    problems = tuple(complete_problems(state, failures).values())
    by_subject: dict[str, Problem] = {}
    for symptom in sorted(activities, key=lambda item: not item.is_unknown):
        activity = replace(symptom.problem, headline=symptom.activity, next_step="", actions=())
        by_subject.setdefault(activity.subject, activity)
    if problems:
        verdict = Verdict.FAILING
    elif state.leader_state is None or any(symptom.is_unknown for symptom in activities):
        verdict = Verdict.UNKNOWN
    else:
        verdict = Verdict.CHANGING if activities else Verdict.HEALTHY
    return Diagnosis(verdict, problems, tuple(by_subject.values())[:LISTED_MAX])


def _rank(symptom: Symptom) -> tuple[bool, bool, bool, str]:
    """Order problems that take down as much: absent nodes, the cluster, projects, then effects."""
    problem = symptom.problem
    return symptom.is_effect, not symptom.absent_nodes, bool(problem.project), problem.subject


def _drop_effects(state: ClusterState, failures: list[Symptom]) -> list[Symptom]:
    """Keep one problem of a service that is down: its routes and its update fail because of it."""
    causes: dict[str, Symptom] = {}
    down = (item for item in failures if item.problem.kind in _DOWN_KINDS and item.problem.service)
    for symptom in sorted(down, key=lambda s: (s.is_effect, _DOWN_KINDS.index(s.problem.kind))):
        causes.setdefault(symptom.problem.subject, symptom)
    blocked = {
        subject for subject, cause in causes.items() if cause.problem.kind == ProblemKind.PORT
    }

    def is_effect(symptom: Symptom) -> bool:
        problem = symptom.problem
        if symptom.unpublished:
            return symptom.unpublished <= blocked
        if causes.get(problem.subject, symptom) is symptom:
            return False
        rollout = state.snapshot.rollouts.get(ServiceKey(problem.project, problem.service))
        if problem.kind == ProblemKind.ROLLOUT and rollout is not None:
            return rollout.state in (RolloutState.RUNNING, RolloutState.PAUSED)
        return problem.kind in _DOWN_KINDS or problem.kind == ProblemKind.ROUTE

    kept = {symptom.key: symptom for symptom in failures if not is_effect(symptom)}
    for effect in (symptom.problem for symptom in failures if symptom.key not in kept):
        if effect.subject in causes and (cause := kept.get(causes[effect.subject].key)):
            problem = merge_sites(cause.problem, effect.down_sites, effect.affected_sites)
            kept[cause.key] = replace(cause, problem=problem)
    return list(kept.values())


def _list_progress(state: ClusterState, is_wanted: Callable[[Problem], bool]) -> Iterator[Symptom]:
    """Yield what is no symptom, but keeps the verdict from being that all is well."""
    if (memory := state.leader_state) is None:
        return
    for node_id in memory.silent_nodes & state.snapshot.nodes.keys():
        name = state.snapshot.nodes[node_id].name
        node = memory.observed.nodes.get(node_id)
        is_judged = node is not None and node.condition is not NodeCondition.READY
        if not is_judged and is_wanted(problem := Problem(ProblemKind.NODE_DOWN, name, node=name)):
            activity = f"node {name} is late to respond"
            yield Symptom("progress", math.inf, problem, activity=activity, is_unknown=True)
    for key, record in state.snapshot.services.items():
        problem = Problem(
            ProblemKind.REPLICAS, f"{key.project}/{key.service}", key.project, key.service
        )
        if record.spec.mode.kind in JOB_KINDS or record.spec.dray.run or not is_wanted(problem):
            continue
        rollout = state.snapshot.rollouts.get(key)
        desired, ready, _ = state.count_replicas(key)
        if rollout is not None and rollout.state is RolloutState.RUNNING and desired:
            activity, cause = f"is being updated to revision {rollout.to_revision}", rollout.message
        elif ready < desired:
            reasons = (task.reason for task in state.tasks_of(key) if task.reason)
            activity, cause = "is starting", next(reasons, "")
        else:
            continue
        problem = replace(problem, cause=cause)
        yield Symptom("progress", math.inf, problem, activity=f"{problem.subject} {activity}")
