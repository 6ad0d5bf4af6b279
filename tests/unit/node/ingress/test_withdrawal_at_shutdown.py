"""How long a host's shutdown waits for visitors to leave."""

from __future__ import annotations

from unittest.mock import MagicMock

import pytest

from dray.node.features.ingress.entry import EntryState
from dray.views import EntryConfig


@pytest.mark.parametrize(
    ("released_at_s", "has_leader", "expected_s"),
    [(0, True, 0), (20, True, 20), (1_000, True, 90), (1_000, False, 15)],
    ids=["nothing is set up", "released", "the provider fails", "no leader"],
)
async def test_a_shutdown_waits_for_its_release_for_a_limited_time(
    released_at_s, has_leader, expected_s
):
    """It warns if it gives up."""
    node, sleeps_s = MagicMock(), []
    entry = EntryState(node)
    receive = entry.declare().messages[EntryConfig]

    async def sleep(duration_s):
        sleeps_s.append(duration_s)
        receive(EntryConfig(delays_shutdown=sum(sleeps_s) < released_at_s))

    node.clock.sleep, node.clock.monotonic_s = sleep, lambda: sum(sleeps_s)
    node.session.connection = has_leader or None
    await sleep(0)
    await entry.withdraw(90.0)
    assert sum(sleeps_s) == expected_s
    assert node.log.warning.called == (expected_s < released_at_s)
