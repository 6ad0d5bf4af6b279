"""Every node is sent its assignment once, also one that another leader has committed."""

from __future__ import annotations

from dataclasses import replace

from dray.clock import SystemClock
from dray.cluster.node_messages import AssignmentPush
from dray.model import ProjectSpec, ServiceKey, StoreRevision
from dray.names import NodeId
from dray.scheduler.leader.dispatch import Dispatcher
from dray.scheduler.nodes.core.assignment_push import PushCache, build_assignment_push
from dray.scheduler.store.core.records import CanaryVerdict, ProjectRecord, RolloutVerdict
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import RolloutState
from tests.support.builders import a_node, a_record, a_snapshot, a_task, node_id


class Streams:
    """Streams that remember what was sent."""

    get_push_cache = PushCache

    def __init__(self) -> None:
        self.sent: list[tuple[NodeId, StoreRevision]] = []
        self.latest_assignments: dict[NodeId, AssignmentPush] = {}

    def push_assignment(self, push: AssignmentPush) -> None:
        """Remember who was sent which version; the revisions that it runs come with it."""
        assignment = push.assignment
        assert len(assignment.specs) == len({task.slot.service for task in assignment.tasks})
        assert [parts.project for parts in push.projects] == ["shop"] * bool(assignment.tasks)
        self.sent.append((assignment.node_id, assignment.mod_revision))
        self.latest_assignments[assignment.node_id] = push

    def taken(self) -> list[tuple[NodeId, StoreRevision]]:
        """Return what was told since the last call."""
        taken, self.sent = self.sent, []
        return taken


def at(snapshot: Snapshot, number: int, revision: int) -> Snapshot:
    """Return the snapshot with one node's assignment written at another revision."""
    assignment = snapshot.assignments[node_id(number)]
    fresh = replace(assignment, mod_revision=StoreRevision(revision))
    return replace(snapshot, assignments={**snapshot.assignments, node_id(number): fresh})


async def test_only_new_assignments_are_dispatched() -> None:
    """All of them at first, then those whose assignment was written again."""
    streams = Streams()
    dispatch = Dispatcher(streams, SystemClock())
    snapshot = a_snapshot([a_record()], {1: [a_task(1)], 2: []})
    assert await dispatch.push_missed_assignments(snapshot) == 2
    assert sorted(streams.taken()) == [(node_id(1), 1), (node_id(2), 1)]
    assert await dispatch.push_missed_assignments(snapshot) == 0
    assert await dispatch.push_missed_assignments(at(snapshot, 2, 7)) == 1
    assert streams.taken() == [(node_id(2), 7)]


async def test_a_node_that_connected_before_the_first_round_gets_what_has_changed_since() -> None:
    """No later round would see that change."""
    streams = Streams()
    early = a_snapshot([a_record()], {1: [a_task(1)]})
    streams.push_assignment(build_assignment_push(early, node_id(1)))
    changed = a_snapshot([replace(a_record(), vip="10.224.0.9")], {1: [a_task(1)]})
    await Dispatcher(streams, SystemClock()).push_missed_assignments(changed)
    (parts,) = streams.latest_assignments[node_id(1)].projects
    assert [address.vip for address in parts.service_addresses] == ["10.224.0.9"]


async def test_a_committed_assignment_is_pushed_once_even_while_the_store_cache_lags() -> None:
    """And not again when the mirror shows it, nor taken back while it is behind."""
    streams = Streams()
    dispatch = Dispatcher(streams, SystemClock())
    snapshot = a_snapshot([a_record()], {1: [a_task(1)]})
    await dispatch.push_missed_assignments(snapshot)
    later = at(snapshot, 1, 9)
    streams.taken()
    await dispatch.push_committed_assignments(snapshot, later.assignments.values(), {})
    assert streams.taken() == [(node_id(1), 9)]
    await dispatch.push_missed_assignments(snapshot)
    await dispatch.push_missed_assignments(later)
    assert streams.taken() == []


async def test_a_change_of_a_project_reaches_the_nodes_that_run_it() -> None:
    """What tasks bring along has changed, though the assignment has not."""
    streams = Streams()
    dispatch = Dispatcher(streams, SystemClock())
    snapshot = a_snapshot([a_record()], {1: [a_task(1)], 2: []}, nodes=[a_node(3)])
    await dispatch.push_missed_assignments(snapshot)
    streams.taken()
    changed = replace(snapshot, projects={"shop": ProjectRecord(ProjectSpec("shop"))})
    assert await dispatch.push_missed_assignments(changed) == 1
    assert streams.taken() == [(node_id(1), 1)]


async def test_of_a_rollout_only_a_new_share_of_the_traffic_reaches_the_nodes() -> None:
    """Its other progress changes nothing that they have."""
    dispatch = Dispatcher(Streams(), SystemClock())
    snapshot = a_snapshot([a_record()], {1: [a_task(1)], 2: []})
    await dispatch.push_missed_assignments(snapshot)
    web, pushed = ServiceKey("shop", "web"), []
    for canary in (
        CanaryVerdict(1, 10),
        CanaryVerdict(1, 10, new_requests=7),
        CanaryVerdict(2, 50),
    ):
        rollout = RolloutVerdict(web, RolloutState.RUNNING, 1, 1, canary=canary)
        changed = replace(snapshot, rollouts={web: rollout})
        pushed.append(await dispatch.push_missed_assignments(changed))
    assert pushed == [1, 0, 1]
