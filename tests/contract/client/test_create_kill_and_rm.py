"""`create`, `kill`, `rm` and `dray compose top`, on a cluster in this process."""

import asyncio
import json
from dataclasses import replace

import pytest

from dray.cli.workflows.services import pauses
from dray.errors import InvalidRequest, NotFound
from dray.model import Dependency, ServiceMode, ServiceModeKind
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


async def test_kill_sends_sigkill_before_it_stops_the_service():
    """The stop alone would run `pre_stop`, and send the stop signal."""
    async with cluster() as made, made.client() as client:
        relays = await two_running(made, client)
        relays.scripts = {node_id(number): [ExecOutput(exit_code=0)] for number in (1, 2)}
        await run_command(made, "kill", "--timeout", "0.1s", "shop/web")
        assert [request.exec.signal for _, request in relays.opened] == ["SIGKILL", "SIGKILL"]
        assert await read_replicas(client) == {"web": (0, 2)}


@pytest.mark.parametrize("verb", ["pause", "unpause"])
async def test_a_pause_reaches_every_replica_and_fails_if_it_misses_one(monkeypatch, verb):
    """A script must not copy files that a container still writes."""
    monkeypatch.setattr(pauses, "_REPORT_TIMEOUT_S", 0.0)
    async with cluster() as made, made.client() as client:
        relays = await two_running(made, client)
        relays.scripts = {node_id(number): [ExecOutput(exit_code=0)] for number in (1, 2)}
        assert (await run_command(made, verb, "shop/web"))[0] == 0
        sent = [(request.exec.pauses, request.exec.unpauses) for _, request in relays.opened]
        assert sent == [(verb == "pause", verb == "unpause")] * 2
        relays.scripts[node_id(1)] = [NotFound("the container has exited")]
        status, out, err = await run_command(made, verb, "shop/web")
        assert (status, out.count("paused"), "has exited" in err) == (1, 1, True)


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


async def test_rm_removes_a_job_unless_a_service_that_stays_needs_it():
    """The job would hold its volumes."""
    async with cluster() as made, made.client() as client:
        job = a_service("init", mode=ServiceMode(ServiceModeKind.REPLICATED_JOB, replicas=0))
        web = replace(a_service("web", replicas=0), depends_on=(Dependency("init"),))
        await client.apply_project(project_of(job, web))
        for names, left in ((["init"], {"init", "web"}), ([], set())):
            status, _, err = await run_command(made, "rm", "-sf", "-p", "shop", *names)
            assert status == 0, err
            assert (await read_replicas(client)).keys() == left


@pytest.mark.parametrize(
    ("words", "left"),
    [
        ("stop -f {file}", {"web": (0, 1), "tool": (1, 0), "old": (1, 0)}),
        ("stop -p shop", {"web": (0, 1), "tool": (0, 1), "old": (0, 1)}),
        ("down -f {file}", {"tool": (1, 0), "old": (1, 0)}),
        ("down -f {file} --remove-orphans", {"tool": (1, 0)}),
    ],
)
async def test_a_file_spares_orphans_and_inactive_profiles_and_names_them(tmp_path, words, left):
    """A project's name alone selects all of it."""
    file = tmp_path / "compose.yaml"
    text = "name: shop\nservices: {web: {image: web}, tool: {image: web, profiles: [x]}}"
    await asyncio.to_thread(file.write_text, text)
    async with cluster() as made, made.client() as client:
        services = (a_service(name, replicas=1) for name in ("old", "tool", "web"))
        await client.apply_project(project_of(*services))
        status, _, err = await run_command(made, *words.format(file=file).split(), "-d")
        assert (status, await read_replicas(client)) == (0, left)
        assert {name for name in left if name in err} == {n for n in left if left[n][0]}


async def test_a_restart_starts_what_a_stop_has_stopped():
    """The scheduler does that, so the library and the dashboards have it too."""
    async with cluster() as made, made.client() as client:
        await client.apply_project(project_of(a_service("web", replicas=2)))
        await client.scale_services("shop", {"web": 0}, is_stop=True)
        await client.restart_services("shop")
        assert await read_replicas(client) == {"web": (2, 0)}
