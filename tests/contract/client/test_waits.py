"""The manager's wait ends with its own write's outcome, whatever else happens meanwhile."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from dataclasses import replace

import pytest

from dray.cli.base.exit_status import ExitCode
from dray.deploy.waiting import name_services, wait_for_result
from dray.errors import InvalidRequest, Unimplemented
from dray.model import ConstraintOp, Dependency, NodeCondition, Placement, PlacementConstraint
from dray.scheduler.features.waits import feature as wait_feature
from dray.scheduler.features.waits.core import wait as wait_core
from dray.scheduler.planning.reasons import AnonymousVolumeStays
from dray.scheduler.state.peers import Peers
from dray.scheduler.store.core import keys
from dray.scheduler.store.interface import Delete
from dray.views import ChangeKind, ServiceAction, WaitGoal, WaitOutcome, WaitQuery, WriteKind
from tests.contract.client.commands import run
from tests.contract.client.rig import cluster, project_of, running, with_nodes
from tests.contract.client.tenants import two_tenants
from tests.contract.sync.rig import FENCE, run_in_background
from tests.support.builders import a_service, a_task, node_id

WEB = project_of(a_service("web", image="web:1"))


async def deploy(client, project=WEB, **options):
    """Apply a project, and return the query that waits for it."""
    reply = await client.apply_project(project)
    query = WaitQuery(project.name, reply.services, reply.revision, kind=WriteKind.DEPLOYMENT)
    return replace(query, **options)


async def interrupt(client, query, act):
    """Return the result of a wait during which something else happens."""
    async with contextlib.aclosing(client.wait(query)) as responses:
        assert (await anext(responses)).result is None
        await act()
        return [response async for response in responses][-1].result


async def start_task(made, **fields):
    """Let the task of web have run for long."""
    task = a_task(1, **fields)
    await made.assign({1: [task]})
    made.report(replace(running(task), started_unix_s=1.0))
    made.lead()


@pytest.mark.parametrize("kind", [WriteKind.DEPLOYMENT, WriteKind.SCALING, WriteKind.RESTART])
@pytest.mark.parametrize(
    ("write", "outcome", "message"),
    [
        ("deploy", WaitOutcome.REPLACED, "shop/web was changed by somebody else meanwhile"),
        ("stop", WaitOutcome.STOPPED, "shop/web was stopped by somebody else meanwhile"),
        ("remove", WaitOutcome.REMOVED, "shop/web was removed by somebody else meanwhile"),
        ("down", WaitOutcome.REMOVED, "project shop was removed by somebody else meanwhile"),
    ],
)
async def test_a_write_that_undoes_the_awaited_one_ends_the_wait(kind, write, outcome, message):
    """The service never runs, so nothing else could end it."""
    async with cluster() as made, made.client() as client:
        writes = {
            "deploy": lambda: client.apply_project(project_of(a_service("web", image="web:2"))),
            "stop": lambda: client.control_services("shop", ServiceAction.STOP),
            "remove": lambda: client.control_services("shop", ServiceAction.REMOVE, ["web"]),
            "down": lambda: client.remove_project("shop"),
        }
        result = await interrupt(client, await deploy(client, kind=kind), writes[write])
    assert (result.outcome, result.message) == (outcome, message)
    assert result.reasons == (("web: image: web:1 → web:2",) if write == "deploy" else ())


async def test_scaling_a_restart_and_the_same_deployment_are_no_failure():
    """The wait then follows the newest revision."""
    async with cluster() as made, made.client() as client:

        async def act():
            await client.scale_services("shop", {"web": 3})
            await client.restart_services("shop")
            reply = await client.apply_project(WEB)
            await start_task(made, revision=reply.services[0].revision)

        await with_nodes(made, 1)
        result = await interrupt(client, await deploy(client), act)
    assert result.outcome is WaitOutcome.CONVERGED


async def test_the_failure_names_the_user_of_the_later_write():
    """Also if that came before the wait began."""
    async with two_tenants() as (made, log_in), made.client(tls=log_in("root")) as client:
        query = await deploy(client, replace(WEB, name="fresh"))
        await client.remove_project("fresh")
        result = await wait_for_result(client, query)
    assert result.message == "project fresh was removed by root meanwhile"


async def test_a_project_that_was_deployed_anew_during_an_outage_is_another_one():
    """Its service has the same revision number, and runs."""
    async with cluster() as made, made.client() as client:

        async def act():
            made.lead_nobody()
            await client.remove_project("shop")
            left = (key for key in made.first.mirror.snapshot.mod_revisions if "/shop" in key)
            await made.write(*map(Delete, {keys.project_key("shop"), *left}))
            assert (await client.apply_project(WEB)).services[0].revision == 1
            await start_task(made)

        await with_nodes(made, 1)
        result = await interrupt(client, await deploy(client), act)
    assert result.outcome is WaitOutcome.REMOVED


async def test_a_project_counts_as_removed_only_once_its_record_is_gone():
    """A caller that does not know its write's revision may be ahead of the leader."""
    async with cluster() as made, made.client() as client:

        async def act():
            await client.remove_project("shop")
            await made.write(Delete(keys.project_key("shop")))

        await client.apply_project(WEB)
        result = await interrupt(client, WaitQuery("shop", goal=WaitGoal.REMOVED), act)
    assert result.outcome is WaitOutcome.CONVERGED


