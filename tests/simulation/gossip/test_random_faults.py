"""Membership survives whatever a seed makes of the network. Small worlds, one a seed."""

from __future__ import annotations

from tests.simulation.gossip.seeded_runs import broken_in


def test_views_converge_after_any_faults(seed: int, replay: str) -> None:
    """After any faults the dead are found, the living are held alive, and all views are equal."""
    print(replay)  # shown with a failure, also with one of the core's own assertions
    broken, _ = broken_in(seed)
    assert not broken, "\n".join(broken)


def test_same_seed_same_trace() -> None:
    """A world is a function of its seed: two runs agree in every effect, two seeds do not."""
    traces = [broken_in(seed)[1].world.trace for seed in (3, 3, 4)]
    assert traces[0] == traces[1]
    assert traces[1] != traces[2]
