"""A caller's timeout is longer than that of the side it waits for."""

from __future__ import annotations

from dray.client.channels import DEFAULT_LIMITS
from dray.scheduler.features.cluster.node_queries import (
    FORWARDED_QUERY_TIMEOUT_S,
    RESPONSE_TIMEOUT_S,
)
from dray.scheduler.features.projects.explain import LOG_TIMEOUT_S
from dray.scheduler.state.peers import FORWARD_TIMEOUT_S


def test_outer_timeouts_exceed_inner_timeouts() -> None:
    """A node's answer, the leader that is asked for it, and the user's client."""
    assert RESPONSE_TIMEOUT_S < FORWARDED_QUERY_TIMEOUT_S < DEFAULT_LIMITS.attempt_s
    assert LOG_TIMEOUT_S < FORWARD_TIMEOUT_S < DEFAULT_LIMITS.attempt_s
