"""The control plane keeps its promises whatever a seed makes of its world. One world a seed."""

from __future__ import annotations

import pytest

from dray.scheduler.planning.round import reconnection
from tests.simulation.scheduler.world import broken_in


def test_the_cluster_converges_safely_under_seeded_faults(seed: int) -> None:
    """Never two writers, an over-committed node, or an act on an unknown; then all is as asked."""
    print(f"replay: ./dev.sh test --layer simulation -- --seed {seed} -k 'scheduler and faults'")
    broken, _ = broken_in(seed)
    assert not broken, "\n".join(broken)


@pytest.mark.slow
@pytest.mark.parametrize("number", [622, 1850])
def test_a_singleton_assigned_to_a_node_as_it_is_cut_off_violates_no_invariant(number: int) -> None:
    """The node is cut off as it gets the task, which is given to another one after its grant."""
    assert broken_in(number)[0] == []


@pytest.mark.slow
@pytest.mark.parametrize("number", range(10))
def test_the_cluster_converges_with_deferred_planning(number: int, monkeypatch) -> None:
    """A new leader plans routine reports late, and nothing else changes."""
    monkeypatch.setattr(reconnection, "HOLD_TASKS_MIN", 0)
    monkeypatch.setattr(reconnection, "HOLD_S_PER_TASK", 1.0)
    assert broken_in(number)[0] == []


@pytest.mark.slow
def test_the_same_seed_produces_the_same_commit_trace() -> None:
    """Every commit of two runs of a seed agrees, to the byte and the microsecond."""
    traces = [broken_in(number)[1] for number in (3, 3, 4)]
    assert traces[0] == traces[1]
    assert traces[1] != traces[2]
