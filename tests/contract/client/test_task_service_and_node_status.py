"""Responses distinguish known from unknown state, whichever scheduler is asked."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from dray.client import Client, Write
from dray.clock import SystemClock
from dray.errors import (
    DrayError,
    ErrorCode,
    FailedPrecondition,
    InvalidRequest,
    NotFound,
    NotLeader,
)
from dray.model import (
    AttemptReport,
    AttemptState,
    Availability,
    Event,
    EventKind,
    EventLevel,
    Health,
    NodeCondition,
    ReachKind,
    RestartCondition,
    RestartPolicy,
    ServiceMode,
    ServiceModeKind,
    ServiceRevision,
    Taint,
    UpdatePolicy,
    WitnessEvidence,
)
from dray.names import ClusterId
from dray.scheduler.planning import reasons
from dray.scheduler.planning.reconcile import NodeObservation
from dray.scheduler.planning.wall_clock import WallClock
from dray.scheduler.state.core.cluster import HEALTH_PENDING_REASON
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.records import JobVerdict, RolloutBatch, RolloutVerdict
from dray.scheduler.store.interface import Put
from dray.views import (
    ChangeKind,
    ListTasksResponse,
    RolloutState,
    RoundStatus,
    SlotState,
    WatchKind,
)
from tests.contract.client.rig import (
    DEADLINE_S,
    Cluster,
    cluster,
    events,
    orphan,
    project_of,
    running,
    with_nodes,
)
from tests.support.builders import (
    a_container,
    a_key,
    a_port,
    a_service,
    a_slot,
    a_task,
    an_id,
    node_id,
    task_id,
)


async def three_replicas(made: Cluster, client: Client) -> None:
    """Ask for web with three replicas, of which two have tasks on n1 and n2."""
    await with_nodes(made, 2)
    await client.apply_project(project_of(a_service("web", replicas=3)))
    await made.assign({1: [a_task(1, a_slot(1))], 2: [a_task(2, a_slot(2))]})
    made.report(running(a_task(1)), running(a_task(2), health=Health.STARTING))
    made.lead(pending_reasons={a_slot(3): reasons.NoSuitableNode("no node has 2 GiB of memory")})


def states(reply: ListTasksResponse) -> list[tuple[int, SlotState]]:
    """Return slots with their states."""
    return [(task.slot.slot, task.state) for task in reply.tasks]


async def test_a_task_shows_which_revision_it_runs() -> None:
    """Of those that changed nothing about tasks the newest; and why a slot has none yet."""
    async with cluster() as made, made.client() as client:
        await three_replicas(made, client)
        await client.scale_services("shop", {"web": 2})
        await made.assign({1: [a_task(1, a_slot(1))], 2: [a_task(2, a_slot(2), stop=True)]})
        made.lead()
        web = a_service("web", replicas=2, image="web:2", ports=(a_port(80, 8080),))
        first, stopping, next_one = (await client.list_tasks("shop")).tasks
        assert [each.runs_revision for each in (first, stopping, next_one)] == [2, 2, 2]
        assert first.service_revision == 1
        assert next_one.reason == "waits for the previous container to stop"
        await client.apply_project(project_of(web))
        first, *_, last = (await client.list_tasks("shop")).tasks
        assert (first.runs_revision, first.ports) == (1, ())
        assert (last.runs_revision, last.ports) == (3, web.ports)
        assert (await client.list_projects()).projects[0].ports == web.ports


async def test_a_follower_returns_the_task_states_that_the_leader_observes() -> None:
    """The leader's knowledge is in the reply, also of one that does not lead."""
    async with cluster(2) as made, made.client(made.schedulers[1]) as client:
        await three_replicas(made, client)
        reply = await client.list_tasks("shop")
        assert reply.header.is_observed
        assert reply.header.scheduler_id == made.first.scheduler_id
        assert states(reply) == [
            (1, SlotState.RUNNING),
            (2, SlotState.RUNNING),
            (3, SlotState.PENDING),
        ]
        first, _, third = reply.tasks
        assert (first.node_name, first.image, first.observed) == (
            "n1",
            "web:1",
            running(a_task(1)),
        )
        assert third.reason == "no node has 2 GiB of memory"
        made.lead(
            planning_notes={"shop/web": (reasons.DependencyWait("db", reasons.Awaited.START),)}
        )
        assert (await client.list_tasks("shop")).tasks[2].reason == "waits for db to run"
        made.lead(
            pending_reasons={a_slot(3): reasons.NoSuitableNode("no node has 2 GiB of memory")}
        )
        service = (await client.get_service("shop", "web")).service
        assert service is not None
        assert (service.desired, service.is_converged) == (3, False)
        assert service.problems == ("no node has 2 GiB of memory", HEALTH_PENDING_REASON)
        assert states(await client.list_tasks(node="n2")) == [(2, SlotState.RUNNING)]


