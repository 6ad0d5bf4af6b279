"""Describes the entry nodes for users: their states, their changes and their problems."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from dray.cluster.problem_kinds import ProblemKind
from dray.model import EventKind, EventLevel, NodeCondition
from dray.scheduler.features.ingress.entry.core.candidates import Candidate, assess_nodes
from dray.scheduler.planning.reconcile import NodeObservation
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.symptoms import Symptom, suggest
from dray.scheduler.store.core.events import EventDraft
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import EntryDecision, EntryNodeStatus, Problem
from dray.views.text import join_truncated

_PROBLEM_GRACE_S: Final = 15.0
_NAMES_SHOWN_MAX: Final = 5


def list_entry_statuses(state: ClusterState) -> Iterator[EntryNodeStatus]:
    """Yield every node's part in the decision; nothing if there is none."""
    if (decision := state.snapshot.entry_decision) is None:
        return
    observed = state.leader_state.observed.nodes if state.leader_state else {}
    entries = {node.node_id: node for node in decision.nodes}
    leaving = {node.node_id: node for node in decision.leaving}
    for node_id, candidate in assess_nodes(state).items():
        reason = _explain(candidate)
        if stored := entries.get(node_id):
            role = "entry"
            if decision.is_last_resort and reason:
                reason += ", but no other node qualifies"
        elif stored := leaving.get(node_id):
            role, reason = "leaving", stored.wait
        else:
            role, reason = "withdrawn", reason or "it must serve for a while first"
        node = observed.get(node_id)
        yield EntryNodeStatus(
            state.snapshot.nodes[node_id].name,
            role,
            (stored or candidate).addresses,
            reason,
            node_id == decision.commanded_node_id,
            _describe_health_problem(state.snapshot, node) if node else "",
        )


def _explain(candidate: Candidate) -> str:
    if candidate.is_going_down:
        return "it is drained or shutting down"
    return "its proxy is being replaced" if candidate.is_proxy_due else candidate.reason


def _describe_health_problem(snapshot: Snapshot, node: NodeObservation) -> str:
    """Return why a ready node lacks the health URL; empty: it has it, or there is none."""
    port = snapshot.entry.health_port if snapshot.entry else 0
    if not port or node.condition is not NodeCondition.READY:
        return ""
    if node.entry is None:
        return "its daemon is still starting"
    if node.entry.health_port != port:
        return node.entry.health_error or f"it has not opened port {port} yet"
    return ""


def list_entry_symptoms(state: ClusterState) -> Iterator[Symptom]:
    """Yield a failing command, and the nodes that lack the health URL."""
    snapshot = state.snapshot
    if (decision := snapshot.entry_decision) is None or state.leader_state is None:
        return
    if decision.command_error:
        headline = "the command on_entry_change has failed"
        yield _build_symptom("on_entry_change", headline, decision.command_error, 0.0)
    causes = {
        snapshot.nodes[node_id].name: cause
        for node_id, node in state.leader_state.observed.nodes.items()
        if node_id in snapshot.nodes and (cause := _describe_health_problem(snapshot, node))
    }
    if causes:
        headline = f"there is no health URL on {join_truncated(sorted(causes), _NAMES_SHOWN_MAX)}"
        yield _build_symptom("health URL", headline, causes[min(causes)], _PROBLEM_GRACE_S)


def _build_symptom(subject: str, headline: str, cause: str, grace_s: float) -> Symptom:
    action = suggest("dray ingress status", "see which nodes receive visitors")
    problem = Problem(
        ProblemKind.CLUSTER,
        subject,
        message=f"{headline}: {cause}",
        next_step=action.command,
        headline=headline,
        cause=cause,
        actions=(action,),
    )
    activity = f"the {subject} is being opened" if grace_s else ""
    return Symptom("entry", grace_s, problem, activity=activity)


def list_entry_events(snapshot: Snapshot, decision: EntryDecision) -> Iterator[EventDraft]:
    """Yield the nodes that a new decision adds and withdraws."""
    before = {node.node_id for node in (snapshot.entry_decision or EntryDecision()).nodes}
    after = {node.node_id for node in decision.nodes}
    for adverb, node_ids in (("now", after - before), ("no longer", before - after)):
        if names := sorted(snapshot.nodes[key].name for key in node_ids if key in snapshot.nodes):
            message = f"visitors are {adverb} sent to {join_truncated(names, _NAMES_SHOWN_MAX)}"
            yield EventDraft(EventKind.CLUSTER, EventLevel.INFO, "ingress", message, message)