async def test_a_stop_fails_if_its_service_is_started_again():
    """Its container has never ended."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.apply_project(WEB)
        await start_task(made)
        reply = await client.control_services("shop", ServiceAction.STOP)
        query = WaitQuery("shop", reply.services, reply.revision, WaitGoal.STOPPED)
        result = await interrupt(
            client, query, lambda: client.control_services("shop", ServiceAction.START)
        )
    assert result.message == "shop/web was started by somebody else meanwhile"


async def test_a_second_stop_also_fails_if_its_service_is_started_again():
    """It has written nothing, and waits for the container that the first one stops."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.apply_project(WEB)
        await start_task(made)
        await client.control_services("shop", ServiceAction.STOP)
        reply = await client.control_services("shop", ServiceAction.STOP)
        query = WaitQuery("shop", reply.awaited, reply.revision, WaitGoal.STOPPED, timeout_s=10.0)
        result = await interrupt(
            client, query, lambda: client.control_services("shop", ServiceAction.START)
        )
    assert result.outcome is WaitOutcome.REPLACED


async def test_a_wait_resumes_with_the_next_leader_and_keeps_what_it_knew():
    """That leader has never seen the task that was given up with its node."""
    async with cluster(2) as made, made.client() as client:

        async def act():
            made.lead_nobody()
            await made.assign({1: []})
            first, second = made.schedulers
            first.leadership.become(second.info, None)
            second.leadership.become(second.info, memory)

        await with_nodes(made, 1)
        await client.apply_project(WEB)
        await start_task(made)
        down = replace(made.observed.nodes[node_id(1)], condition=NodeCondition.DOWN)
        made.observed = replace(made.observed, nodes={node_id(1): down})
        made.lead()
        memory = made.first.leadership.held
        reply = await client.control_services("shop", ServiceAction.STOP)
        query = WaitQuery("shop", reply.services, reply.revision, WaitGoal.STOPPED)
        result = await interrupt(client, query, act)
    assert result.outcome is WaitOutcome.UNCONFIRMED
    assert result.message.startswith("web.1 may still run on node n1")


async def test_a_follower_waits_and_stops_for_a_leader_that_lacks_the_calls(monkeypatch):
    """That is the state of a cluster halfway through its upgrade."""
    call_leader = Peers.call_leader

    async def refuse_stream(*_):
        raise Unimplemented("no such method")
        yield

    async def refuse_control(peers, method, *arguments):
        if method == "ControlServices":
            raise Unimplemented("no such method")
        return await call_leader(peers, method, *arguments)

    monkeypatch.setattr(Peers, "stream_from_leader", refuse_stream)
    monkeypatch.setattr(Peers, "call_leader", refuse_control)
    async with cluster(2) as made, made.client(made.schedulers[1]) as client:
        await with_nodes(made, 1)
        result = await interrupt(client, await deploy(client), lambda: start_task(made))
        reply = await client.control_services("shop", ServiceAction.STOP)
    assert result.outcome is WaitOutcome.CONVERGED
    assert [change.service for change in reply.services] == ["web"]


