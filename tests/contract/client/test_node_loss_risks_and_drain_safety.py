"""Predictions and drain verdicts, through the API and as the command line presents them."""

from __future__ import annotations

import io
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dray.cli.base.exit_status import ExitCode
from dray.cli.views.risks import RisksView, summarize_risks
from dray.cli.workflows.wait.drained import wait_until_safe
from dray.client import Write
from dray.errors import NotFound, Unavailable
from dray.model import Availability
from dray.scheduler.features.risks import feature
from dray.scheduler.store.core.keys import drain_key
from tests.contract.client.rig import cluster, project_of, running, with_nodes
from tests.support.builders import a_service, a_slot, a_task, node_id, reserving


@pytest.mark.parametrize(
    ("name", "value"),
    [("PREVIEW_TIMEOUT_S", 0.0), ("predict_risks", Mock(side_effect=Unavailable("no leader")))],
)
async def test_a_slow_or_failing_prediction_is_reported_as_unknown(monkeypatch, name, value):
    """No warning would mean that there is no risk."""
    monkeypatch.setattr(feature, name, value)
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        write = Write(dry_run=True, with_risks=True)
        assert "risks are unknown" in str(
            await client.apply_project(project_of(a_service()), write)
        )


async def test_a_dry_run_warns_of_the_capacity_risk_that_list_risks_reports_later():
    """Two replicas fill two nodes."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        project = project_of(a_service(replicas=2, reservations=reserving(cpus=3)))
        preview = await client.apply_project(project, Write(dry_run=True, with_risks=True))
        with pytest.raises(NotFound):
            await client.list_risks("shop")
        await client.apply_project(project)
        tasks = [a_task(number, a_slot(number)) for number in (1, 2)]
        await made.assign({1: tasks[:1], 2: tasks[1:]})
        made.report(*map(running, tasks))
        made.lead()
        reply = await client.list_risks("shop")
        assert [(r.if_lost, r.kind) for r in reply.risks] == [
            ("n1", "capacity"),
            ("n2", "capacity"),
        ]
        assert reply.risks[0].effect in preview.header.warnings[0]
        assert RisksView(reply).to_json()["is_safe"] is False


async def test_list_risks_is_not_safe_while_a_node_is_not_responding():
    """A node has fallen silent, and has no verdict yet."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        assert (await client.list_risks()).is_safe
        made.lead(silent_nodes=frozenset({node_id(2)}))
        reply = await client.list_risks()
        assert not reply.is_safe
        assert summarize_risks(reply) == summarize_risks(None)


async def test_a_drain_keeps_its_queue_position_and_waits_until_it_is_safe(monkeypatch):
    """Draining again or labelling does not let a later drain go first."""
    monkeypatch.setattr(feature, "CONFIRMATION_S", 0)
    context, key = SimpleNamespace(out=io.StringIO(), warn=[].append), drain_key(node_id(1))
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        assert await wait_until_safe(client, context, ["n1"], 30) is ExitCode.REFUSED
        await client.update_node("n1", availability=Availability.DRAIN)
        turn = made.first.mirror.snapshot.mod_revisions[key]
        await client.update_node("n1", availability=Availability.DRAIN, labels={"a": "b"})
        assert made.first.mirror.snapshot.mod_revisions[key] == turn
        assert await wait_until_safe(client, context, ["n1"], 30) is ExitCode.CONVERGED
        made.lead(silent_nodes=frozenset({node_id(2)}))
        assert await wait_until_safe(client, context, ["n1"], 0.2) is ExitCode.TIMED_OUT
        await client.update_node("n1", availability=Availability.ACTIVE)
        assert key not in made.first.mirror.snapshot.mod_revisions
