"""Dry runs show what would happen and change nothing; explanations say why tasks do not run."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from dray.cli.workflows.wait.drained import describe_staying_tasks
from dray.client import Client, ClientLimits, Write
from dray.cluster.node_messages import LayerDatabase, TaskLayer
from dray.cluster.relay_messages import OpenRelay
from dray.errors import FailedPrecondition, InvalidRequest, RevisionConflict
from dray.model import (
    AttemptReport,
    AttemptState,
    Availability,
    ConstraintOp,
    Health,
    Placement,
    PlacementConstraint,
    RebalanceMode,
    ServiceMode,
    ServiceModeKind,
)
from dray.names import NodeId, RequestId
from dray.scheduler.planning import reasons
from dray.scheduler.state.core.interfaces import Relay
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.records import (
    MovesRecord,
    MovesRun,
    RebalanceOrder,
    RolloutVerdict,
    TaskMove,
)
from dray.scheduler.store.interface import Put
from dray.views import (
    ChangeKind,
    ExplainServiceResponse,
    LogLine,
    LogLines,
    PlannedActionKind,
    RebalanceGoal,
    RebalanceSettings,
    RolloutState,
    SlotState,
    StorageAnswer,
)
from tests.contract.client.rig import cluster, project_of, running, with_nodes
from tests.support.builders import (
    a_key,
    a_service,
    a_slot,
    a_task,
    an_id,
    node_id,
    reserving,
    task_id,
)

DRY = Write(dry_run=True)


async def test_a_dry_run_lists_target_nodes_and_changes_nothing() -> None:
    """Every task that would be made is told with its node; the store stays as it is."""
    async with cluster(2) as made, made.client(made.schedulers[1]) as client:
        await with_nodes(made, 2)
        before = (await made.writer.status()).revision
        reply = await client.apply_project(project_of(a_service("web", replicas=2)), DRY)
        assert [each.kind for each in reply.services] == [ChangeKind.CREATED]
        assert [each.kind for each in reply.actions] == [PlannedActionKind.CREATE] * 2
        assert {each.to_node for each in reply.actions} == {"n1", "n2"}
        assert all(each.reason for each in reply.actions)
        assert (await client.list_projects()).projects == ()
        assert (await made.writer.status()).revision == before


async def test_a_dry_run_reports_tasks_that_do_not_fit() -> None:
    """What does not fit is told with the counts of nodes and the smallest change."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        big = a_service("web", reservations=reserving(memory_gib=64))
        reply = await client.apply_project(project_of(big), DRY)
        (pending,) = reply.unplaced
        assert pending.slots == (a_slot(1),)
        assert [(each.reason, each.nodes) for each in pending.refusals] == [("memory", 2)]
        assert "all 2 nodes" in pending.summary
        assert pending.smallest_change


@pytest.mark.slow
async def test_a_long_list_of_unplaced_slots_is_truncated_and_counted() -> None:
    """A dry run and an explanation list the first slots, and say how many others there are."""
    async with cluster() as made:
        made.limits = ClientLimits(call_s=60.0, attempt_s=60.0)  # seconds of CPU for each call
        await with_nodes(made, 20)
        nowhere = PlacementConstraint("node.hostname", ConstraintOp.EQUAL, "n99")
        many = a_service("web", replicas=10_001, placement=Placement((nowhere,)))
        async with made.client() as client:
            (pending,) = (await client.apply_project(project_of(many), DRY)).unplaced
            await client.apply_project(project_of(many))
            (explained,) = (await client.explain_service("shop", "web")).pending
        for each in (pending, explained):
            assert len(each.slots) == 10_000
            assert each.summary.endswith(" (1 further replicas are not listed)")


