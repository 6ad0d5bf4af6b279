"""Weekly verifications, and what the leader does once it has found damage in a target."""

import asyncio
from dataclasses import replace

import pytest

from dray.errors import DrayError, FailedPrecondition
from dray.restic.failures import Failure, build_error
from dray.restic.location import LocationKind
from dray.scheduler.features.volumes.backups import loop
from dray.scheduler.features.volumes.core.problems import list_backup_symptoms
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.interface import Put
from tests.contract.client.rig import DEADLINE_S
from tests.contract.client.test_volume_backup_and_restore import DATA, LATEST, drain, shop

WEEK_S = 7 * 86_400


@pytest.fixture(autouse=True)
def _no_polls(monkeypatch):
    """Let the schedule start nothing, unless a test asks for it."""
    monkeypatch.setattr(loop, "POLL_INTERVAL_S", 3_600.0)


def fail_reads(nodes, failure=Failure.DAMAGED, name="shop_data", repair_error=None):
    """Fail each read of a volume's backups, until a repair succeeds."""

    async def before(job):
        if job.repair and repair_error:
            raise repair_error
        if job.repair:
            del nodes.before
        if job.restore or (job.verify and job.verify.sources[0].name == name):
            raise build_error(failure, "pack 1", job.url, LocationKind.S3)

    nodes.before = before


def list_jobs(nodes):
    """Return and forget the kinds of the jobs so far, without the listings."""
    kinds = ("back_up", "verify", "repair", "restore")
    jobs, nodes.jobs = nodes.jobs, []
    return [kind for _, job in jobs for kind in kinds if getattr(job, kind)]


def list_damage(made):
    """Return the subjects of the problems about damage."""
    symptoms = list_backup_symptoms(made.first.mirror.snapshot, 0.0)
    return [symptom.problem.subject for symptom in symptoms if symptom.topic == "damage"]


async def wait_until(made, holds):
    """Wait for a condition of the stored state."""
    mirror = made.first.mirror
    async with asyncio.timeout(DEADLINE_S):
        while not holds(mirror.snapshot):
            await mirror.wait_changed(mirror.snapshot.revision)


async def find_damage(root, nodes, **options):
    """Back up both volumes, at first as 00000001 and 00000002, and fail a verification of data."""
    await drain(root.back_up_volume("shop", "data"))
    fail_reads(nodes, **options)
    with pytest.raises(DrayError):
        await drain(root.verify_backup("shop", "data"))
    list_jobs(nodes)


async def test_the_backup_after_damage_follows_a_repair_and_is_read_back():
    """The repair also shows that the other volume is affected; its old backup stays marked."""
    async with shop() as (made, root, nodes):
        await find_damage(root, nodes)
        assert list_damage(made) == ["backup target s3", "shop/data"]
        nodes.damaged_ids = ["00000002"]
        await drain(root.back_up_volume("shop", "data"))
        assert list_jobs(nodes)[:4] == ["repair", "back_up", "verify", "verify"]
        assert list_damage(made) == []
        listed = (await root.list_backups("shop")).backups
        assert [backup.backup_id for backup in listed if backup.is_damaged] == ["00000002"]
        await drain(root.back_up_volume("shop", "data"))
        assert list_jobs(nodes) == ["back_up"]


async def test_a_target_that_cannot_be_repaired_fails_the_backup_with_the_next_step():
    """That backup is not announced, and a restore by time skips it."""
    async with shop() as (made, root, nodes):
        await drain(root.back_up_volume("shop", "data"))
        await find_damage(root, nodes, repair_error=FailedPrecondition("no", hint="add a target"))
        with pytest.raises(DrayError, match="add a target"):  # noqa: PT012
            async for response in root.back_up_volume("shop", "data"):
                assert response.saved is None
        assert list_damage(made) == ["backup target s3", "shop/data"]
        del nodes.before
        await made.assign({2: []})
        list_jobs(nodes)
        plan = (await drain(root.restore_volume("shop", "data", LATEST)))[0]
        assert (plan.backup.backup_id, "is damaged" in plan.backup.warning) == ("00000001", True)
        assert list_jobs(nodes) == ["back_up", "verify", "restore"]  # the replaced data is whole


async def test_a_restore_that_meets_damage_reports_it():
    """As a verification does."""
    async with shop() as (made, root, nodes):
        await drain(root.back_up_volume("shop", "data"))
        await made.assign({2: []})
        fail_reads(nodes)
        with pytest.raises(DrayError, match="damaged"):
            await drain(root.restore_volume("shop", "data", LATEST))
        assert list_damage(made) == ["backup target s3", "shop/data"]


async def test_a_network_error_is_no_damage_and_does_not_hide_it():
    """After one, the volume's next backup is still read back."""
    async with shop() as (made, root, nodes):
        await find_damage(root, nodes, failure=Failure.UNREACHABLE)
        assert list_damage(made) == []
        await find_damage(root, nodes)
        fail_reads(nodes, Failure.STALLED)
        with pytest.raises(DrayError, match="stalled"):
            await drain(root.verify_backup("shop", "data"))
        assert "shop/data" in list_damage(made)


async def test_a_leader_repairs_stored_damage_and_reports_the_volumes_that_share_it(monkeypatch):
    """It needs nothing from the leader that found it."""
    monkeypatch.setattr(loop, "POLL_INTERVAL_S", 0.01)
    async with shop() as (made, root, nodes):
        await drain(root.back_up_volume("shop", "data"))
        nodes.damaged_ids = ["00000002"]
        target = replace(made.first.mirror.snapshot.backup_targets["s3"], damage="pack 1")
        await made.write(Put(keys.backup_target_key("s3"), encode(target)))
        await wait_until(made, lambda state: state.backup_targets["s3"].repairs.succeeded_unix_s)
        assert list_damage(made) == ["shop/wal"]


async def test_backups_are_read_weekly_by_default_and_no_backup_waits_for_that(monkeypatch):
    """No container is started, and an old status does not make it due at once."""
    monkeypatch.setattr(loop, "POLL_INTERVAL_S", 0.01)
    async with shop("@hourly") as (made, root, nodes):
        await drain(root.back_up_volume("shop", "data"))
        status = made.first.mirror.snapshot.backup_statuses[DATA]
        old = replace(status, since_unix_s=1.0, weekly_since_unix_s=0.0)
        await made.write(Put(keys.backup_status_key("shop", "shop_data"), encode(old)))
        await wait_until(made, lambda state: state.backup_statuses[DATA].weekly_since_unix_s > 1)
        may_end = asyncio.Event()

        async def hold(job):
            if job.verify:
                assert job.verify.task_id is None
                await may_end.wait()

        nodes.before = hold
        made.first.clock.ahead_s += WEEK_S
        await nodes.wait_for(lambda: any(job.verify for _, job in nodes.jobs))
        count = nodes.count
        made.first.clock.ahead_s += 3_600
        await nodes.wait_for(lambda: nodes.count > count)
        assert list_jobs(nodes).count("verify") == 1
        may_end.set()
        await wait_until(
            made, lambda state: all(s.verified_backup_id for s in state.backup_statuses.values())
        )
