"""A container that stops starts again with its files, on real engines."""

import pytest

COMPOSE = """
name: kept
services:
  web:
    image: dray-test/web:1
    command: [sh, -c, "echo run >> /runs; exec /web"]
    restart: unless-stopped
    stop_grace_period: 1s
    post_start: [{command: [sh, -c, "echo hook >> /hooks"]}]
  sidecar:
    image: dray-test/web:1
    command: [sleep, "1000"]
    network_mode: service:web
    stop_grace_period: 1s
"""


def find_running(cluster, service):
    """Return the running container of a service; None: there is none."""
    found = (c for host in cluster.lab.hosts for c in host.containers() if service in c.name)
    return next(found, None)


def crash(cluster, container):
    """Let a container crash on whichever host has it."""
    next(host for host in cluster.lab.hosts if container in host.containers()).crash(container)


def read(cluster, service, *command):
    """Return the words that a command prints in a service's container; none if it fails."""
    status, output, _ = cluster.try_dray("exec", "-T", f"kept/{service}", *command)
    return [] if status else output.split()


def wait_for_runs(cluster, count):
    """Wait until web's files show so many starts, and the sidecar reaches it."""
    expected = ["run"] * count + ["hook"] * count
    cluster.wait(lambda: read(cluster, "web", "cat", "/runs", "/hooks") == expected, "web has run")
    request = ("wget", "-qO-", "http://127.0.0.1/")
    cluster.wait(lambda: read(cluster, "sidecar", *request), "the sidecar shares its network")


@pytest.mark.timeout(300)
def test_a_container_keeps_its_files_until_it_is_replaced(cluster, tmp_path):
    """A crash, a stop and a restart keep it; a prune and `up --force-recreate` do not."""
    cluster.up(COMPOSE)
    wait_for_runs(cluster, 1)
    web, sidecar = find_running(cluster, "web"), find_running(cluster, "sidecar")
    crash(cluster, web)
    wait_for_runs(cluster, 2)
    assert [task["restarts"] for task in cluster.tasks("kept", "web")] == [1]

    cluster.dray("stop", "-p", "kept")
    cluster.dray("system", "prune", "--yes")
    cluster.dray("cp", "kept/web:/runs", str(tmp_path))
    cluster.dray("cp", str(tmp_path / "runs"), "kept/web:/copy")
    cluster.dray("start", "-p", "kept")
    wait_for_runs(cluster, 3)
    cluster.dray("restart", "kept/web")
    wait_for_runs(cluster, 4)
    assert read(cluster, "web", "cat", "/copy") == ["run", "run"]
    crash(cluster, sidecar)  # it has no restart policy
    cluster.wait(lambda: cluster.tasks("kept", "sidecar")[0]["state"] == "failed", "it has failed")
    cluster.up(COMPOSE)
    assert (find_running(cluster, "web"), find_running(cluster, "sidecar")) == (web, sidecar)

    cluster.up(COMPOSE, "--force-recreate")
    wait_for_runs(cluster, 1)

    web = find_running(cluster, "web")
    cluster.dray("stop", "-p", "kept")
    web.remove()
    cluster.dray("start", "-p", "kept")
    wait_for_runs(cluster, 1)
    assert "its stopped container was removed" in cluster.dray("events")