async def test_observed_state_is_unknown_without_a_leader() -> None:
    """What was asked is shown, what runs is unknown, and the reply says so."""
    async with cluster(2) as made, made.client(made.schedulers[1]) as client:
        await three_replicas(made, client)
        made.lead_nobody()
        reply = await client.list_tasks("shop")
        assert not reply.header.is_observed
        assert states(reply) == [
            (1, SlotState.UNKNOWN),
            (2, SlotState.UNKNOWN),
            (3, SlotState.PENDING),
        ]
        nodes = await client.list_nodes()
        assert {node.condition for node in nodes.nodes} == {NodeCondition.UNKNOWN}
        assert [node.record.name for node in nodes.nodes] == ["n1", "n2"]
        status = await client.get_status()
        assert (status.leader, status.last_round) == (None, None)
        async with made.client_without_backoff() as hasty:
            for call in (hasty.list_members, hasty.remove_orphans):
                with pytest.raises(NotLeader):
                    await call("n1")


async def test_a_service_converges_when_all_slots_are_current_and_healthy() -> None:
    """A service converges when its slots run the wanted content and their checks succeed."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.apply_project(project_of(a_service("web", replicas=2)))
        one, two = a_task(1, a_slot(1)), a_task(2, a_slot(2))

        async def converged() -> bool:
            made.lead()
            service = (await client.get_service("shop", "web")).service
            assert service is not None
            return service.is_converged

        await made.assign({1: [one, two]})
        assert not await converged(), "nothing was reported"
        made.report(running(one), running(two, health=Health.STARTING))
        assert not await converged(), "a check has not succeeded yet"
        made.report(running(two, health=Health.HEALTHY))
        assert await converged()
        await client.scale_services("shop", {"web": 2})
        await client.scale_services("shop", {"web": 1})
        assert not await converged(), "one task too many"
        await made.assign({1: [one]})
        assert await converged(), "a scaled service runs tasks of an older revision"
        await client.restart_services("shop")
        assert not await converged(), "its task is of the old content"


async def test_a_just_started_task_has_not_converged() -> None:
    """A task without a check must have run for the monitoring time: it may end at once again.

    A watch tells of the moment, although nothing happens then.
    """
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        watched = UpdatePolicy(monitor_s=1.0)
        await client.apply_project(project_of(a_service("web", replicas=1, update=watched)))
        await made.assign({1: [a_task(1, a_slot(1))]})
        now_unix_s = SystemClock().unix_s()
        made.clock.unix_s = lambda: now_unix_s  # until the watch has begun
        made.report(replace(running(a_task(1, a_slot(1))), started_unix_s=now_unix_s))
        made.lead()
        seen = []
        async with asyncio.timeout(DEADLINE_S):
            async for reply in client.watch([WatchKind.SERVICE], "shop"):
                seen += [
                    (each.service.is_converged, each.service.watched_until_unix_s)
                    for each in reply.changes
                    if each.service
                ]
                made.clock.unix_s = SystemClock().unix_s
                if seen[-1][0]:
                    break
        assert seen == [(False, now_unix_s + 1.0), (True, 0.0)]
        assert SystemClock().unix_s() >= now_unix_s + 1.0


async def test_a_jobs_result_from_an_earlier_revision_does_not_complete_or_fail_it() -> None:
    """A verdict is about the revision that ran; a failure for good is told as such."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        mode = ServiceMode(ServiceModeKind.REPLICATED_JOB, 1)

        async def apply(image: str) -> None:
            await client.apply_project(
                project_of(replace(a_service("web", image=image), mode=mode))
            )

        async def ended(revision: int, exit_code: int) -> tuple[bool, int, SlotState]:
            verdict = JobVerdict(a_slot(1), ServiceRevision(revision), exit_code)
            await made.write(Put(keys.job_key(a_slot(1)), encode(verdict)))
            made.lead()
            service = (await client.get_service("shop", "web")).service
            assert service is not None
            return service.is_converged, service.failed, service.slots[0].state

        await apply("web:1")
        assert await ended(1, 0) == (True, 0, SlotState.COMPLETED)
        assert await ended(1, 3) == (False, 1, SlotState.FAILED)
        await apply("web:2")
        assert await ended(1, 0) == (False, 0, SlotState.PENDING)
        assert await ended(1, 3) == (False, 0, SlotState.PENDING)
        assert await ended(2, 0) == (True, 0, SlotState.COMPLETED)
        old = a_task(1, a_slot(1), revision=1)
        await made.assign({1: [old]})
        made.report(replace(running(old), state=AttemptState.COMPLETED, exit_code=0))
        assert not (await ended(1, 0))[0], "an older one's task is not this one's"


