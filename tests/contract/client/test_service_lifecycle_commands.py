"""Which services `start`, `restart` and `scale` bring back, and what `down` refuses or reports."""

from dataclasses import replace

import pytest

from dray.deploy.waiting import wait_for_result
from dray.model import AttemptState, Dependency, Event, EventKind, EventLevel
from dray.scheduler.planning.round.events import PRE_STOP_EVENT_REASON
from dray.views import ServiceAction, WaitGoal, WaitOutcome, WaitQuery
from tests.contract.client.commands import run_command
from tests.contract.client.rig import cluster, events, project_of, running, with_nodes
from tests.support.builders import a_service, a_task

PAIR = project_of(
    a_service("db", replicas=2), replace(a_service("web"), depends_on=(Dependency("db"),))
)


@pytest.mark.parametrize(
    ("commands", "replicas"),
    [
        (["stop", "start web"], [2, 1]),
        (["stop db", "stop web", "start"], [2, 1]),
        (["stop", "restart db"], [2, 0]),
        (["scale web=0", "restart"], [2, 0]),
        (["scale web=0", "start"], [2, 0]),
        (["scale web=0", "start web"], [2, 1]),
        (["stop", "scale web=3"], [2, 3]),
        (["stop", "scale --no-deps web=3"], [0, 3]),
        (["scale db=0", "stop", "start web"], [0, 1]),
    ],
)
async def test_stopped_services_resume_but_those_scaled_to_zero_do_not(commands, replicas):
    """Those that were scaled to 0 stay off."""
    async with cluster() as made, made.client() as client:
        await client.apply_project(PAIR)
        for command in commands:
            assert (await run_command(made, *command.split(), "-p", "shop", "-d"))[0] == 0
        services = (await client.list_services("shop")).services
        assert [service.record.spec.mode.replicas for service in services] == replicas


async def test_start_resumes_a_service_stopped_by_an_older_client():
    """That scales to 0 without a flag. What a file sets to 0 afterwards stays off."""
    async with cluster() as made, made.client() as client:
        await client.apply_project(PAIR)
        await client.scale_services("shop", {"db": 0})
        await client.apply_project(project_of(*(spec.scaled(0) for spec in PAIR.services)))
        assert (await run_command(made, "start", "-p", "shop", "-d"))[0] == 0
        services = (await client.list_services("shop")).services
        assert [service.record.spec.mode.replicas for service in services] == [2, 0]


async def test_start_replaces_a_service_that_has_exited():
    """It leaves one alone that runs."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.apply_project(project_of(a_service("web")))
        await made.assign({1: [a_task(1)]})
        for state, revision in ((AttemptState.RUNNING, 1), (AttemptState.FAILED, 2)):
            made.report(replace(running(a_task(1)), state=state))
            made.lead()
            await run_command(made, "start", "shop/web", "-d")
            assert (await client.get_service("shop", "web")).service.record.revision == revision


async def test_down_refuses_a_grace_period_longer_than_a_day():
    """The scheduler refuses more than a day."""
    async with cluster() as made, made.client() as client:
        await client.apply_project(PAIR)
        status, _, err = await run_command(made, "down", "-p", "shop", "-t", "25h")
        assert (status, "86400" in err) == (1, True)


async def test_only_new_pre_stop_failures_of_the_named_service_are_reported():
    """Those of earlier commands and of other services do not."""

    def fail_hook(sequence, text, revision):
        fields = (("service", "web"), ("store_revision", str(revision)))
        kind, level = EventKind.TASK, EventLevel.WARNING
        return Event(sequence, 1.0, kind, level, "shop/web.1", text, PRE_STOP_EVENT_REASON, fields)

    async with cluster() as made, made.client() as client:
        await client.apply_project(PAIR)
        reply = await client.control_services("shop", ServiceAction.STOP)
        old, new = fail_hook(1, "old", reply.revision - 1), fail_hook(2, "new", reply.revision)
        await made.write(events(old, new))
        db, web = [
            await wait_for_result(
                client, WaitQuery("shop", (change,), reply.revision, WaitGoal.STOPPED)
            )
            for change in reply.services
        ]
    assert db.outcome is WaitOutcome.CONVERGED
    assert (web.outcome, web.failed_hooks) == (WaitOutcome.HOOK_FAILED, ("new",))
