"""Jobs run by the clock and by hand, and tell afterwards how it went."""

from __future__ import annotations

import os
import signal
import subprocess
from typing import Any, Final

import pytest

from tests.e2e.cluster import DRAY, Cluster

COMPOSE: Final = """
name: shop
services:
  web:
    image: dray-test/busybox:1
    command: ["sleep", "1d"]
    environment: {COLOUR: green}
    stop_grace_period: 0s
  migrate:
    image: dray-test/busybox:1
    command: ["echo", "tables made"]
    deploy: {mode: replicated-job}
jobs:
  tick:
    image: dray-test/busybox:1
    command: ["sh", "-c", "echo tick; exit 4"]
    triggers: {schedule: "@every 1s"}
  nap:
    image: dray-test/busybox:1
    command: ["sh", "-c", "echo good night; sleep 1d"]
    stop_grace_period: 0s
"""


def runs_of(cluster: Cluster, service: str) -> list[dict[str, Any]]:
    """Return the runs of a job, newest first."""
    (job,) = cluster.json("jobs", f"shop/{service}")
    found: list[dict[str, Any]] = job["runs"]
    return found


@pytest.mark.timeout(300)
def test_run_returns_output_and_exit_code_and_logs_keep_finished_runs_output(
    cluster: Cluster,
) -> None:
    """Their output comes to who runs them, and stays when their containers are gone."""
    cluster.up(COMPOSE)
    status, out, err = cluster.try_dray(
        *("run", "-e", "SIZE=big", "shop/web", "sh", "-c", "echo $COLOUR $SIZE; ls /no; exit 3")
    )
    assert (status, out) == (3, "green big\n"), err
    assert "No such file" in err
    assert [run["exit_code"] for run in runs_of(cluster, "web")] == [3]

    napping = cluster.lab.host(1).popen(
        [*DRAY, "run", "shop/nap"], stdout=subprocess.PIPE, environment=cluster.access
    )
    assert napping.stdout is not None
    with napping.stdout as lines:
        assert lines.readline() == b"good night\n"
        napping.send_signal(signal.SIGINT)
        assert napping.wait(60) == 130
    cluster.wait(lambda: runs_of(cluster, "nap")[0]["exit_code"] == 143, "the run has ended")

    name = cluster.dray("run", "--detach", "shop/nap").strip()
    assert name == "nap-run-2"
    cluster.dray("stop", f"shop/{name}")
    cluster.wait(lambda: runs_of(cluster, "nap")[0]["exit_code"] == 143, "the run has ended")

    ended = [run for run in runs_of(cluster, "tick") if run["exit_code"] is not None]
    assert ended
    assert {run["exit_code"] for run in ended} == {4}
    assert cluster.dray("logs", "--no-log-prefix", "shop/migrate") == "tables made\n"
    name = f"shop/tick-run-{ended[0]['run']}"
    assert cluster.dray("logs", "--no-log-prefix", name) == "tick\n"


@pytest.mark.timeout(300)
@pytest.mark.parametrize("victim", ["client", "daemon"])
def test_a_client_or_daemon_crash_kills_the_run_instead_of_closing_its_stdin(
    cluster: Cluster, victim: str
) -> None:
    """The run would take half a dump for a whole one."""
    cluster.up(COMPOSE.partition("  migrate:")[0])
    reading, writing = os.pipe()
    client = cluster.lab.host(1).popen(
        [*DRAY, "run", "shop/web", "sh", "-c", "cat; echo whole"],
        stdin=reading,
        stdout=subprocess.PIPE,
        environment=cluster.access,
    )
    os.close(reading)
    with os.fdopen(writing, "wb", 0) as dump, client.stdout as lines:
        dump.write(b"half\n")
        assert lines.readline() == b"half\n"
        if victim == "client":
            client.send_signal(signal.SIGKILL)
        else:
            name = runs_of(cluster, "web")[0]["nodes"][0]
            host = next(host for host in cluster.lab.hosts if host.name == name)
            cluster.nodes[host.index].kill()
            cluster.start_node(host)
            cluster.wait_ready(len(cluster.nodes))
        assert client.wait(60) != 0
    cluster.wait(lambda: runs_of(cluster, "web")[0]["exit_code"] == 137, "the run is killed")
    assert "whole" not in cluster.dray("logs", f"shop/web-run-{runs_of(cluster, 'web')[0]['run']}")


@pytest.mark.timeout(300)
def test_sigterm_or_sigint_to_dray_run_does_not_send_eof_to_the_container(cluster: Cluster) -> None:
    """It also ends the program that writes the dump, as Ctrl-C and `timeout` do."""
    cluster.up(COMPOSE.partition("  migrate:")[0].replace("period: 0s", "period: 2s"))
    for number in (signal.SIGTERM, signal.SIGINT):
        reading, writing = os.pipe()
        client = cluster.lab.host(1).popen(
            [*DRAY, "run", "shop/web", "sh", "-c", "trap '' INT TERM; cat; echo whole"],
            stdin=reading,
            stdout=subprocess.PIPE,
            environment=cluster.access,
        )
        os.close(reading)
        with client.stdout as lines:
            with os.fdopen(writing, "wb", 0) as dump:
                dump.write(b"half\n")
                assert lines.readline() == b"half\n"
                client.send_signal(number)
            assert lines.read() == b""
        assert client.wait(60) != 0