async def test_a_rollout_under_monitoring_has_not_converged() -> None:
    """Until its monitoring is over it may be taken back: everything new runs, and it is not so."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.apply_project(project_of(a_service("web", replicas=1)))
        await client.apply_project(project_of(a_service("web", image="web:2", replicas=1)))
        new = a_task(1, a_slot(1), revision=2)
        await made.assign({1: [new]})
        made.report(running(new))
        key, one, two = a_key("web"), ServiceRevision(1), ServiceRevision(2)
        for state in (RolloutState.RUNNING, RolloutState.COMPLETED):
            verdict = RolloutVerdict(key, state, one, two, 5.0)
            await made.write(Put(keys.rollout_key(key), encode(verdict)))
            made.lead()
            service = (await client.get_service("shop", "web")).service
            assert service is not None
            assert service.is_converged is (state is RolloutState.COMPLETED)
        now_unix_s = SystemClock().unix_s()
        made.clock.unix_s = lambda: now_unix_s
        batches = (RolloutBatch((1,), now_unix_s),)
        verdict = RolloutVerdict(key, RolloutState.RUNNING, one, two, 5.0, batches)
        await made.write(Put(keys.rollout_key(key), encode(verdict)))
        made.lead()
        service = (await client.get_service("shop", "web")).service
        assert service is not None
        assert service.watched_until_unix_s == now_unix_s + 5.0


@pytest.mark.parametrize(
    ("health", "restarts", "is_converged", "problems"),
    [
        (Health.NONE, 0, True, ()),
        (Health.NONE, 1, True, ()),
        (Health.HEALTHY, 1, True, ()),
        (Health.STARTING, 0, False, (HEALTH_PENDING_REASON,)),
    ],
)
async def test_a_leader_clock_set_back_does_not_delay_convergence(
    health: Health, restarts: int, is_converged: bool, problems: tuple[str, ...]
) -> None:
    """A task keeps its age of ten minutes, although the clock is now before its start."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.apply_project(project_of(a_service("web", replicas=1)))
        await made.assign({1: [a_task(1, a_slot(1))]})
        ahead_unix_s = SystemClock().unix_s() + 3_000.0
        made.observed = replace(made.observed, wall_clock=WallClock(-3_600.0))
        started = replace(running(a_task(1), health=health), started_unix_s=ahead_unix_s)
        made.report(replace(started, restarts=restarts))
        made.lead()
        service = (await client.get_service("shop", "web")).service
        assert service is not None
        assert (service.is_converged, service.problems) == (is_converged, problems)
        assert service.watched_until_unix_s == 0.0


