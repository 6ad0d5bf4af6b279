"""A round does not take a deleted volume for a plain one, and hurries at a shutdown."""

from __future__ import annotations

import contextlib
from types import SimpleNamespace

import pytest

from dray.cluster.replication import ReplicaAction, ReplicaReport
from dray.errors import FailedPrecondition, NotFound
from dray.model import VolumeSpec
from dray.scheduler.features.volumes.connection import NodePair
from dray.scheduler.features.volumes.core.health import GroupHealth, HolderHealth
from dray.scheduler.features.volumes.rounds import choose_retry_delay_s, find_due_time, run_round
from dray.scheduler.planning.replication.groups import GroupVolume, VolumeGroup
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.volume_records import VolumeReplication
from tests.support.builders import node_id

PIN = VolumePin("shop", "shop_data", node_id(1), replication=VolumeReplication(is_pooled=True))
GROUP = VolumeGroup((GroupVolume(VolumeSpec("data", "shop_data", copies=2), PIN),), {})


@pytest.mark.parametrize("exists", [True, False])
async def test_a_failed_round_clears_the_pooled_state_only_if_the_volume_still_exists(exists):
    """A deleted one stays marked as pooled, or `volume failover` would refuse its replica."""
    states = []

    async def execute(command):
        if command.action is ReplicaAction.PREPARE and not exists:
            raise NotFound("no such volume")
        return ReplicaReport()

    async def update(group, change):
        states.extend(map(change, group.volumes))

    connection = SimpleNamespace(execute=execute, name="host1", has_refused=False)
    term = SimpleNamespace(
        clock=SimpleNamespace(monotonic_s=lambda: 0.0),
        connect_pair=lambda *_: contextlib.nullcontext(NodePair(connection, connection)),
        update=update,
    )
    with pytest.raises(FailedPrecondition, match="dray volume failover shop/data"):
        await run_round(term, GROUP, node_id(2), GroupHealth(), print)
    assert states == ([VolumeReplication()] if exists else [])


@pytest.mark.parametrize(
    ("is_shutting_down", "taken_at_s", "failures", "due_at_s"),
    [
        (False, 10, 0, 70),
        (True, 10, 0, 11),
        (True, 10, 2, 11),
        (True, None, 1, 0),
        (True, 10, 3, 70),
    ],
)
def test_sync_rounds_are_due_early_when_the_source_node_is_shutting_down(
    is_shutting_down, taken_at_s, failures, due_at_s
):
    """A holder that keeps failing has its back-off, or it would be replaced within seconds."""
    node = SimpleNamespace(info=SimpleNamespace(awaits_last_snapshots=is_shutting_down))
    view = SimpleNamespace(observed=SimpleNamespace(nodes={node_id(1): node}))
    holder = HolderHealth(taken_at_s, failures=failures, due_at_s=70)
    assert find_due_time(view, GROUP, holder) == due_at_s


def test_failures_of_the_source_do_not_delay_the_retries_after_a_refusal():
    """A pool that was full has failed many rounds before its holder gets the first large one."""
    assert choose_retry_delay_s(HolderHealth(failures=9), 15.0) == 15.0
    assert choose_retry_delay_s(HolderHealth(failures=10, holder_failures=1), 15.0) == 2.0
    assert choose_retry_delay_s(HolderHealth(failures=30, holder_failures=20), 15.0) == 300.0
