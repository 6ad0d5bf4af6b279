"""The members of a set are spread, updated in turn, and moved while they run."""

import pytest

COMPOSE = """
name: set
x-member: &member
  image: dray-test/busybox:1
  stop_signal: SIGKILL
  command: [sh, -c, "cut -d' ' -f1 /proc/uptime >>/data/starts; exec sleep 1d"]
  environment: {RELEASE: "%d"}
  deploy: {update_config: {monitor: 1s}}
  x-dray: {set: {primary: test -e /data/primary}}
services:
  m1: {<<: *member, volumes: ["d1:/data"]}
  m2: {<<: *member, volumes: ["d2:/data"]}
volumes: {d1: , d2: }
"""


@pytest.mark.timeout(300)
def test_members_are_kept_apart_and_the_primary_is_updated_last(cluster):
    """All hosts of a lab have one kernel, so their uptimes can be compared."""

    def locate(service):
        return [
            task["node"] for task in cluster.tasks("set", service) if task["state"] == "running"
        ]

    def list_starts(service):
        output = cluster.dray("exec", "-T", f"set/{service}", "cat", "/data/starts")
        return [float(line) for line in output.split()]

    cluster.up(COMPOSE % 1)
    [first], [second] = locate("m1"), locate("m2")
    assert first != second
    cluster.dray("exec", "-T", "set/m1", "touch", "/data/primary")
    cluster.up(COMPOSE % 2)
    starts = list_starts("m2")
    assert list_starts("m1")[1] > starts[1]

    cluster.dray("volume", "move", "set/d2", first)
    cluster.up(COMPOSE % 2)
    assert (locate("m2"), list_starts("m2")[:2]) == ([first], starts)
    assert "dray volume move set/d2" in cluster.dray("explain", "set/m1")
