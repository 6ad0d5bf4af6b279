"""Failure reasons include the failed container's last log lines."""

from __future__ import annotations

from functools import partial
from typing import Final

import pytest

from tests.e2e.cluster import Cluster

COMPOSE: Final = r"""
name: shop
services:
  crashes:
    image: dray-test/busybox:1
    command: ["sh", "-c", "printf '\\033[31mno table\\033[0m: users\\377\\n' >&2; exit 3"]
  sick:
    image: dray-test/busybox:1
    command: ["sleep", "1d"]
    stop_grace_period: 0s
    healthcheck: {test: "echo HTTP 502; exit 22", interval: 200ms, retries: 2}
"""
WORDS: Final = {
    "crashes": "exit code 3: no table: users\N{REPLACEMENT CHARACTER}",
    "sick": "its health check failed: exit code 22: HTTP 502",
}


@pytest.mark.timeout(300)
def test_ps_events_and_explain_show_a_failed_tasks_last_log_lines(cluster: Cluster) -> None:
    """In the list of tasks, in the explanation and in the events."""
    cluster.up(COMPOSE, "--detach")
    for service, words in WORDS.items():
        for asked in (
            ("ps", "-p", "shop"),
            ("events", "--warnings"),
            ("explain", f"shop/{service}"),
        ):
            cluster.wait(
                partial(_tells, cluster, words, *asked), f"dray {' '.join(asked)} says {words}"
            )


def _tells(cluster: Cluster, words: str, *command: str) -> bool:
    return words in str(cluster.json(*command))
