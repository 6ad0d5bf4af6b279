"""A node adopts volumes from outside the cluster, and keeps tenants away from them."""

from __future__ import annotations

import time
from dataclasses import replace

import pytest

from dray.model import AttemptState, Mount, MountKind, ProjectParts, VolumeSpec
from dray.node.runtime.core.volumes import build_adoption_labels
from dray.node.runtime.docker.core.storage import encode_companion_labels, merge_companion_labels
from dray.node.runtime.interface import VolumeRequest
from tests.support.clusters.node_agent import CLUSTER, IMAGE, Rig, a_task, an_entry
from tests.support.fakes.engine import FakeEngine
from tests.support.fakes.runtime import FakeRuntime

ENTRIES = (an_entry(mounts=(Mount(MountKind.VOLUME, "data", "/data"),)),)
PARTS = ProjectParts("shop", (), (VolumeSpec("data", "shop_data"),), ("shop_data",))
OF_TENANT = replace(PARTS, tenant_volumes=("data",))


@pytest.fixture
def rig(tmp_path):
    """Return a node."""
    engine = FakeEngine(time.time, images=[IMAGE])
    return Rig(tmp_path / "node", lambda: FakeRuntime(engine))


async def test_a_tenant_mounts_a_foreign_volume_only_after_an_admin_has(rig):
    """Its name has the prefix of the tenant's project."""
    async with rig.daemon():
        await rig.connect().ensure_volume(VolumeRequest("shop_data"))
        await rig.assign(a_task(1), entries=ENTRIES, parts=OF_TENANT)
        assert "not available to a tenant" in (await rig.reached(AttemptState.REJECTED)).reason
        for number, parts in ((2, PARTS), (3, OF_TENANT)):
            await rig.assign(a_task(number), entries=ENTRIES, parts=parts)
            await rig.reached(AttemptState.RUNNING, number)


async def test_a_tenant_mounts_its_own_volume_after_a_restart_of_the_daemon(rig):
    """Only its labels show whose it is."""
    for number in (1, 2):
        async with rig.daemon():
            await rig.assign(a_task(number), entries=ENTRIES, parts=OF_TENANT)
            assert (await rig.reached(AttemptState.RUNNING, number)).container_id


async def test_only_a_newly_adoptable_volume_triggers_a_report(rig):
    """No container is created after an upgrade, which would trigger one too."""
    async with rig.daemon() as agent:
        version = agent.volumes_changed.version
        for _ in range(2):
            agent.volume_keeping.note_assignment([replace(PARTS, adoptable_volumes=("shop_data",))])
        assert agent.volumes_changed.version == version + 1


def test_an_adoption_is_stored_under_prefixed_labels():
    """Callers of the runtime see them without the prefix."""
    labels = dict(build_adoption_labels(CLUSTER, "shop", "data"))
    companion = {"Name": "data.dray-labels", "Labels": encode_companion_labels(labels)}
    assert labels.keys().isdisjoint(companion["Labels"])
    assert merge_companion_labels([{"Name": "data"}, companion])[0]["Labels"] == labels
