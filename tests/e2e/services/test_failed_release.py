"""A release that crashes soon after its start costs one replica, not all."""

from __future__ import annotations

import pytest

from tests.e2e.cluster import Cluster, Failed

COMPOSE = """
name: shop
services:
  api:
    image: dray-test/busybox:1
    stop_signal: SIGKILL
    command: [sh, -c, "%s"]
    deploy: {replicas: 2, update_config: {monitor: %s}, rollback_config: {monitor: 0s}}
"""


@pytest.mark.timeout(300)
def test_without_a_health_check_an_old_replica_outlives_a_crashing_release(cluster: Cluster):
    """The node reports the exit in two steps: first the kernel's, then the engine's."""
    cluster.up(COMPOSE % ("sleep 1d", "0s"))
    before = {task["task_id"] for task in cluster.tasks("shop", "api")}
    with pytest.raises(Failed, match="exit code 3"):
        cluster.up(COMPOSE % ("sleep 2; exit 3", "30s"))
    running = {t["task_id"] for t in cluster.tasks("shop", "api") if t["state"] == "running"}
    assert len(before & running) == 1
