"""An operation is stored once, even if its commit is sent twice."""

from __future__ import annotations

import random
from types import SimpleNamespace

import pytest

from dray.scheduler.features.volumes.core.operations import Kind, VolumeBusy
from dray.scheduler.features.volumes.runner import Runner
from dray.scheduler.store.core.volume_records import VolumeOperation
from tests.unit.scheduler.features.volumes.operation_builders import DATA, POOLED, store


class SlowTerm:
    """Applies each commit but reports a conflict, as etcd does for one that is sent again."""

    def __init__(self):
        self.environment = SimpleNamespace(random_bytes=random.Random(1).randbytes)
        self.pins = [POOLED]

    async def commit_pins(self, build):
        """Build the change before and after it is applied."""
        for _ in range(2):
            self.pins += build(SimpleNamespace(snapshot=store(*self.pins)))[0]


async def test_a_retried_start_is_stored_once_and_a_second_start_is_refused():
    """But with another one."""
    term = SlowTerm()
    runner, backup = Runner(term, {}), VolumeOperation(kind=Kind.BACKUP)
    operation_id = await runner.start([DATA], backup)
    assert [pin.operation.operation_id for pin in term.pins[1:]] == [operation_id]
    with pytest.raises(VolumeBusy):
        await runner.start([DATA], backup)
