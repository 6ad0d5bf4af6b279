"""A round does not take a deleted volume for a plain one."""

from __future__ import annotations

import contextlib
from types import SimpleNamespace

import pytest

from dray.cluster.replication import ReplicaAction, ReplicaReport
from dray.errors import FailedPrecondition, NotFound
from dray.model import VolumeSpec
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.replication_records import VolumeReplication
from dray.scheduler.volumes.core.groups import GroupVolume, VolumeGroup
from dray.scheduler.volumes.core.health import GroupHealth
from dray.scheduler.volumes.rounds import run_round
from tests.builders import node_id

PIN = VolumePin("shop", "shop_data", node_id(1), replication=VolumeReplication(is_pooled=True))
GROUP = VolumeGroup((GroupVolume(VolumeSpec("data", "shop_data", copies=2), PIN),), {})


@pytest.mark.parametrize("exists", [True, False])
async def test_only_an_existing_volume_is_converted_again(exists):
    """A deleted one stays marked as pooled, or `volume recover` would refuse its replica."""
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
        connect=lambda _: contextlib.nullcontext(connection),
        update=update,
    )
    with pytest.raises(FailedPrecondition, match="dray volume recover shop/data"):
        await run_round(term, GROUP, node_id(2), GroupHealth(), print)
    assert states == ([VolumeReplication()] if exists else [])
