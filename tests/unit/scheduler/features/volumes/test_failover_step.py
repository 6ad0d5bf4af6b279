"""The step that promotes a replica: what it must prove first, and what a user may answer for."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from dray.cluster.replication import LeaseState, PoolSnapshot, PoolVolume, ReplicaReport
from dray.errors import DrayError, Unavailable
from dray.model import AttemptReport, AttemptState, Availability, NodeCondition
from dray.scheduler.features.volumes.core import file_order
from dray.scheduler.features.volumes.core.operations import Kind
from dray.scheduler.features.volumes.steps import replicas
from dray.scheduler.features.volumes.steps.replicas import Failover
from dray.scheduler.store.core.volume_records import VolumeOperation
from tests.support.builders import a_slot, a_task, task_id
from tests.unit.scheduler.features.volumes.builders import (
    IN_ZONE_A,
    LEASE,
    LINEAGE,
    N1,
    N2,
    N3,
    N4,
    cluster,
    group_of,
    lose,
    protected,
    remove,
    service,
    with_node,
    with_record,
    with_state,
)

LOST = with_state(lose(protected()), holders=(N2, N3))
SILENT_S = 40.0  # so the old node has written nothing for 30 s


class Step:
    """A failover whose nodes have replicas of these ages; the switch itself is only recorded."""

    def __init__(self, monkeypatch, view, ages_s=None, *, silent_s=SILENT_S):
        self.view, self.view_after_inspection, self.ages_s = view, None, ages_s or {N2: 35.0}
        self.promoted, self.failing, self.unprepared, self.revocations = [], set(), set(), []
        self.silent_s, self.can_revoke = silent_s, True
        self.term = Mock(view=lambda: self.view, update=AsyncMock(), list_groups=lambda _: [])
        self.failover = Failover(self.term, Mock(ask_witnesses=self._ask_witnesses))
        monkeypatch.setattr(replicas, "inspect_replicas", self._inspect)
        monkeypatch.setattr(replicas, "_switch", self._switch)
        monkeypatch.setattr(replicas, "explain_unprepared", self._explain_unprepared)

    def _explain_unprepared(self, _view, _group, node_id, *_):
        return "it lacks the image" if node_id in self.unprepared else ""

    async def _ask_witnesses(self, _group, *, revoke):
        self.revocations.append(revoke)
        is_revoked = revoke and self.can_revoke
        state = LeaseState(LEASE.lease_id, is_revoked=is_revoked, silent_s=self.silent_s or 0.0)
        return {node: {LEASE.lease_id: state} for node in LEASE.witnesses if self.silent_s}

    async def _inspect(self, _term, _group, node_ids):
        self.view = self.view_after_inspection or self.view
        snapshots = {node: (PoolSnapshot("a", LINEAGE, s),) for node, s in self.ages_s.items()}
        return {
            node: ReplicaReport((PoolVolume("shop_data", snapshots=snapshots[node]),))
            for node in node_ids
            if node in snapshots
        }

    async def _switch(self, _attempt, takeover, _describe):
        if takeover.node_id in self.failing:
            raise Unavailable("the clone has failed")
        self.promoted.append(takeover.node_id)

    async def run(self, kind=Kind.FAILOVER, node_id=None):
        """Return the node whose replica is promoted, or the text of the refusal."""
        attempt = Mock(find_group=group_of, operation=VolumeOperation("1", kind, node_id=node_id))
        try:
            await self.failover.take_over(attempt)
        except DrayError as error:
            assert not self.promoted
            return str(error)
        [node] = self.promoted
        return node


async def test_the_revocation_is_stored_before_the_newest_replica_is_promoted(monkeypatch):
    """A new leader must not rely on that lease again."""
    step = Step(monkeypatch, LOST, {N2: 36.0, N3: 35.0})
    assert await step.run() == N3
    assert (step.term.update.await_count, step.revocations[-1]) == (1, True)


async def test_the_next_replica_is_tried_until_none_is_left(monkeypatch):
    """The last failure is the result."""
    for failing, result in (({N3}, N2), ({N2, N3}, "the clone has failed")):
        step = Step(monkeypatch, LOST, {N2: 36.0, N3: 35.0})
        step.failing = failing
        assert await step.run() == result


@pytest.mark.parametrize(
    ("kind", "node_id", "chosen"),
    [(Kind.FAILOVER, None, N2), (Kind.RECOVER, None, N3), (Kind.RECOVER, N2, N2)],
)
async def test_only_a_user_gets_a_node_on_which_the_services_cannot_start_yet(
    monkeypatch, kind, node_id, chosen
):
    """That node has the newer replica. A user may also name the other."""
    step = Step(monkeypatch, LOST, {N2: 36.0, N3: 35.0})
    step.unprepared = {N3}
    assert await step.run(kind, node_id) == chosen


EMPTY_NODE = with_node(protected(), N1, volumes=frozenset())
UNPROVEN = {
    "too old": (LOST, {"ages_s": {N2: 500.0}}, "may lack"),
    "silent witnesses": (LOST, {"silent_s": None}, "may still be writing"),
    "no lease": (with_state(LOST, leases=()), {}, "no write lease"),
    "two nodes": (remove(remove(with_state(LOST, leases=()), N3), N4), {}, "only two nodes"),
    "the node is up": (EMPTY_NODE, {}, "is up, and has no such volume"),
}


@pytest.mark.parametrize("case", UNPROVEN)
async def test_without_proof_only_a_user_promotes_a_replica(monkeypatch, case):
    """The refusal gives that reason, although the other holder is silent."""
    view, options, refusal = UNPROVEN[case]
    assert refusal in await Step(monkeypatch, view, **options).run()
    assert await Step(monkeypatch, view, **options).run(Kind.RECOVER) == N2


async def test_tasks_that_have_failed_without_their_volume_need_no_fence(monkeypatch):
    """Their node is up, and reports that nothing writes."""
    view = cluster(service(), tasks={1: [a_task(1, replace(a_slot(), service="db"))]})
    view = with_state(view, holders=(N2,), leases=(LEASE,))
    view = with_node(view, N1, volumes=frozenset(), has_reported_all_volumes=True)
    attempts = {task_id(1): AttemptReport(task_id(1), 1, AttemptState.FAILED)}
    step = Step(monkeypatch, replace(view, observed=replace(view.observed, attempts=attempts)))
    assert (await step.run(), step.revocations) == (N2, [])


@pytest.mark.parametrize(
    "later",
    [
        with_node(LOST, N1, condition=NodeCondition.READY),
        with_state(LOST, leases=(replace(LEASE, secret=b"new"),)),
    ],
    ids=["it is connected", "it has got a new lease meanwhile"],
)
@pytest.mark.parametrize("kind", [Kind.FAILOVER, Kind.RECOVER])
async def test_a_node_that_returns_during_the_step_keeps_its_volume(monkeypatch, kind, later):
    """Its copy is newer than any replica."""
    step = Step(monkeypatch, LOST)
    step.view_after_inspection = later
    assert "is back with its data" in await step.run(kind)


async def test_a_replica_is_not_promoted_where_its_services_may_not_run(monkeypatch):
    """Not even on a drained node, which would only hand it on."""
    view = lose(protected(service(placement=IN_ZONE_A)))
    view = with_record(view, N2, labels=(("zone", "b"),), availability=Availability.DRAIN)
    assert await Step(monkeypatch, view).run() != N2


async def test_without_a_replica_nothing_is_promoted(monkeypatch):
    """The holder does not respond."""
    assert "no replica" in await Step(monkeypatch, LOST, {N4: 1.0}).run()


async def test_a_preview_revokes_nothing(monkeypatch):
    """It computes the loss as if it had."""
    step = Step(monkeypatch, LOST)
    assert await step.failover._stop_writers(group_of(LOST), is_dry_run=True) == 30.0
    assert (step.term.update.await_count, step.revocations) == (0, [False])


async def test_silence_alone_does_not_replace_a_revocation(monkeypatch):
    """A witness that could not store it would renew the lease again."""
    step = Step(monkeypatch, LOST)
    step.can_revoke = False
    assert "may still be writing" in await step.run()


@pytest.mark.parametrize(
    ("kind", "project_node", "age_s", "chosen"),
    [
        (Kind.FAILOVER, N2, 40.0, N2),
        (Kind.FAILOVER, N2, 500.0, N3),
        (Kind.RECOVER, N2, 500.0, N2),
        (Kind.FAILOVER, N4, 40.0, N3),
    ],
    ids=["within the loss", "beyond it", "a user asks", "that node has no replica"],
)
async def test_an_older_replica_beside_the_rest_of_the_project_is_preferred(
    monkeypatch, kind, project_node, age_s, chosen
):
    """Another of its volumes has failed over to that node. n3 has the newest replica."""
    monkeypatch.setattr(file_order, "list_failed_over", lambda *_: [Mock(node_id=project_node)])
    monkeypatch.setattr(Failover, "_list_database_ids", AsyncMock(return_value=[]))
    assert await Step(monkeypatch, LOST, {N2: age_s, N3: 35.0}).run(kind) == chosen


async def test_an_incomplete_round_is_promoted_if_the_last_whole_one_is_too_old(monkeypatch):
    """Files that are ahead of their database are better than no failover."""
    whole = PoolVolume("shop_data", snapshots=(PoolSnapshot("old", LINEAGE, 500.0),))
    monkeypatch.setattr(file_order, "drop_incomplete_round", lambda *_: ReplicaReport((whole,)))
    assert await Step(monkeypatch, LOST).run() == N2
