"""A service with one replica, no health check and no `deploy:` is updated without downtime."""

import pytest

from tests.e2e.cluster import Failed
from tests.e2e.request_load import asking

COMPOSE = """
name: plain
services:
  web:
    image: dray-test/web:1
    command: [sh, -c, "%s"]
    restart: unless-stopped
    ports: ["8078:80"]
"""


@pytest.mark.timeout(300)
def test_a_slow_start_fails_no_request_and_a_crash_stops_no_old_task(cluster):
    """Requests go to the published port."""
    cluster.up(COMPOSE % "exec /web")
    first, second = cluster.lab.hosts
    request = ["curl", "-sf", "--noproxy", "*", "--max-time", "5", f"http://{first.address}:8078/"]
    # A first start does not wait for its published ports.
    cluster.wait(lambda: not second.exec(request, check=False).returncode, "the port responds")
    with asking(second, {"web": [f"{first.address}:8078"]}, 10) as counts:
        cluster.up(COMPOSE % "sleep 4; exec /web")
        (before,) = cluster.tasks("plain", "web")
        with pytest.raises(Failed, match="exit code 3"):
            cluster.up(COMPOSE % "sleep 1; exit 3")
    assert counts["web"]["asked"] > 40
    assert counts["web"]["failures"] == []
    assert [task["task_id"] for task in cluster.tasks("plain", "web")] == [before["task_id"]]
