"""The simulation finds it when the control plane breaks its promises: it is made to, in ways."""

from __future__ import annotations

import pytest

from dray.model import NodeCondition
from dray.names import NodeId
from dray.scheduler.leader import round as rounds
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.round.transactions import fences_of
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare
from tests.simulation.scheduler.world import broken_in

SEEDS_MAX = 40


def is_found(says: str, first: int) -> bool:
    """Return whether a world breaks in this way; one that once did is looked at first."""
    seeds = (first, *range(SEEDS_MAX))
    return any(says in text for seed in seeds for text in broken_in(seed)[0])


def test_the_checker_detects_treating_an_unreachable_node_as_down(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A node whose stream is lost, and that a peer still hears, is considered down."""

    def is_down(situation: PlanningContext, node_id: NodeId) -> bool:
        node = situation.node_observation(node_id)
        return node is not None and node.condition in (
            NodeCondition.DOWN,
            NodeCondition.UNREACHABLE,
        )

    monkeypatch.setattr(PlanningContext, "is_down", is_down)
    assert is_found("without a reason", 3)


def test_missing_failover_from_a_down_node_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing is ever done about a node that is down."""
    monkeypatch.setattr(PlanningContext, "is_down", lambda *_: False)
    monkeypatch.setattr(PlanningContext, "is_given_up", lambda *_, **__: False)
    assert is_found("has had no task since", 19)


def test_the_checker_detects_an_unfenced_commit_by_a_deposed_leader(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A leader that was stopped between plan and commit commits all the same."""

    def unfenced(snapshot: Snapshot, leader: Compare) -> tuple[Compare, ...]:
        return tuple(each for each in fences_of(snapshot, leader) if each != leader)

    monkeypatch.setattr(rounds, "fences_of", unfenced)
    monkeypatch.setattr(
        rounds.SchedulingLoop, "_classify_conflict", lambda *_: rounds._CommitResult.CONFLICT
    )
    assert is_found("after it had ended", 37)