async def test_an_attached_up_does_not_take_the_exit_code_of_another_release(tmp_path, capsys):
    """It leaves that release running."""
    file = tmp_path / "compose.yaml"
    await asyncio.to_thread(file.write_text, "name: shop\nservices: {web: {image: 'web:1'}}")
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        words = ("up", "-f", str(file), "--exit-code-from", "web")
        attached, mirror = asyncio.create_task(run(made, tmp_path, *words)), made.first.mirror
        while "shop" not in mirror.snapshot.projects:
            await mirror.wait_changed(mirror.snapshot.revision)
        await client.apply_project(project_of(a_service("web", image="web:2")))
        assert await attached == ExitCode.REFUSED
        assert not (await client.get_service("shop", "web")).service.record.spec.is_stopped
    assert "shop/web was changed by somebody else meanwhile" in capsys.readouterr().err


async def test_without_a_leader_only_the_timeout_ends_a_wait():
    """A wait that asks only whether the write still stands needs none."""
    async with cluster(leads=False) as made, made.client() as client:
        query = await deploy(client, timeout_s=0.0)
        result = await wait_for_result(client, query)
        stored = await wait_for_result(client, replace(query, goal=WaitGoal.STORED))
    assert (result.outcome, stored.outcome) == (WaitOutcome.TIMED_OUT, WaitOutcome.CONVERGED)
    assert result.reasons == ("no leader is connected to the nodes",)


@pytest.mark.parametrize("timeout_s", [-1.0, 1e12, float("nan")])
async def test_a_timeout_out_of_range_is_refused(timeout_s):
    """It would end the wait at once, or never."""
    async with cluster() as made, made.client() as client:
        with pytest.raises(InvalidRequest):
            await wait_for_result(client, WaitQuery("shop", timeout_s=timeout_s))


async def test_a_wait_for_more_services_than_a_write_can_change_is_refused(monkeypatch):
    """Each of them would be looked up after every change of the cluster."""
    monkeypatch.setattr(wait_feature, "CHANGES_MAX", 1)
    changes = name_services(("db", "web"), ChangeKind.REMOVED)
    async with cluster() as made, made.client() as client:
        with pytest.raises(InvalidRequest, match="at most 1 services"):
            await wait_for_result(client, WaitQuery("shop", changes, goal=WaitGoal.REMOVED))


async def test_the_dependencies_of_an_awaited_service_are_not_read_on_the_event_loop(monkeypatch):
    """One service may have thousands, and the loop also answers the nodes."""
    observe, threads = wait_core.Wait.observe, set()

    def record_thread(*arguments, **options):
        threads.add(threading.current_thread())
        return observe(*arguments, **options)

    monkeypatch.setattr(wait_feature, "_INLINE_SERVICES_MAX", 1)
    monkeypatch.setattr(wait_core.Wait, "observe", record_thread)
    web = replace(a_service("web"), depends_on=(Dependency("db"),))
    project = project_of(a_service("db"), web)
    async with cluster() as made, made.client() as client:
        query = await deploy(client, project, timeout_s=0.0)
        await wait_for_result(client, replace(query, changes=query.changes[1:]))
    assert threads
    assert threading.current_thread() not in threads


async def test_a_task_that_its_data_keeps_on_an_unsuitable_node_fails_up_and_status(monkeypatch):
    """Until the planner has said why it stays, the task may still move."""
    monkeypatch.setattr(wait_core, "BLOCKED_RECHECK_S", 0.0)
    rule = PlacementConstraint("node.hostname", ConstraintOp.EQUAL, "n2")
    async with cluster() as made, made.client() as client:

        async def act():
            made.lead(planning_notes={"shop/web": (AnonymousVolumeStays("/data", "web"),)})

        await with_nodes(made, 2)
        await client.apply_project(WEB)
        await start_task(made)
        moved = project_of(replace(WEB.services[0], placement=Placement(constraints=(rule,))))
        result = await interrupt(client, await deploy(client, moved), act)
        async with run_in_background(made.first.alerts.run(FENCE)):
            diagnosis = (await client.list_problems(with_diagnosis=True)).diagnosis
    assert result.outcome is WaitOutcome.BLOCKED
    assert "n1 does not meet the constraint node.hostname == n2; it has files" in result.reasons[0]
    assert "shop/web runs on a node that does not suit it" in [
        p.headline for p in diagnosis.problems
    ]
