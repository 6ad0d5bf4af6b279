"""A command that cannot find out what it would delete says so, and does not assume "nothing"."""

from __future__ import annotations

import asyncio
import io
from dataclasses import replace

import pytest

from dray.cli.base.exit_status import ExitCode
from dray.cluster.node_messages import LayerDatabase, TaskLayer
from dray.errors import Unavailable
from dray.model import RestartAction, ServiceExtensions
from dray.scheduler.state.peers import Peers
from tests.contract.client.commands import run, run_command
from tests.contract.client.rig import cluster, project_of, running, with_nodes
from tests.support.builders import a_service, a_task, an_id, node_id, task_id


class Terminal(io.StringIO):
    """What a user types."""

    def isatty(self):
        """Act like a terminal."""
        return True


@pytest.mark.parametrize("keyboard", [Terminal, io.StringIO], ids=["terminal", "script"])
@pytest.mark.parametrize(
    ("preview", "warning"),
    [
        ("works", "this deletes the database in the container of shop/web, at /shop.db;"),
        ("leader hangs", "unknown whether this deletes a database in a container: the leader"),
        ("no leader", "unknown whether this deletes a database in a container"),
    ],
)
@pytest.mark.parametrize("verb", ["stop", "restart"])
async def test_a_stop_asks_also_without_the_leaders_reports(
    monkeypatch, keyboard, preview, warning, verb
):
    """The user says no; a script is refused, as it is for a known database."""

    async def time_out(*_):
        raise Unavailable("the leader does not respond")

    monkeypatch.setattr(Peers, "call_leader", time_out)
    monkeypatch.setattr("sys.stdin", keyboard("n\n"))
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        replacing = ServiceExtensions(on_restart=RestartAction.REPLACE)
        await client.apply_project(project_of(replace(a_service("web"), dray=replacing)))
        await made.assign({1: [a_task(1)]})
        made.report(running(a_task(1)))
        layer = TaskLayer(task_id(1), (LayerDatabase("/shop.db", "SQLite"),))
        node = replace(made.observed.nodes[node_id(1)], layers={task_id(1): layer})
        made.observed = replace(made.observed, nodes={node_id(1): node})
        made.lead_nobody() if preview == "no leader" else made.lead()
        if preview == "leader hangs":
            other = replace(made.first.info, scheduler_id=an_id(7))
            made.first.leadership.become(other, None)
        _, _, err = await run_command(made, verb, "-d", "shop/web")
        assert warning in err
        revision = (await client.get_service("shop", "web")).service.record.revision
        assert revision == 1


@pytest.mark.parametrize("key", ["env_file: absent.env", "depends_on: [absent]"])
async def test_down_removes_no_volume_if_the_file_cannot_be_loaded(tmp_path, capsys, key):
    """Only the file says which volumes belong to inactive profiles, and so stay."""
    file = tmp_path / "compose.yaml"
    await asyncio.to_thread(file.write_text, f"name: shop\nservices: {{web: {{image: a, {key}}}}}")
    async with cluster() as made, made.client() as client:
        await client.apply_project(project_of(a_service("web")))
        assert await run(made, tmp_path, "down", "-d", "-v", "-p", "shop", "-f", str(file))
        assert "nothing was removed" in capsys.readouterr().err
        assert not (await client.get_project("shop")).project.is_removing
        assert not await run(made, tmp_path, "down", "-d", "-p", "shop", "-f", str(file))


async def test_up_fails_if_a_removed_service_still_runs_at_its_timeout(tmp_path, capsys):
    """`dray down` has the same exit code then."""
    file = tmp_path / "compose.yaml"
    await asyncio.to_thread(file.write_text, "name: shop\nservices: {new: {image: a, scale: 0}}")
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.apply_project(project_of(a_service("web")))
        await made.assign({1: [a_task(1)]})
        made.report(running(a_task(1)))
        made.lead()
        flags = ("--wait", "--remove-orphans", "--wait-timeout", "1", "-f", str(file))
        assert await run(made, tmp_path, "up", *flags) == ExitCode.TIMED_OUT
        assert "web: still being removed" in capsys.readouterr().err