async def test_tasks_that_cannot_leave_a_drained_node_are_reported() -> None:
    """The only node is drained: its tasks stay, and the service says which, where and why."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.apply_project(project_of(a_service("web", replicas=2)))
        await made.assign({1: [a_task(1), a_task(2, a_slot(2))]})
        made.report(running(a_task(1)), running(a_task(2, a_slot(2))))
        made.lead()
        assert await describe_staying_tasks(client, "n1") == (
            "2 tasks stay until another node can take them (shop/web); "
            "`dray explain shop/web` says why"
        )
        await client.update_node("n1", availability=Availability.DRAIN)
        made.lead(
            pending_reasons={
                a_slot(1): reasons.NoSuitableNode("no"),
                a_slot(2): reasons.NoSuitableNode("no"),
            }
        )
        service = (await client.get_service("shop", "web")).service
        assert service is not None
        assert service.problems == (
            "2 tasks stay on n1, which is drained, until another node can take them: "
            "there is no other node",
        )
        explained = await client.explain_service("shop", "web")
        assert explained.pending[0].slots == (a_slot(1), a_slot(2))


async def test_an_update_with_no_suitable_node_is_listed_in_the_services_problems() -> None:
    """The old task runs, so no slot is pending; `dray up` shows the service's problems."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.apply_project(project_of(a_service("web")))
        await made.assign({1: [a_task(1)]})
        made.report(running(a_task(1)))
        await client.apply_project(project_of(a_service("web", image="web:2")))
        rollout = RolloutVerdict(a_slot(1).service_key, RolloutState.RUNNING, 1, 2, 0.0)
        await made.write(Put(keys.rollout_key(rollout.service), encode(rollout)))
        made.lead(pending_reasons={a_slot(1): reasons.NoSuitableNode("no memory")})
        service = (await client.get_service("shop", "web")).service
        assert service.problems == ("the update waits: no memory",)
        made.report(running(a_task(1), health=Health.UNHEALTHY))
        made.lead(pending_reasons={a_slot(1): reasons.NoSuitableNode("no memory")})
        service = (await client.get_service("shop", "web")).service
        assert "the update waits: no memory" in service.problems


async def test_a_drain_blocked_by_a_volume_suggests_volume_move() -> None:
    """Adding a node would not help, so the message does not suggest it."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        await client.apply_project(project_of(a_service("web")))
        await made.assign({1: [a_task(1)]})
        made.report(running(a_task(1)))
        await client.update_node("n1", availability=Availability.DRAIN)
        made.lead(
            planning_notes={"shop/web": (reasons.VolumeBlocksDrain("web", "shop/data", "n1"),)}
        )
        problems = (await client.get_service("shop", "web")).service.problems
        assert (
            "1 task stays on n1, which is drained: volume shop/data keeps web on n1, "
            "which is being drained. Options: dray volume move shop/data NODE"
        ) in problems


async def test_a_drain_names_the_replica_that_stays_with_its_anonymous_volume() -> None:
    """The other one has written nothing, and moves."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        await client.apply_project(project_of(a_service("web", replicas=2)))
        await made.assign({1: [a_task(1), a_task(2, a_slot(2))]})
        made.report(running(a_task(1)), running(a_task(2, a_slot(2))))
        nodes = dict(made.observed.nodes)
        nodes[node_id(1)] = replace(nodes[node_id(1)], anonymous_data={(a_slot(1), "/data")})
        made.observed = replace(made.observed, nodes=nodes)
        made.lead()
        assert (await describe_staying_tasks(client, "n1")).startswith("1 task stays")


async def test_a_drain_that_would_lose_a_database_is_refused_without_force() -> None:
    """A global service's task cannot stay with it."""
    spec = replace(a_service("web"), mode=ServiceMode(ServiceModeKind.GLOBAL))
    task = a_task(1)
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        await client.apply_project(project_of(spec))
        await made.assign({1: [task]})
        made.report(running(task))
        layer = TaskLayer(task.task_id, (LayerDatabase("/app/shop.db", "SQLite", True),))
        nodes = dict(made.observed.nodes)
        nodes[node_id(1)] = replace(nodes[node_id(1)], layers={task.task_id: layer})
        made.observed = replace(made.observed, nodes=nodes)
        made.lead()
        with pytest.raises(FailedPrecondition, match=r"/app/shop\.db from shop/web"):
            await client.update_node("n1", availability=Availability.DRAIN)
        reply = await client.update_node("n1", availability=Availability.DRAIN, force=True)
        assert reply.node.record.availability is Availability.DRAIN