@pytest.mark.parametrize(
    ("report", "expected"),
    [
        ({"state": AttemptState.PULLING}, SlotState.STARTING),
        ({"state": AttemptState.RUNNING, "health": Health.UNHEALTHY}, SlotState.UNHEALTHY),
        ({"state": AttemptState.FAILED, "exit_code": 1}, SlotState.FAILED),
        ({"state": AttemptState.REJECTED}, SlotState.FAILED),
        ({"state": AttemptState.PENDING, "next_attempt_unix_s": 9.0}, SlotState.FAILED),
        ({"state": AttemptState.PENDING}, SlotState.STARTING),
        ({"state": AttemptState.STOPPING}, SlotState.STOPPING),
    ],
    ids=str,
)
async def test_each_reported_container_state_maps_to_a_slot_state(
    report: dict[str, object], expected: SlotState
) -> None:
    """Every state of an attempt is one of a slot."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.apply_project(project_of(a_service("web")))
        await made.assign({1: [a_task(1)]})
        made.report(AttemptReport(task_id(1), 2, **report))  # type: ignore[arg-type]
        made.lead()
        assert states(await client.list_tasks("shop")) == [(1, expected)]


async def test_a_task_on_a_down_node_has_state_unknown_with_that_reason() -> None:
    """A task whose node cannot be heard is unknown, with the node's condition as the reason."""
    async with cluster() as made, made.client() as client:
        await three_replicas(made, client)
        down = NodeObservation(NodeCondition.DOWN, 5.0)
        made.observed = replace(made.observed, nodes={**made.observed.nodes, node_id(1): down})
        made.lead()
        reply = await client.list_tasks("shop")
        assert reply.tasks[0].state is SlotState.UNKNOWN
        assert reply.tasks[0].reason == "node n1 is down"


async def test_a_finished_job_shows_its_stored_result_without_a_task() -> None:
    """A stored verdict is shown when the job's task is gone."""
    mode = ServiceMode(ServiceModeKind.REPLICATED_JOB, 2)
    async with cluster() as made, made.client() as client:
        await client.apply_project(project_of(a_service("job", mode=mode)))
        slots = [a_slot(1, "job"), a_slot(2, "job")]
        for slot in slots:
            verdict = JobVerdict(slot, 1, 0)  # type: ignore[arg-type]
            await made.write(Put(keys.job_key(slot), encode(verdict)))
        reply = await client.list_tasks("shop")
        assert states(reply) == [(1, SlotState.COMPLETED), (2, SlotState.COMPLETED)]
        service = (await client.get_service("shop", "job")).service
        assert service is not None
        assert service.is_converged
        verdict = JobVerdict(slots[0], ServiceRevision(1), 3, "it ended with exit code 3: no table")
        await made.write(Put(keys.job_key(slots[0]), encode(verdict)))
        reply = await client.list_tasks("shop")
        assert (reply.tasks[0].state, reply.tasks[0].reason) == (SlotState.FAILED, verdict.reason)


@pytest.mark.parametrize(
    ("condition", "state", "next_attempt_unix_s", "expected"),
    [
        (RestartCondition.NONE, AttemptState.COMPLETED, 0.0, (True, 0, SlotState.COMPLETED)),
        (RestartCondition.ON_FAILURE, AttemptState.COMPLETED, 0.0, (True, 0, SlotState.COMPLETED)),
        (RestartCondition.ANY, AttemptState.COMPLETED, 9.0, (False, 0, SlotState.COMPLETED)),
        (RestartCondition.NONE, AttemptState.FAILED, 0.0, (False, 1, SlotState.FAILED)),
        (RestartCondition.NONE, AttemptState.REJECTED, 0.0, (False, 1, SlotState.FAILED)),
        (RestartCondition.ON_FAILURE, AttemptState.FAILED, 9.0, (False, 0, SlotState.FAILED)),
    ],
    ids=["no", "on-failure", "always", "failed", "rejected", "again"],
)
async def test_an_exited_task_without_restarts_is_completed_or_failed(
    condition: RestartCondition,
    state: AttemptState,
    next_attempt_unix_s: float,
    expected: tuple[bool, int, SlotState],
) -> None:
    """A service that runs once keeps nobody waiting, whatever became of it; what is new does."""
    spec = a_service("web", replicas=1)
    spec = replace(spec, task=replace(spec.task, restart=RestartPolicy(condition)))
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)

        async def told() -> tuple[bool, int, SlotState]:
            made.lead()
            service = (await client.get_service("shop", "web")).service
            assert service is not None
            return service.is_converged, service.failed, service.slots[0].state

        await client.apply_project(project_of(spec))
        await made.assign({1: [a_task(1, a_slot(1), revision=1)]})
        made.report(AttemptReport(task_id(1), 1, state, next_attempt_unix_s=next_attempt_unix_s))
        assert await told() == expected
        again = (await client.apply_project(project_of(spec))).services[0].kind
        assert again is (ChangeKind.UPDATED if expected[1] else ChangeKind.UNCHANGED)
        await client.restart_services("shop")
        assert (await told())[:2] == (False, 0), "its task is of the old content"


