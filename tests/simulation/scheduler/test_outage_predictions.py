"""`dray cluster risks` predicts the outages of a power cut.

`benchmarks.scheduler.risk_predictions` runs more.
"""

from __future__ import annotations

import pytest

from tests.simulation.scheduler.risk_predictions import compare_losses


@pytest.mark.slow
@pytest.mark.parametrize("number", [0, 1, 16, 243, 453])
def test_outage_prediction_misses_no_outage_caused_by_a_node_or_zone_loss(number):
    """Each node and zone of a random cluster loses power; the last three preempt tasks."""
    result = compare_losses(number)
    assert result.counts["node losses"] >= 3
    assert not [error for error in result.errors if error.startswith(("missed out", "broken"))]
