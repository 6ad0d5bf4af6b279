"""Decides which failures follow from another one, and moves their advice to that cause.

A link is a guess. It changes how a failure is shown, but never hides it or holds back its alert.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from dray.cluster.problem_groups import identify_problem
from dray.cluster.problem_kinds import ProblemKind
from dray.model import ServiceKey
from dray.scheduler.planning.reconcile.data.copies import pinned_node_name
from dray.scheduler.state.core.blockers import list_dependencies
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.outages import is_unavailable
from dray.scheduler.state.core.recent_changes import ACTIONS_MAX
from dray.scheduler.state.core.symptoms import ProblemKey, Symptom, suggest_for_service
from dray.views import Problem, RolloutState

NOTICED_EARLIER_MAX_S: Final = 90.0  # requests fail before their node counts as down
AFTERMATH_S: Final = 120.0  # for which the errors before a failover or a rollback still show
REPLICA_KINDS: Final = frozenset({ProblemKind.CRASH_LOOP, ProblemKind.REPLICAS})


def link_consequences(state: ClusterState, failures: Sequence[Symptom]) -> list[Symptom]:
    """Return the failures, with each cause followed by its consequences."""
    finder = _CauseFinder(state, failures)
    causes: list[Symptom] = []
    consequences_by_cause: dict[ProblemKey, list[Symptom]] = {}
    for symptom in failures:
        if (cause := finder.find_root(symptom)) is symptom:
            causes.append(symptom)
        else:
            consequences_by_cause.setdefault(cause.key, []).append(symptom)
    linked = []
    for cause in causes:
        consequences = sorted(consequences_by_cause.get(cause.key, ()), key=_rank_consequence)
        linked.append(_add_recovery_advice(cause, consequences))
        caused_by = identify_problem(cause.problem)
        for symptom in consequences:
            problem = replace(symptom.problem, caused_by=caused_by, next_step="", actions=())
            linked.append(replace(symptom, problem=problem, may_follow_update=False))
    return linked


def select_consequences(
    state: ClusterState, failures: Sequence[Symptom], warnings: Sequence[Symptom]
) -> list[Symptom]:
    """Return the warnings that one of the failures explains."""
    finder = _CauseFinder(state, [*failures, *warnings])
    return [warning for warning in warnings if not finder.find_root(warning).is_warning]


def _rank_consequence(symptom: Symptom) -> tuple[bool, bool, bool]:
    """Put stopped databases and lost writes first, then services, then reduced protection."""
    return (
        not symptom.waits_for_data,
        symptom.problem.kind != ProblemKind.VOLUME,
        not symptom.problem.service,
    )


def _add_recovery_advice(cause: Symptom, consequences: Sequence[Symptom]) -> Symptom:
    """Give a lost node the ways to get back its data, or the writes that only it has."""
    if not cause.is_host_lost:
        return cause
    waiting = [symptom.problem for symptom in consequences if symptom.waits_for_data]
    advice = [symptom.node_advice for symptom in consequences if symptom.node_advice]
    actions = list(waiting[0].actions) if waiting else [*advice[:1], *cause.problem.actions]
    if others := [problem for problem in waiting if problem.actions != waiting[0].actions]:
        purpose = "see the options for its data; likewise for each service that waits"
        actions.append(suggest_for_service("explain", _get_service(others[0]), purpose))
    return replace(cause, problem=replace(cause.problem, actions=tuple(actions[:ACTIONS_MAX])))


def _get_service(problem: Problem) -> ServiceKey:
    return ServiceKey(problem.project, problem.service)


def _find_data_nodes(state: ClusterState) -> dict[str, list[str]]:
    """Return by project the nodes that have its replicated data, or had it a moment ago."""
    names: dict[str, list[str]] = {}
    for pin in state.snapshot.volume_pins.values():
        if pin.replication is None or pin.is_removed:
            continue
        nodes = names.setdefault(pin.project, [])
        nodes.append(pinned_node_name(state.snapshot, pin))
        if state.now_unix_s - pin.since_unix_s < AFTERMATH_S:
            nodes += (loss.node_name for loss in pin.replication.lost_writes)
    return names


class _CauseFinder:
    """The failures of one moment, by the nodes and services that they take away."""

    def __init__(self, state: ClusterState, failures: Sequence[Symptom]) -> None:
        self._state = state
        self._by_key = {item.key: item for item in failures}
        self._by_node = {name: item for item in failures for name in item.absent_nodes}
        self._by_service: dict[ServiceKey, Symptom] = {}
        self._waiting_by_project: dict[str, Symptom] = {}
        for symptom in failures:
            key, kind = _get_service(symptom.problem), symptom.problem.kind
            if (record := state.snapshot.services.get(key)) is None:
                continue
            is_failed_migration = kind == ProblemKind.JOB and not record.spec.dray.schedule
            if is_failed_migration or (kind in REPLICA_KINDS and is_unavailable(state, key)):
                self._by_service.setdefault(key, symptom)
                if symptom.waits_for_data:
                    self._waiting_by_project.setdefault(key.project, symptom)
        self._data_nodes_by_project = _find_data_nodes(state) if self._by_node else {}
        self._cause_by_key = {item.key: self._find_direct_cause(item) for item in failures}

    def find_root(self, symptom: Symptom) -> Symptom:
        """Return the first cause in a chain; a failure in a circular chain is its own."""
        root, seen = symptom, {symptom.key}
        while (cause := self._cause_by_key[root.key]) is not None:
            if cause.key in seen:
                return symptom
            seen.add(cause.key)
            root = cause
        return root

    def _find_direct_cause(self, symptom: Symptom) -> Symptom | None:
        began_unix_s = symptom.problem.since_unix_s or self._state.now_unix_s
        for cause in filter(None, self._list_candidates(symptom)):
            cause_began_unix_s = cause.problem.since_unix_s or self._state.now_unix_s
            was_failing_before = cause_began_unix_s - began_unix_s > NOTICED_EARLIER_MAX_S
            if cause is not symptom and not was_failing_before:
                return cause
        return None

    def _list_candidates(self, symptom: Symptom) -> Iterator[Symptom | None]:
        key = _get_service(symptom.problem)
        if symptom.shown_below is not None:
            yield self._by_key.get(symptom.shown_below)
        yield from map(self._by_node.get, symptom.needed_nodes)
        if symptom.problem.kind == ProblemKind.ROUTE:
            yield self._by_service.get(key)
        if symptom.may_follow_dependency:
            dependencies = list_dependencies(self._state.snapshot, key)
            yield from map(self._by_service.get, dependencies)
            yield from map(self._find_only_node, (key, *dependencies) if self._by_node else ())
            # Many files declare no `depends_on` for their database.
            yield self._waiting_by_project.get(key.project)
            yield from map(self._by_node.get, self._data_nodes_by_project.get(key.project, ()))
        if symptom.problem.kind == ProblemKind.ROUTE and symptom.may_follow_update:
            yield self._find_failed_update(symptom.problem)

    def _find_only_node(self, key: ServiceKey) -> Symptom | None:
        """Return the absent node that has all tasks of a service, even if they still run."""
        node_ids = {item.node_id for item in self._state.task_index.tasks_of_service(key)}
        record = self._state.snapshot.nodes.get(node_ids.pop()) if len(node_ids) == 1 else None
        return self._by_node.get(record.name) if record else None

    def _find_failed_update(self, problem: Problem) -> Symptom | None:
        """Return the failed update of a service, unless its release has long been gone."""
        if (rollout := self._state.snapshot.rollouts.get(_get_service(problem))) is None:
            return None
        is_recent = self._state.now_unix_s - rollout.started_unix_s < AFTERMATH_S
        is_over = rollout.state is RolloutState.ROLLED_BACK and not is_recent
        return None if is_over else self._by_key.get(("rollout", problem.subject))
