"""The cluster rebalances when a node returns, also across a leader change."""

from __future__ import annotations

import pytest

from tests.simulation.scheduler.rebalancing import evened_world

SEEDS = range(12)


@pytest.mark.slow
@pytest.mark.parametrize("seed_number", SEEDS)
def test_rebalancing_gives_a_recovered_node_its_share_of_tasks(seed_number: int) -> None:
    """Within a minute, within the budgets, and no slot is without a task; then nothing is left."""
    assert evened_world(seed_number).broken == []
