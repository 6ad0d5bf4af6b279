"""Commands that would delete a database in a container say so first."""

from __future__ import annotations

import sys
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dray.cluster.node_messages import LayerDatabase, TaskLayer
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import assignment_key
from dray.scheduler.store.interface import Put
from tests.contract.client.commands import run_command, up
from tests.contract.client.directory_nodes import two_nodes
from tests.support.builders import a_slot, a_snapshot, a_task, node_id, task_id


@pytest.mark.parametrize("problem", ["", "too slow"])
async def test_a_stop_deletes_a_database_only_if_that_is_confirmed(tmp_path, monkeypatch, problem):
    """A dry run of `up` warns only if it replaces the container."""
    async with two_nodes(tmp_path) as (rig, _):
        made, home = rig.made, node_id(1)
        await up(made, tmp_path, "{image: web, x-dray: {on_restart: replace}}")
        assignment = a_snapshot([], {1: [a_task(1, a_slot(1, "web"))]}).assignments[home]
        await made.write(Put(assignment_key(home), encode(assignment)))
        databases = () if problem else (LayerDatabase("/srv/app.db", "SQLite", is_file=True),)
        layer = TaskLayer(task_id(1), databases, problem)
        node = replace(made.observed.nodes[home], layers={task_id(1): layer})
        made.observed = replace(made.observed, nodes={**made.observed.nodes, home: node})
        made.lead()
        preview = ("up", "--dry-run", "-f", str(tmp_path / "compose.yaml"))
        assert "this deletes" not in (await run_command(made, *preview))[2]
        assert "this deletes" in (await run_command(made, *preview, "--force-recreate"))[2]
        before = dict(made.first.mirror.snapshot.services)
        for is_terminal in (True, False):
            stdin = SimpleNamespace(isatty=is_terminal.__bool__, readline=lambda: "n")
            monkeypatch.setattr(sys, "stdin", stdin)
            status, _, messages = await run_command(made, "stop", "-d", "shop/web")
            assert (problem or "shop/web, at /srv/app.db") in messages
            assert (bool(status), made.first.mirror.snapshot.services) == (True, before)
        assert (await run_command(made, "stop", "-d", "--yes", "shop/web"))[0] == 0
        assert made.first.mirror.snapshot.services != before