async def test_a_task_being_replaced_on_another_node_does_not_block_a_drain() -> None:
    """So `dray leave` works in the middle of a start-first update."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        await client.apply_project(project_of(a_service("web")))
        successor = a_task(2, a_slot(1))
        await made.assign({1: [a_task(1)], 2: [successor]})
        made.report(running(a_task(1)), replace(running(successor), state=AttemptState.STARTING))
        made.lead()
        assert not await describe_staying_tasks(client, "n1")


@pytest.mark.parametrize("image", ["web:1", "redis"], ids=["start-first", "stop-first"])
async def test_a_drain_preview_lists_the_tasks_to_move(image: str) -> None:
    """The tasks of a node that is to be drained are told before it is done."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        await client.apply_project(project_of(a_service("web", image=image)))
        await made.assign({1: [a_task(1)]})
        made.report(running(a_task(1)))
        made.lead()
        made.first.relays.scripts[node_id(1)] = [StorageAnswer()]
        assert not await describe_staying_tasks(client, "n1")
        reply = await client.update_node("n1", DRY, availability=Availability.DRAIN)
        assert reply.node is not None
        assert reply.node.record.availability is Availability.DRAIN
        (action,) = reply.actions
        assert (action.kind, action.from_node, action.to_node) == (
            PlannedActionKind.MOVE,
            "n1",
            "n2",
        )
        after = (await client.get_node("n1")).node
        assert after is not None
        assert after.record.availability is Availability.ACTIVE


async def test_a_dry_run_without_a_leader_lists_changes_but_no_actions_and_warns() -> None:
    """The changes are told, the plan is not, and a warning says why."""
    async with cluster(leads=False) as made, made.client() as client:
        reply = await client.apply_project(project_of(a_service("web")), DRY)
        assert [each.kind for each in reply.services] == [ChangeKind.CREATED]
        assert reply.actions == ()
        assert "no leader" in reply.header.warnings[0]


async def explained(client: Client) -> ExplainServiceResponse:
    """Return why shop/web is as it is."""
    return await client.explain_service("shop", "web")


async def test_explain_lists_each_nodes_reasons_for_refusing_a_pending_task() -> None:
    """Each node says with numbers what it lacks; a paused one says so."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        await client.update_node("n2", availability=Availability.PAUSE)
        big = a_service("web", reservations=reserving(memory_gib=64))
        await client.apply_project(project_of(big))
        reply = await explained(client)
        (pending,) = reply.pending
        by_node = {refusal.node: refusal.reasons for refusal in pending.nodes}
        assert by_node["n1"] == ("memory: needs 64GiB, free 8GiB of 8GiB",)
        assert by_node["n2"] == ("paused", *by_node["n1"])
        assert pending.smallest_change


async def test_a_restarting_task_is_explained_with_its_log_tail() -> None:
    """A task that does not stay up is told with its attempt and its last lines."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.apply_project(project_of(a_service("web")))
        await made.assign({1: [a_task(1)]})
        report = AttemptReport(
            task_id(1), 3, AttemptState.FAILED, exit_code=7, restarts=2, reason="exit code 7"
        )
        made.report(report)
        before = AttemptReport(task_id(1), 2, AttemptState.FAILED, exit_code=1)
        made.lead(earlier_attempts={task_id(1): (before,)})
        line = LogLine(task_id(1), a_slot(1), 3, 5, line=b"no such file")
        made.first.relays.scripts[node_id(1)] = [LogLines((line,))]
        reply = await explained(client)
        (restarting,) = reply.restarting
        assert (restarting.node, restarting.attempts) == ("n1", (report, before))
        assert restarting.log_lines == (line,)
        queries = [request.logs for _, request in made.first.relays.opened if request.logs]
        assert {query.hides_secrets for query in queries} == {True}
        del made.first.relays.scripts[node_id(1)]
        (quiet,) = (await explained(client)).restarting
        assert quiet.log_lines == ()
        assert reply.service is not None
        assert reply.service.slots[0].state is SlotState.FAILED


