"""`create`, `kill`, `rm` and `dray compose top`, on a cluster in this process."""

import json

import pytest

from dray.errors import InvalidRequest
from dray.views import ExecOutput
from tests.contract.client.commands import run_command
from tests.contract.client.rig import cluster, project_of
from tests.contract.client.running_tasks import two_running
from tests.support.builders import a_service, node_id


async def read_replicas(client):
    """Return the replicas of each service of shop, and those that a start would give it."""
    records = (service.record for service in (await client.list_services("shop")).services)
    return {r.spec.name: (r.spec.mode.replicas, r.stopped_replicas) for r in records}


async def test_start_gives_a_created_service_the_replicas_of_its_file():
    """The number is stored with the service, and checked like that of `dray scale`."""
    async with cluster() as made, made.client() as client:
        held = project_of(a_service("web", replicas=0))
        with pytest.raises(InvalidRequest):
            await client.apply_project(held, stopped_replicas={"web": -1})
        await client.apply_project(held, stopped_replicas={"web": 2})
        assert await read_replicas(client) == {"web": (0, 2)}
        assert (await run_command(made, "start", "-p", "shop", "-d"))[0] == 0
        assert await read_replicas(client) == {"web": (2, 0)}


async def test_a_signal_reaches_every_replica_and_stops_nothing():
    """The nodes send it, so the image needs no `kill` program."""
    async with cluster() as made, made.client() as client:
        relays = await two_running(made, client)
        relays.scripts = {node_id(number): [ExecOutput(exit_code=0)] for number in (1, 2)}
        assert (await run_command(made, "kill", "-s", "HUP", "shop/web"))[0] == 0
        sent = [(node, request.exec.signal) for node, request in relays.opened]
        assert sent == [(node_id(1), "HUP"), (node_id(2), "HUP")]
        assert await read_replicas(client) == {"web": (2, 0)}


async def test_top_lists_the_processes_of_all_nodes():
    """They are one table, whose last column is the command."""
    listing = json.dumps({"Titles": ["CMD", "PID"], "Processes": [["sleep 9", "7"]]}).encode()
    async with cluster() as made, made.client() as client:
        relays = await two_running(made, client)
        script = [ExecOutput(stdout=listing), ExecOutput(exit_code=0)]
        relays.scripts = {node_id(1): script, node_id(2): script}
        _, out, _ = await run_command(made, "compose", "-p", "shop", "top")
        assert (
            out == "SERVICE  #   PID  CMD\nweb      1   7    sleep 9\nweb      2   7    sleep 9\n"
        )


async def test_rm_removes_only_stopped_services():
    """One that runs needs `--stop`."""
    async with cluster() as made, made.client() as client:
        await two_running(made, client)
        await client.apply_project(project_of(a_service("old", replicas=0)))
        status, _, err = await run_command(made, "rm", "-f", "-p", "shop")
        assert status == 0, err
        assert await read_replicas(client) == {"web": (2, 0)}