async def test_an_exited_task_is_not_counted_as_failed_after_restarts_are_enabled() -> None:
    """Whoever adds `restart: always` to what has ended is not told that it has failed for good."""
    spec = a_service("web")
    never = replace(spec, task=replace(spec.task, restart=RestartPolicy(RestartCondition.NONE)))
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.apply_project(project_of(never))
        await made.assign({1: [a_task(1, a_slot(1), revision=1)]})
        made.report(AttemptReport(task_id(1), 1, AttemptState.RUNNING))
        made.lead()
        (changed,) = (await client.apply_project(project_of(spec))).services
        assert changed.kind is ChangeKind.UPDATED, "it runs on"
        made.report(AttemptReport(task_id(1), 1, AttemptState.FAILED))
        made.lead()
        service = (await client.get_service("shop", "web")).service
        assert service is not None
        assert (service.is_converged, service.failed) == (False, 0)


async def test_a_global_job_that_failed_has_not_converged() -> None:
    """Its tasks are forgotten, its verdicts tell; before the first plan nothing is known of it."""
    mode = ServiceMode(ServiceModeKind.GLOBAL_JOB, 0)
    async with cluster() as made, made.client() as client:

        async def found() -> tuple[bool, int]:
            service = (await client.get_service("shop", "job")).service
            assert service is not None
            return service.is_converged, service.failed

        await client.apply_project(project_of(a_service("job", mode=mode)))
        made.lead()
        assert await found() == (False, 0)
        revision = made.first.mirror.revision
        made.lead(
            planned_revision=revision,
            planning_notes={"shop/job": (reasons.DependencyWait("db", reasons.Awaited.START),)},
        )
        assert await found() == (False, 0)
        made.lead(planned_revision=revision)
        assert await found() == (True, 0), "no node is fit for it"
        for number, exit_code in ((1, 0), (2, 3)):
            verdict = JobVerdict(a_slot(number, "job"), ServiceRevision(1), exit_code)
            await made.write(Put(keys.job_key(verdict.slot), encode(verdict)))
        made.lead(planned_revision=revision)
        assert await found() == (False, 1)
        shown = states(await client.list_tasks("shop"))
        assert shown == [(1, SlotState.COMPLETED), (2, SlotState.FAILED)]


async def test_a_list_of_2500_tasks_is_complete_and_oversized_pages_are_refused() -> None:
    """A long list is whole and without doubles, although the cluster changes while it is read."""
    async with cluster() as made, made.client() as client:
        await client.apply_project(project_of(a_service("web", replicas=2_500)))
        reply = await client.list_tasks("shop")
        assert [task.slot.slot for task in reply.tasks] == list(range(1, 2_501))
        with pytest.raises(InvalidRequest, match=r"page\.items_max"):
            await client.list_events(items_max=1_001)