async def test_log_tails_are_fetched_concurrently(monkeypatch: pytest.MonkeyPatch) -> None:
    """Ten slow nodes, one after the other, would take longer than anybody waits."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        await client.apply_project(project_of(a_service("web", replicas=2)))
        await made.assign({n: [a_task(n, a_slot(n))] for n in (1, 2)})
        made.report(*(AttemptReport(task_id(n), 1, AttemptState.FAILED) for n in (1, 2)))
        made.lead()
        relays, both = made.first.relays, asyncio.Barrier(2)
        for n in (1, 2):
            line = LogLine(task_id(n), a_slot(n), 1, 5, line=b"no such file")
            relays.scripts[node_id(n)] = [LogLines((line,))]
        scripted = relays.open

        @asynccontextmanager
        async def slow(node: NodeId, request: OpenRelay) -> AsyncIterator[Relay]:
            await both.wait()
            async with scripted(node, request) as relay:
                yield relay

        monkeypatch.setattr(relays, "open", slow)
        assert [len(each.log_lines) for each in (await explained(client)).restarting] == [1, 1]


async def test_get_service_reports_a_running_rollouts_updated_and_total_counts() -> None:
    """The stored verdict and the tasks that are there give its state and its counts."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.apply_project(project_of(a_service("web", replicas=2)))
        await client.apply_project(project_of(a_service("web", replicas=2, image="web:2")))
        old, new = a_task(1, a_slot(1)), a_task(2, a_slot(2), revision=2)
        await made.assign({1: [old, new]})
        made.report(running(old), running(new))
        made.lead()
        verdict = RolloutVerdict(a_key(), RolloutState.RUNNING, 1, 2, 5.0)  # type: ignore[arg-type]
        await made.write(Put(keys.rollout_key(a_key()), encode(verdict)))
        service = (await client.get_service("shop", "web")).service
        assert service is not None
        rollout = service.rollout
        assert rollout is not None
        assert (rollout.state, rollout.updated, rollout.total) == (RolloutState.RUNNING, 1, 2)
        assert not service.is_converged


async def test_old_revisions_are_dropped_but_those_in_use_stay() -> None:
    """As many revisions are kept as the cluster says, and what a task runs, however old."""
    async with cluster() as made, made.client() as client:
        limits = replace(made.first.mirror.snapshot.cluster.limits, revisions_max=3)
        record = replace(made.first.mirror.snapshot.cluster, limits=limits)
        await made.write(Put(keys.CLUSTER_KEY, encode(record)))
        await with_nodes(made, 1)
        await client.apply_project(project_of(a_service("web")))
        await made.assign({1: [a_task(1)]})
        for number in range(2, 7):
            await client.scale_services("shop", {"web": number})
        history = await client.list_revisions("shop", "web")
        assert [each.revision for each in history.revisions] == [6, 5, 4, 1]
        await made.write(
            Put(keys.CLUSTER_KEY, encode(replace(record, limits=replace(limits, revisions_max=8))))
        )
        for number in range(7, 10):
            await client.scale_services("shop", {"web": number})
        history = await client.list_revisions("shop", "web")
        assert [each.revision for each in history.revisions] == [9, 8, 7, 6, 5, 4, 1]


