"""Decides which nodes receive visitors, and in which order of preference.

    candidate ─▶ entry node ─▶ leaving (still serves) ─▶ released (its proxy may stop)

Each decision starts from the stored one, and a node whose state is unknown keeps its place. So a
new leader changes nothing that works. Only timers are lost with a leader, and they start again.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import Final

from dray.names import NodeId
from dray.scheduler.features.ingress.entry.core.candidates import Candidate, Serving, assess_nodes
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.entry import NODES_PER_NAME_MAX, list_named_projects
from dray.views import EntryDecision, EntryNode, ProjectEntry

PROBATION_S: Final = (5.0, 15.0, 60.0, 300.0, 900.0)
"""How long a node must serve before it receives visitors, by its number of recent failures."""
FAILURES_FORGOTTEN_AFTER_S: Final = 3_600.0
SUCCESSOR_TIMEOUT_S: Final = 15.0  # the last node waits for one whose state is unknown
PROJECT_SETTLE_S: Final = 30.0  # names do not follow each step of an update
UPDATE_WAIT_MAX_S: Final = 300.0  # a failing provider must not block the update of a proxy


class _Ages[Key]:
    """Measures for how long each key has had its value."""

    def __init__(self) -> None:
        self._since_s: dict[tuple[Key, object], float] = {}

    def update(self, values: Mapping[Key, object], now_s: float) -> dict[Key, float]:
        self._since_s = {item: self._since_s.get(item, now_s) for item in values.items()}
        return {key: now_s - since_s for (key, _), since_s in self._since_s.items()}


class EntryPlanner:
    """Makes the decisions of one leader's term."""

    def __init__(self) -> None:
        self._node_ages = _Ages[NodeId]()
        self._project_ages = _Ages[str]()
        self._wait_ages = _Ages[NodeId]()
        self._leaving_ages = _Ages[NodeId]()
        self._failures = Counter[NodeId]()
        self._admitted_at_s: dict[NodeId, float] = {}

    def decide(
        self,
        stored: EntryDecision,
        candidates: Mapping[NodeId, Candidate],
        projects: Collection[str],
        now_s: float,
        warm_up_s: float = 0.0,
    ) -> EntryDecision:
        """Return the next decision, in which withdrawn nodes are leaving.

        Args:
            projects: Those whose names should lead to their own nodes.
            warm_up_s: How long a load balancer may take to start using a new entry node.
        """
        standings = {key: (node.serving, node.is_stopping) for key, node in candidates.items()}
        ages_s = self._node_ages.update(standings, now_s)
        before = [node.node_id for node in stored.nodes if node.node_id in candidates]
        self._count_failures(before, candidates, ages_s)
        chosen, is_last_resort = self._choose_nodes(before, candidates, ages_s), False
        alive = [key for key in before if candidates[key].serving is not Serving.NO]
        self._admitted_at_s = {
            key: self._admitted_at_s.get(key, -math.inf) if key in before else now_s
            for key in chosen
        }
        if not chosen:
            serving = [key for key, node in candidates.items() if node.serving is Serving.YES]
            chosen = alive or serving or before
            is_last_resort = not _expects_successor(chosen, candidates, ages_s)
        elif now_s - min(self._admitted_at_s.values()) < warm_up_s:
            chosen = list(dict.fromkeys((*alive, *chosen)))  # or the balancer would have no node
        if chosen and chosen[:1] != before[:1]:  # a holder that works is never replaced
            holder = max(chosen, key=lambda key: _rank_holder(candidates[key]))
            chosen = [holder, *(key for key in chosen if key != holder)]
        known = {node.node_id: node for node in (*stored.leaving, *stored.nodes)}
        nodes = tuple(
            EntryNode(key, candidates[key].addresses or known.get(key, EntryNode(key)).addresses)
            for key in chosen
        )
        withdrawn = (known.keys() & candidates.keys()) - set(chosen)
        return replace(
            stored,
            nodes=nodes,
            leaving=tuple(known[key] for key in sorted(withdrawn)),
            projects=self._place_projects(stored, chosen, candidates, projects, now_s),
            is_last_resort=is_last_resort,
        )

    def release(
        self,
        decision: EntryDecision,
        candidates: Mapping[NodeId, Candidate],
        describe_wait: Callable[[EntryNode], str],
        grace_s: float,
        now_s: float,
    ) -> EntryDecision:
        """Drop the leaving nodes to which no client has been sent for `grace_s`.

        Args:
            describe_wait: Returns what still sends clients to a node; empty: nothing does.
        """
        waits = {node.node_id: describe_wait(node) for node in decision.leaving}
        unchanged_s = self._wait_ages.update(waits, now_s)
        leaving_s = self._leaving_ages.update(dict.fromkeys(waits), now_s)
        leaving = []
        for node in decision.leaving:
            key, candidate = node.node_id, candidates[node.node_id]
            is_clear = not waits[key] and unchanged_s[key] >= grace_s
            is_update = candidate.is_proxy_due and not candidate.is_going_down
            is_overdue = is_update and leaving_s[key] >= UPDATE_WAIT_MAX_S
            if not (is_clear or is_overdue):
                wait = waits[key] or f"clients get {grace_s:g} s to leave"
                leaving.append(replace(node, wait=wait))
        return replace(decision, leaving=tuple(leaving))

    def _count_failures(
        self,
        before: Sequence[NodeId],
        candidates: Mapping[NodeId, Candidate],
        ages_s: Mapping[NodeId, float],
    ) -> None:
        for key in list(self._failures):
            if key not in ages_s or ages_s[key] >= FAILURES_FORGOTTEN_AFTER_S:
                del self._failures[key]
        changed = (key for key in before if ages_s[key] == 0)
        self._failures.update(key for key in changed if candidates[key].serving is Serving.NO)

    def _choose_nodes(
        self,
        before: Sequence[NodeId],
        candidates: Mapping[NodeId, Candidate],
        ages_s: Mapping[NodeId, float],
    ) -> list[NodeId]:
        """Return the nodes that qualify, the longest-serving first."""
        staying = {key: node.serving for key, node in candidates.items() if not node.is_stopping}
        kept = [key for key in before if staying.get(key) in (Serving.YES, Serving.UNKNOWN)]
        serving = [key for key in staying if staying[key] is Serving.YES]
        proven = [
            key
            for key in serving
            if ages_s[key] >= PROBATION_S[min(self._failures[key], len(PROBATION_S) - 1)]
        ]
        chosen = list(dict.fromkeys((*kept, *proven))) or serving
        if not any(candidates[key].is_public for key in chosen):  # public names would have no node
            return [*chosen, *(key for key in serving if candidates[key].is_public)]
        return chosen

    def _place_projects(
        self,
        stored: EntryDecision,
        chosen: Sequence[NodeId],
        candidates: Mapping[NodeId, Candidate],
        projects: Collection[str],
        now_s: float,
    ) -> tuple[ProjectEntry, ...]:
        """Return the entry nodes of each project; they follow its tasks once those have settled."""
        running: dict[str, list[NodeId]] = {project: [] for project in sorted(projects)}
        for key in chosen:
            for project in running.keys() & candidates[key].projects:
                running[project].append(key)
        wanted = {name: tuple(keys[:NODES_PER_NAME_MAX]) for name, keys in running.items()}
        ages_s = self._project_ages.update(wanted, now_s)
        before = {item.project: item for item in stored.projects if stored.nodes}
        return tuple(
            before[name]
            if name in before and ages_s[name] < PROJECT_SETTLE_S
            else ProjectEntry(name, keys)
            for name, keys in wanted.items()
        )


def _rank_holder(node: Candidate) -> tuple[bool, int]:
    return node.serving is Serving.YES, len(node.projects)


def _expects_successor(
    last: Sequence[NodeId], candidates: Mapping[NodeId, Candidate], ages_s: Mapping[NodeId, float]
) -> bool:
    """Return whether the last nodes should wait, because another one may be about to qualify."""
    others = (node for node in candidates.values() if not node.is_stopping)
    is_recent = any(ages_s[key] < SUCCESSOR_TIMEOUT_S for key in last)
    return is_recent and any(node.serving is Serving.UNKNOWN for node in others)


def preview_decision(state: ClusterState) -> EntryDecision | None:
    """Return what the leader would store for a state; None: this scheduler does not lead."""
    if state.leader_state is None:
        return None
    stored = state.snapshot.entry_decision or EntryDecision()
    projects = list_named_projects(state.snapshot)
    return EntryPlanner().decide(stored, assess_nodes(state), projects, 0.0)
