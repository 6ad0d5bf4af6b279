"""`exec` and `cp` wait for a container that is about to start, and `logs -f` until it exits."""

import io
from dataclasses import replace

from dray.cli.base.context import Context
from dray.cli.base.settings import CliSettings
from dray.cli.base.targets import ServiceTarget
from dray.cli.workflows.logs.stream import has_exited
from dray.cli.workflows.services.one_offs import is_one_off
from dray.cli.workflows.services.selection import fetch_services
from dray.cli.workflows.wait import started
from dray.views import Rollout, RolloutState, SlotState, SlotStateCount, TaskTarget
from tests.contract.client.rig import cluster, project_of, running, with_nodes
from tests.support.builders import a_service, a_task

WEB = ServiceTarget("shop", "web")


async def test_after_its_timeout_wait_for_containers_returns_running_replicas_first(monkeypatch):
    """Afterwards the replicas that run come first, and none is left out."""
    monkeypatch.setattr(started, "START_TIMEOUT_S", 0.0)
    err = io.StringIO()
    context = Context(CliSettings(), err, err)
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.apply_project(project_of(a_service("web", replicas=2)))
        targets = await started.wait_for_containers(client, context, WEB)
        assert targets == [TaskTarget(None, "shop", "web")]
        await made.assign({1: [a_task(1)]})
        made.report(running(a_task(1)))
        made.lead()
        targets = await started.wait_for_containers(client, context, WEB, is_all=True)
        assert targets == [
            TaskTarget(a_task(1).task_id, "shop"),
            TaskTarget(None, "shop", "web", 2),
        ]


async def test_only_a_replica_that_is_up_to_date_is_chosen_without_reading_its_service(monkeypatch):
    """An update that the leader has not begun yet is still noticed."""
    monkeypatch.setattr(started, "START_TIMEOUT_S", 0.0)
    err = io.StringIO()
    context, expected = Context(CliSettings(), err, err), [TaskTarget(a_task(1).task_id, "shop")]
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.apply_project(project_of(a_service("web", replicas=1)))
        await made.assign({1: [a_task(1)]})
        made.report(running(a_task(1)))
        made.lead()
        with monkeypatch.context() as patch:
            patch.delattr(started, "fetch_replicas")
            assert await started.wait_for_containers(client, context, WEB) == expected
        await client.apply_project(project_of(a_service("web", replicas=1)), force_replace=True)
        made.lead()
        assert await started.wait_for_containers(client, context, WEB) == expected
    assert "shop/web is not updated yet" in err.getvalue()


async def test_a_pending_start_is_awaited_but_a_failed_update_is_not():
    """A start, an update or a restart is; a blocked service or a failed update is not."""
    async with cluster() as made, made.client() as client:
        await client.apply_project(project_of(a_service("web", replicas=1)))
        service, (pending,) = await started.fetch_replicas(client, WEB)
    old = replace(pending, state=SlotState.RUNNING)
    updated = replace(service, record=replace(service.record, revision=2))
    assert started.is_start_due(service, [pending])
    assert not started.is_start_due(replace(service, blocked_reason="db failed"), [pending])
    assert not started.is_start_due(service, [old])
    assert started.is_start_due(updated, [old])
    for state in (RolloutState.PAUSED, RolloutState.ROLLED_BACK):
        assert not started.is_start_due(replace(updated, rollout=Rollout(state, 1, 2)), [old])
    crashed = replace(service, slots=(SlotStateCount(SlotState.FAILED, 1),))
    assert not has_exited(service)
    assert not has_exited(crashed)
    assert has_exited(replace(crashed, failed=1))


async def test_is_one_off_tells_runs_from_services_that_are_named_like_runs():
    """A service may have the name of a run, and a run may have ended."""
    async with cluster() as made, made.client() as client:
        await client.apply_project(project_of(a_service("web"), a_service("dry-run-1")))
        deployed = await fetch_services(client, "shop")
    names = ("web", "web-run-1", "dry-run-1", "tool-run-1", "removed-run-1")
    one_offs = [name for name in names if is_one_off(name, deployed, {"tool", "dry"})]
    assert one_offs == ["web-run-1", "tool-run-1"]