async def test_pages_of_large_services_fit_into_a_message() -> None:
    """A list whose items are large comes in smaller pages, and whole."""
    async with cluster() as made, made.client() as client:
        huge = replace(a_container(), command=tuple("x" * 50_000 for _ in range(4)))
        for number in range(0, 28, 2):
            services = [a_service(f"s{number + more}", container=huge) for more in range(2)]
            await client.apply_project(project_of(*services))
        reply = await client.list_services("shop")
        assert len({each.record.spec.name for each in reply.services}) == 28


async def test_nodes_are_labelled_drained_and_removed() -> None:
    """A node's entry changes as asked; one that is not down is removed only by force."""
    async with cluster() as made, made.client() as client:
        await three_replicas(made, client)
        reply = await client.update_node(
            "n1",
            labels={"zone": "a"},
            taints=[Taint("gpu")],
            availability=Availability.DRAIN,
        )
        assert reply.node is not None
        record = reply.node.record
        assert (dict(record.labels), record.taints) == ({"zone": "a"}, (Taint("gpu"),))
        assert record.availability is Availability.DRAIN
        with pytest.raises(DrayError) as conflict:
            await client.update_node(
                "n1", Write(if_revision=reply.node.revision - 1), labels={"a": "b"}
            )
        assert conflict.value.code is ErrorCode.ABORTED
        cleared = await client.update_node(
            node_id(1), labels_removed=["zone"], taints_removed=["gpu"]
        )
        assert cleared.node is not None
        assert (cleared.node.record.labels, cleared.node.record.taints) == ((), ())
        with pytest.raises(InvalidRequest, match="label"):
            await client.update_node("n1", labels={"-": "x"})

        with pytest.raises(FailedPrecondition, match="not down"):
            await client.remove_node("n1")
        gone = await client.remove_node("n1", force=True)
        assert gone.moved == (a_slot(1),)
        with pytest.raises(NotFound):
            await client.get_node("n1")


async def test_a_node_is_shown_with_evidence_orphans_and_reservations() -> None:
    """Evidence, orphans and the sum of reservations belong to the reply about a node."""
    async with cluster() as made, made.client() as client:
        await three_replicas(made, client)
        evidence = WitnessEvidence(node_id(2), node_id(1), 1, ReachKind.SILENT, 2.0)
        made.lead(probe_evidence=(evidence,), orphans={node_id(1): (orphan(50),)})
        reply = await client.get_node("n1")
        assert (reply.evidence, reply.orphans) == ((evidence,), (orphan(50),))
        assert reply.node is not None
        assert (reply.node.tasks, reply.node.condition) == (1, NodeCondition.READY)
        assert (await client.get_status()).orphans == 1
        ended = await client.remove_orphans(node="n1")
        assert ended.orphans == (orphan(50),)
        assert made.first.leadership.ended == [(node_id(1), (orphan(50).task_id,))]


async def test_status_and_info_show_leader_store_and_counts() -> None:
    """The leader, the store, the counts and the last round are told."""
    async with cluster(2) as made, made.client() as client:
        await three_replicas(made, client)
        made.lead(last_round=RoundStatus(9.0, 0.1, created=2))
        status = await client.get_status()
        assert status.leader is not None
        assert status.leader.address == made.first.address
        assert [each.is_healthy for each in status.etcd] == [True]
        assert status.last_round == RoundStatus(9.0, 0.1, created=2)
        assert {each.condition: each.count for each in status.nodes} == {NodeCondition.READY: 2}
        assert {each.state: each.count for each in status.slots} == {
            SlotState.RUNNING: 2,
            SlotState.PENDING: 1,
        }
        info = await client.get_cluster_info()
        assert info.cluster is not None
        assert info.cluster.cluster_id == info.header.cluster_id
        rotated = await client.rotate_gossip_key()
        assert (rotated.key_id, rotated.key_ids) == (1, (1, 0))


