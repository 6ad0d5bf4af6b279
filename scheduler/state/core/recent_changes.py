"""Finds the deployment that came just before a problem, and the command that undoes it."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Final

from dray.cluster.revisions import (
    choose_rollback_revision,
    group_by_content,
    has_same_content,
    may_have_served_traffic,
)
from dray.model import RevisionOutcome, ServiceKey, ServiceRecord
from dray.scheduler.state.core.changes import list_revision_changes
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.outcomes import RevisionOutcomes, is_proven, observed_outcome
from dray.scheduler.state.core.symptoms import suggest_for_service
from dray.utils.secret_text import PUBLIC_PATHS
from dray.utils.text_pairs import omit_middle
from dray.views import NextAction, Problem, RecentChange, RolloutState
from dray.views.text import RESTART_PATH, format_difference

RECENT_S: Final = 900.0  # before the problem began; an older revision counts if it never served
DIFFERENCES_MAX: Final = 3
ACTIONS_MAX: Final = 3
_DIFFERENCE_CHARS_MAX: Final = 300  # it is part of a sentence in a chat
_UNPROVEN: Final = frozenset({RevisionOutcome.FAILED, RevisionOutcome.NEVER_SERVED})
_UNDONE: Final = frozenset({RolloutState.ROLLING_BACK, RolloutState.ROLLED_BACK})


def add_recent_change(state: ClusterState, problem: Problem) -> Problem:
    """Return a problem that a deployment can cause, with that deployment and its undoing."""
    key = ServiceKey(problem.project, problem.service)
    if (newest := state.snapshot.services.get(key)) is None:
        return problem
    rollout = state.snapshot.rollouts.get(key)
    if newest.reverted_from and rollout is not None and rollout.state is RolloutState.RUNNING:
        return replace(problem, headline=f"{problem.headline}; a revert is under way")
    outcomes = RevisionOutcomes(state.snapshot, partial(observed_outcome, state))
    history = outcomes.revision_history(newest)
    began_unix_s = problem.since_unix_s or state.now_unix_s
    is_recent = began_unix_s - newest.created_unix_s < RECENT_S
    is_unproven = history[0].outcome in _UNPROVEN and not is_proven(state.snapshot, newest)
    if len(history) < 2 or not (is_recent or is_unproven):
        return problem
    undo = _suggest_undo(state, key, history)
    actions = (undo, *problem.actions)[:ACTIONS_MAX] if undo else problem.actions
    # After a second attempt, the difference from the first one explains nothing.
    before = history[1]
    if before.outcome is RevisionOutcome.FAILED and not newest.reverted_from:
        before = choose_rollback_revision(history) or before
    return replace(problem, change=_describe_change(before, history), actions=actions)


def _describe_change(before: ServiceRecord, history: list[ServiceRecord]) -> RecentChange:
    after = history[0]
    changes = list_revision_changes(before, after, history)
    # Only the client knew which values came from an encrypted file; this goes to chats and CI logs.
    differences = tuple(
        omit_middle(format_difference(item), _DIFFERENCE_CHARS_MAX)
        if item.path.startswith((*PUBLIC_PATHS, RESTART_PATH))
        else item.path
        for item in changes[:DIFFERENCES_MAX]
    )
    omitted = len(changes) - len(differences)
    return RecentChange(
        after.revision, after.created_unix_s, after.by, differences, omitted, after.source_commit
    )


def _suggest_undo(
    state: ClusterState, key: ServiceKey, history: list[ServiceRecord]
) -> NextAction | None:
    """Return the command that brings back what served; None: nothing did, or it is back."""
    newest, before = history[:2]
    rollout = state.snapshot.rollouts.get(key)
    if newest.reverted_from or (rollout is not None and rollout.state in _UNDONE):
        return None
    replicas = before.spec.mode.replicas
    if (
        newest.spec.keeps_tasks_of(before.spec)
        and before.outcome is RevisionOutcome.SERVED
        and 0 < replicas < newest.spec.mode.replicas
    ):
        scale = suggest_for_service("scale", key, "go back to the earlier number of replicas")
        return replace(scale, command=f"{scale.command}={replicas}", replicas=replicas)
    target = choose_rollback_revision(history)
    if target is None or has_same_content(target, newest):
        return None
    # Scaling, or a restart, does not make a content suspect that has served for long.
    first = group_by_content(history)[0][-1]
    is_old = newest.created_unix_s - first.created_unix_s >= RECENT_S
    if is_old and before.outcome is RevisionOutcome.SERVED:
        return None
    if not may_have_served_traffic(target, history):
        return None
    revert = suggest_for_service("revert", key, f"go back to revision {target.revision}")
    return replace(revert, revision=target.revision)
