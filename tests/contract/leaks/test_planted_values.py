"""Values that are planted in a running cluster are found only where they may be shown.

- A variable: by a user who may deploy its project, and asks for it. Docker's API always asks.
- A secret, a login or an alert's URL: nowhere.
- A log line: by a user who may see its project, and by an alert target that asks for logs.
- A variable or a secret that the program has logged: also in that log, but in no quote of it.
"""

from __future__ import annotations

import asyncio
import json
from typing import NamedTuple

import grpc
import pytest
from structlog.testing import capture_logs

from dray.cli.workflows.ingress import port_probes
from dray.scheduler.api.confidential import may_hold_values
from tests.contract.client.raw_calls import RPCS
from tests.contract.leaks import doors
from tests.contract.leaks.planted_cluster import USERS, Planted, find_planted, run_planted_cluster
from tests.lab.etcd import EtcdCluster
from tests.support.servers.git import serve_https

DEPLOYERS = ("root", "deployer", "tenant")
READERS = tuple(user for user in USERS if user != "other-tenant")
VARIABLES = {Planted.VARIABLE, Planted.VARIABLE_URL}
LOGGED = {Planted.LOGGED_VARIABLE, Planted.LOGGED_SECRET}
LOG_DOORS = {"StreamLogs", "dray logs", "/api/panels/logs", "/services/{}/logs", "/tasks/{}/logs"}
# Where the marks must be found, or the test would prove nothing.
VARIABLE_DOORS = {
    *("GetProject", "GetLargeProject", "GetService", "ListServices", "ListRevisions", "Watch"),
    *("DiffRevisions", "RevertService", "RevertProject", "ExplainService"),
    *("Deploy", "ApplyProject", "ApplyLargeProject", "ApplyCompose"),
    *("dray up", "dray diff", "dray config"),
    *("/services", "/services/{}", "/tasks", "/tasks/{}"),
}
QUOTING_DOORS = {"ListEvents", "ListProblems", "dray events", "/api/panels/events"}


class Reading(NamedTuple):
    """What a user has got through one door; without a user, what dray has sent or written."""

    door: str
    text: str
    user: str = ""
    asks: bool = False

    def list_allowed(self):
        """Return the marks that it may have."""
        allowed = set()
        if self.asks and self.user in DEPLOYERS:
            allowed |= {*VARIABLES, Planted.LOGGED_VARIABLE}
        if self.user in READERS and self.door != "GetSupportReport":
            allowed |= {Planted.LOG_LINE, *(LOGGED if self.door in LOG_DOORS else ())}
        if self.door in ("alert with logs", "daemon log"):
            allowed.add(Planted.LOG_LINE)
        return allowed


@pytest.fixture
def servers(tmp_path, monkeypatch):
    """Give an etcd and a git server, and keep `dray doctor` from probing this host's ports."""

    async def find_no_addresses(*_):
        return {}

    monkeypatch.setattr(port_probes, "find_addresses", find_no_addresses)
    with EtcdCluster(1, tmp_path / "etcd") as etcd, serve_https(tmp_path) as git_server:
        yield etcd, git_server


def test_every_rpc_and_command_has_a_row():
    """Add a new one to `doors.py`, with a request that makes it show what it can."""
    assert sorted(f"{doors.RESPONDING_RPCS} {doors.REFUSING_RPCS}".split()) == sorted(RPCS)
    refusing = doors.REFUSING_RPCS.split()
    unread = {name for name in refusing if may_hold_values(RPCS[name].output_type)}
    assert unread == {"PromoteService", "RevertProjectData"}  # they need a canary, or a pool
    listed = [*doors.ARGUMENTS_BY_COMMAND, *doors.split_names(doors.UNREAD_COMMANDS)]
    assert sorted(listed) == sorted(doors.list_command_parsers())


async def read_as(cluster, user, task_id, parsers, empty_doors=()):
    """Return all that a user can get."""
    readings, responding = [], set()
    async for method, asks, result in doors.call_rpcs(cluster, user, task_id, empty_doors):
        readings.append(Reading(method, result.text, user, asks))
        if result.code is grpc.StatusCode.OK:
            responding.add(method)
    assert user != "root" or responding == set(doors.RESPONDING_RPCS.split())
    async for door, asks, output in doors.run_commands(cluster, user, parsers, empty_doors):
        readings.append(Reading(door, output, user, asks))
    async for path, text in doors.open_pages(cluster, user):
        readings.append(Reading(path, text, user))
    async for path, text in doors.read_docker_api(cluster, user, task_id):
        readings.append(Reading(path, text, user, asks=True))
    return readings


async def read_everything(cluster):
    """Return what each user gets, and what the cluster has sent."""
    parsers = await asyncio.to_thread(doors.list_command_parsers)
    async with cluster.client("root") as root:
        (task,) = (await root.list_tasks("shop", services=("worker",))).tasks
        assert (await root.list_registry_logins("shop")).logins
        assert "bad login" in (await root.list_syncs("shop")).syncs[0].problems[0]
    readings = await read_as(cluster, "root", task.task_id, parsers)
    # To save time, the others try only one variant of a door that has no mark for an admin.
    marked = {reading.door for reading in readings if find_planted(reading.text)}
    empty_doors = {reading.door for reading in readings} - marked
    for user in sorted(USERS.keys() - {"root"}):
        readings += await read_as(cluster, user, task.task_id, parsers, empty_doors)
    metrics = await doors.read_metrics(cluster)
    assert 'service="worker"' in metrics
    return [
        *readings,
        Reading("metrics", metrics),
        Reading("setup", "\n".join(cluster.setup_output)),
        Reading("alert", json.dumps(cluster.list_alerts("plain"))),
        Reading("alert with logs", json.dumps(cluster.list_alerts("logs"))),
    ]


@pytest.mark.slow
@pytest.mark.timeout(480)
@pytest.mark.usefixtures("loader_in_thread")
async def test_planted_values_are_found_only_where_they_may_be_shown(
    tmp_path, servers, monkeypatch
):
    """Every RPC, reading command, page, alert, event, audit entry and metric, as each role."""
    asyncio.get_running_loop().set_debug(False)  # it records a traceback for every future
    with capture_logs() as logged:
        async with run_planted_cluster(tmp_path, *servers, monkeypatch) as cluster:
            readings = await read_everything(cluster)
    assert "Cause: it failed with exit code 3" in json.dumps(cluster.list_alerts("plain"))
    audit = [entry for entry in logged if "method" in entry]
    assert {entry.get("user") for entry in audit} >= USERS.keys()
    readings += [Reading("audit", repr(audit)), Reading("daemon log", repr(logged))]

    found, leaks = set(), set()
    for reading in readings:
        marks = find_planted(reading.text)
        found |= {(reading.door, reading.user, mark) for mark in marks}
        leaked = marks - reading.list_allowed()
        leaks |= {(reading.door, reading.user, reading.asks, mark.name) for mark in leaked}
    assert not leaks, "\n".join(map(str, sorted(leaks)))

    expected = {("alert with logs", "", Planted.LOG_LINE)}
    for shown, users, marks in (
        (VARIABLE_DOORS, DEPLOYERS, VARIABLES),
        (LOG_DOORS | QUOTING_DOORS, READERS, {Planted.LOG_LINE}),
        (LOG_DOORS, READERS, LOGGED),
    ):
        expected |= {(door, user, mark) for door in shown for user in users for mark in marks}
    assert not expected - found, "\n".join(map(str, sorted(expected - found)))