async def test_events_are_listed_newest_first_and_filtered_by_subject_kind_level_and_time() -> None:
    """Events of a project, a service, a node, a kind or a level can be asked for."""
    told = [
        Event(1, 10.0, EventKind.NODE, EventLevel.WARNING, "node n1", "down", "node down"),
        Event(2, 11.0, EventKind.TASK, EventLevel.INFO, "shop/web.1", "created"),
        Event(3, 12.0, EventKind.TASK, EventLevel.INFO, "shopping/web.1", "created"),
    ]
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await made.write(events(*told))

        async def numbers(**filters: object) -> list[int]:
            reply = await client.list_events(**filters)  # type: ignore[arg-type]
            return [event.sequence for event in reply.events]

        assert await numbers() == [3, 2, 1]
        assert await numbers(project="shop") == [2]
        assert await numbers(project="shop", service="web") == [2]
        assert await numbers(node="n1") == [1]
        assert await numbers(kinds=[EventKind.NODE]) == [1]
        assert await numbers(level_min=EventLevel.WARNING) == [1]
        assert await numbers(since_unix_s=11.5) == [3]
        assert await numbers(since_unix_s=10.5, until_unix_s=11.5) == [2]
        await made.write(events(*told[1:]))
        for since_s, count in ((5.0, 1), (11.0, 0)):
            reply = await client.list_events(since_unix_s=since_s, until_unix_s=11.5)
            assert len(reply.header.warnings) == count  # that earlier events are gone
        await made.write(events(replace(told[0], sequence=4, subject="node removed")))
        assert await numbers(node="removed") == [4]
        with pytest.raises(NotFound):
            await numbers(node="typo")


async def test_a_client_that_expects_another_cluster_id_is_refused() -> None:
    """A client that knows its cluster is not answered by another one."""
    async with cluster() as made, made.client() as client:
        client.cluster_id = ClusterId(an_id(5))
        with pytest.raises(FailedPrecondition, match="this is cluster"):
            await client.get_status()


async def test_task_counts_of_a_large_cluster_are_cached(monkeypatch) -> None:
    """A large cluster's status has every slot, and is not counted again for every question."""
    monkeypatch.setattr("dray.scheduler.features.cluster.status.COUNT_CACHE_TTL_S", 3_600.0)
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 24)  # with 508 addresses each
        await client.apply_project(project_of(a_service("web", replicas=12_000)))
        await made.assign({1: [a_task(n, a_slot(n)) for n in range(1, 12_001)]})
        first = (await client.get_status()).slots
        assert sum(each.count for each in first) == 12_000
        await client.scale_services("shop", {"web": 12_001})
        assert (await client.get_status()).slots == first
        made.lead_nobody()
        assert {each.state for each in (await client.get_status()).slots} == {
            SlotState.UNKNOWN,
            SlotState.PENDING,
        }


async def test_an_undecodable_service_is_reported_and_blocks_writes_to_its_project_only() -> None:
    """A damaged service: status names it, its project refuses writes, another one goes on."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.apply_project(project_of(a_service("web")))
        key = keys.service_key(a_key())
        await made.write(Put(key, b"\xff\xff"))
        (problem,) = (await client.get_status()).problems
        assert key in problem
        for call in (
            client.explain_service("shop", "web"),
            client.apply_project(project_of(a_service("web"))),
            client.remove_project("shop"),
        ):
            with pytest.raises(FailedPrecondition, match="cannot be read"):
                await call
        await client.apply_project(project_of(a_service("web"), name="other"))
        assert (await client.get_service("other", "web")).service is not None


async def test_explain_does_not_repeat_that_the_node_of_a_lost_volume_is_down() -> None:
    """Another node that is down is still named."""
    async with cluster() as made, made.client() as client:
        await three_replicas(made, client)
        down = NodeObservation(NodeCondition.DOWN, 5.0)
        made.observed = replace(made.observed, nodes={node_id(1): down, node_id(2): down})
        volume = reasons.AbsentVolume("shop/data", "n1", reasons.Absence.NODE_DOWN)
        lost = reasons.VolumeLost("web", volume, (), "", None, "", False, False)
        made.lead(planning_notes={"shop/web": (lost,)})
        service = (await client.explain_service("shop", "web")).service
        assert service is not None
        assert "shop/data, which is on n1 (down)" in service.problems[0]
        assert [text for text in service.problems if text.startswith("node")] == ["node n2 is down"]
