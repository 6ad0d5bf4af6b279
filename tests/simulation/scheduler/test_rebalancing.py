"""A node returns, and the cluster evens itself out, also when its leader ends meanwhile."""

from __future__ import annotations

import pytest

from tests.simulation.scheduler.rebalancing import evened_world

SEEDS = range(12)


@pytest.mark.parametrize("seed_number", SEEDS)
def test_a_returned_node_gets_its_part(seed_number: int) -> None:
    """Within a minute, within the budgets, and no slot is without a task; then nothing is left."""
    assert evened_world(seed_number).broken == []