async def test_plan_rebalance_lists_moves_and_freed_nodes_and_rejects_zero_moves_max() -> None:
    """The moves that empty a node are told with their slots; too many are refused."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        spec = a_service("web", replicas=3, reservations=reserving(cpus=0.5, memory_gib=0.5))
        await client.apply_project(project_of(spec, a_service("db")))
        tasks = [a_task(number, a_slot(number)) for number in range(1, 4)]
        await made.assign({1: [*tasks], 2: [a_task(9, a_slot(1, "db"))]})
        made.report(*map(running, tasks), running(a_task(9, a_slot(1, "db"))))
        made.lead()
        plan = await client.plan_rebalance(RebalanceGoal.COMPACT)
        assert plan.freed_nodes == ("n2",)
        (move,) = plan.moves
        assert (move.slot, move.from_node, move.to_node) == (a_slot(1, "db"), "n2", "n1")
        even = await client.plan_rebalance(RebalanceGoal.EVEN, 1)
        assert all(each.from_node == "n1" for each in even.moves)
        with pytest.raises(InvalidRequest, match="moves_max"):
            await client.plan_rebalance(RebalanceGoal.EVEN, 0)


async def test_a_rebalance_request_is_idempotent_and_can_be_stopped() -> None:
    """A repeated call begins nothing new; who has read older settings is refused."""
    async with cluster() as made, made.client() as client:
        assert (await client.get_rebalancing()).settings.mode is RebalanceMode.SUGGEST
        settings = RebalanceSettings(RebalanceMode.ON, from_minute=120, until_minute=300)
        await client.update_rebalancing(settings=settings)
        write = Write(RequestId(an_id(5)))
        for _ in range(2):
            begun = await client.update_rebalancing(write, start=RebalanceGoal.EVEN, moves_max=3)
            assert (begun.run_id, begun.settings) == (an_id(5), settings)
        order = made.first.mirror.snapshot.rebalancing
        assert order is not None
        assert order.order == RebalanceOrder(RequestId(an_id(5)), RebalanceGoal.EVEN, 3)
        await with_nodes(made, 2)
        move = TaskMove(a_slot(), task_id(1), node_id(1), node_id(2), 5.0)
        run = MovesRun(RequestId(an_id(5)), RebalanceGoal.EVEN, moved=1, moves=(move,))
        await made.write(
            Put(keys.REBALANCING_STATUS_KEY, encode(MovesRecord(run, RequestId(an_id(5)))))
        )
        shown = (await client.get_rebalancing()).run
        assert shown is not None
        (action,) = shown.moves
        assert (shown.moved, action.from_node, action.to_node) == (1, "n1", "n2")
        await client.update_rebalancing(stop=True)
        stopped = made.first.mirror.snapshot.rebalancing
        assert stopped is not None
        assert stopped.stopped == an_id(5)
        with pytest.raises(RevisionConflict):
            await client.update_rebalancing(Write(if_revision=1), stop=True)
        with pytest.raises(InvalidRequest, match="minute of the day"):
            await client.update_rebalancing(settings=RebalanceSettings(until_minute=1_440))
        with pytest.raises(InvalidRequest, match="start and stop at once"):
            await client.update_rebalancing(start=RebalanceGoal.EVEN, stop=True)


async def test_update_cluster_stores_failover_delays_and_rejects_out_of_range_values():
    """A call without a value changes nothing, and one out of range is refused."""
    async with cluster() as made, made.client() as client:
        assert (await client.update_cluster(failover_delay_s=30.0)).cluster.failover_delay_s == 30
        for wrong_s in (-1.0, 86_401.0, float("nan")):
            with pytest.raises(InvalidRequest, match="failover delay"):
                await client.update_cluster(failover_delay_s=wrong_s)
            with pytest.raises(InvalidRequest):
                await client.update_cluster(zone_failover_delay_s=wrong_s)
        await client.update_cluster()
        assert (await client.get_cluster_info()).cluster.zone_failover_delay_s is None
        await client.update_cluster(zone_failover_delay_s=0.0)
        record = (await client.get_cluster_info()).cluster
        assert (record.failover_delay_s, record.zone_failover_delay_s) == (30, 0)
