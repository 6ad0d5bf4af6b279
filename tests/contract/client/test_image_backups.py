"""Images that no registry has are saved with the cluster's state, and return from its target."""

from __future__ import annotations

from contextlib import asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dray.cluster.backup_jobs import BackupReport, StoredSnapshot
from dray.errors import FailedPrecondition, NotFound, Unavailable
from dray.images import project_image_name
from dray.model import Confinement, ImageOptions, ServiceKey
from dray.restic.failures import Failure, build_error
from dray.restic.location import LocationKind
from dray.scheduler.features.images.lost_builds import find_lost_builds
from dray.scheduler.features.volumes.backups.loop import BackupLoop
from dray.scheduler.features.volumes.core.backups import images as catalog
from dray.scheduler.features.volumes.core.backups.catalog import tag_cluster_backup
from dray.scheduler.features.volumes.core.problems import list_backup_symptoms
from dray.scheduler.nodes.images import ImagePuller
from dray.views import BackupCredentials, BackupTargetSpec, DataInventory, ImageInfo, RunHistory
from tests.contract.client.rig import FakeRelay, cluster, project_of
from tests.contract.sync.rig import FENCE
from tests.support.builders import a_container, a_node, a_service, node_id

OLD, NEW, API = (f"{name}:dray-{digit * 12}" for name, digit in ("w1", "w2", "a3"))
WEB = ServiceKey("shop", "web")


class Shop:
    """A project on two nodes, whose images and repository are kept in memory."""

    def __init__(self, made, client):
        self.made, self.client, self.backups = made, client, made.first.volumes.backups
        self.images = {node_id(1): set(), node_id(2): {OLD, NEW, API}}
        self.snapshots, self.jobs, self.broken = [], [], set()
        self.read_errors, self.damaged_ids = {}, ()

    @asynccontextmanager
    async def open(self, node, request):
        """Respond for a node."""
        if query := request.inspect_images:
            held = (i for i, one in enumerate(query.images) if one.reference in self.images[node])
            yield FakeRelay([ImageInfo(index=i, image_id="sha256:1") for i in held], request)
            return
        if request.inspect_data:
            yield FakeRelay([DataInventory()], request)
            return
        job, reports = request.backup, [BackupReport(summary="done", damaged_ids=self.damaged_ids)]
        self.jobs.append(job)
        if "target" in self.broken or (job.save_image and job.save_image.name in self.broken):
            raise FailedPrecondition("s3://bucket is broken")
        if job.query:
            found = (item for item in self.snapshots if set(job.query.tags) <= set(item.tags))
            reports = [BackupReport(snapshots=tuple(found))]
        if job.save_image:
            assert job.save_image.name in self.images[node]
            name, now_s = job.save_image.name, self.made.clock.unix_s()
            self.snapshots.append(StoredSnapshot(name, now_s, tags=job.save_image.tags))
        if job.verify and (error := self.read_errors.get(job.verify.sources[0].snapshot_id)):
            raise error
        if job.load_image:
            if error := self.read_errors.get(job.load_image.snapshot_id):
                raise error
            self.images[node].add(job.load_image.name)
        yield FakeRelay(reports, request)

    @property
    def state(self):
        """The stored state."""
        return self.made.first.mirror.snapshot

    async def deploy(self, **images):
        """Apply services with these images."""
        services = (
            a_service(name, container=replace(a_container(), image=ImageOptions(image)))
            for name, image in images.items()
        )
        await self.client.apply_project(project_of(*services))

    async def save(self):
        """Save the images, and return those that the target has."""
        await self.backups.images.save(self.state.backup_targets["s3"], lambda _: None)
        return sorted(item.snapshot_id for item in self.snapshots)

    async def fetch(self, record):
        """Bring an image to the first node."""
        await ImagePuller(self.made.first.environment, None).fetch(node_id(1), record)


@asynccontextmanager
async def deployed():
    """Deploy two builds of `web`, one of `api`, and an image of a registry."""
    async with cluster() as made, made.client() as client:
        shop = Shop(made, client)
        made.first.relays.open = shop.open
        await made.register(replace(a_node(1), is_manager=True), a_node(2))
        made.lead()
        shop.backups.results.fence = FENCE
        spec, credentials = BackupTargetSpec("s3://bucket"), BackupCredentials("correct horse 7")
        async for _ in client.set_backup_target("s3", spec, credentials):
            continue
        for image in (OLD, NEW):
            await shop.deploy(web=image, api=API, db="postgres:18")
        yield shop


async def test_each_build_is_saved_once_from_a_node_that_has_it():
    """That includes the one for a rollback. Afterwards, a backup only lists the repository."""
    async with deployed() as shop:
        assert await shop.save() == [API, OLD, NEW]
        shop.jobs.clear()
        assert await shop.save() == [API, OLD, NEW]
        assert [bool(job.query) for job in shop.jobs] == [True]


async def test_an_image_that_is_not_saved_is_a_problem_and_stops_no_other():
    """An older revision whose image is gone is no problem."""
    async with deployed() as shop:
        shop.broken, shop.images[node_id(2)] = {API}, {NEW, API}
        with pytest.raises(
            FailedPrecondition, match=r"^the image of shop/api: s3://bucket is broken$"
        ):
            await shop.save()
        assert [item.snapshot_id for item in shop.snapshots] == [NEW]
        [symptom] = list_backup_symptoms(shop.state, shop.made.clock.unix_s())
        assert symptom.problem.message.startswith("images were not saved: ")
        assert "failed: the image of shop/api" in symptom.problem.message
        shop.broken, shop.images[node_id(2)] = set(), set()
        with pytest.raises(FailedPrecondition, match=r"^the image of shop/api is on no ready node"):
            await shop.save()
        shop.images[node_id(1)] = {API}
        assert await shop.save() == [API, NEW]
        assert not list(list_backup_symptoms(shop.state, shop.made.clock.unix_s()))


async def test_a_damaged_image_is_saved_again_once_its_target_is_repaired():
    """Before that, restic would reuse the damaged data."""
    async with deployed() as shop:
        await shop.save()
        target, results = shop.state.backup_targets["s3"], shop.backups.results
        await results.record_damage(target, "a pack is missing", NEW)
        with pytest.raises(FailedPrecondition, match="repaired first"):
            await shop.save()
        await results.record_repair(target, 100.0, [NEW])
        assert await shop.save() == [API, OLD, NEW, NEW]


async def test_current_images_are_read_once_a_week_and_damage_is_stored():
    """A retry reads only what could not be read."""
    async with deployed() as shop:
        await shop.save()
        week_ago_s = shop.made.clock.unix_s() - catalog.READ_INTERVAL_S
        shop.snapshots = [replace(item, unix_s=week_ago_s) for item in shop.snapshots]
        shop.snapshots.append(replace(shop.snapshots[-1], snapshot_id="new", unix_s=1e12))
        await shop.backups.results.record_image_backup(shop.state.backup_targets["s3"], week_ago_s)

        async def list_read(error):
            shop.jobs, shop.read_errors = [], {NEW: error}
            with pytest.raises(FailedPrecondition, match="the image of shop/web"):
                await shop.save()
            return sorted(job.verify.sources[0].snapshot_id for job in shop.jobs if job.verify)

        assert await list_read(Unavailable("no route")) == [API, NEW]
        assert not shop.state.backup_targets["s3"].damage
        damage = build_error(Failure.DAMAGED, "wrong data", "s3://bucket", LocationKind.S3)
        assert await list_read(damage) == [NEW]
        assert shop.state.backup_targets["s3"].damaged_backup_ids == (NEW,)


async def test_images_are_due_after_each_backup_of_the_state_and_after_a_failure():
    """In between, nothing runs."""
    async with deployed() as shop:
        target = shop.state.backup_targets["s3"]
        assert not catalog.are_images_due(target, 100.0)
        await shop.backups.results.record_cluster_backup(target, 100.0)
        assert catalog.are_images_due(shop.state.backup_targets["s3"], 101.0)
        await shop.save()
        assert not catalog.are_images_due(shop.state.backup_targets["s3"], 1e9)
        failed = replace(target, image_backups=RunHistory(0.0, 100.0, 1, "broken"))
        assert [catalog.are_images_due(failed, now_s) for now_s in (159.0, 160.0)] == [False, True]


async def test_an_image_that_no_node_has_returns_from_the_target_for_its_project_only():
    """A revert counts on it too. A tenant that names the same build gets nothing."""
    async with deployed() as shop:
        await shop.save()
        shop.images[node_id(2)] = set()
        record, older = shop.state.services[WEB], shop.state.service_revision(WEB, 1)
        assert await find_lost_builds(shop.made.first.environment, [older]) == []
        tenants = replace(record, project="other", confinement=Confinement(has_project_image=True))
        assert tenants.local_image_names == (project_image_name("other", NEW),)
        with pytest.raises(NotFound):
            await shop.fetch(tenants)
        await shop.fetch(record)
        assert shop.images[node_id(1)] == {NEW}


async def test_a_target_that_cannot_be_read_is_no_proof_that_an_image_is_lost():
    """The message is for tenants too, so it lacks the target's location."""
    async with deployed() as shop:
        shop.images[node_id(2)], shop.broken = set(), {"target"}
        record = shop.state.services[WEB]
        assert await find_lost_builds(shop.made.first.environment, [record]) is None
        with pytest.raises(Unavailable, match="cannot load it from backup target s3") as caught:
            await shop.fetch(record)
        assert "bucket" not in str(caught.value)


async def test_an_image_expires_with_the_last_backup_that_names_it():
    """Neither the present state's images expire, nor any when only a volume's backup does."""
    async with deployed() as shop:
        await shop.save()
        tags = tag_cluster_backup(shop.state.cluster)
        first = StoredSnapshot("first", tags=(*tags, *catalog.tag_needed_images(shop.state)))
        later = replace(shop.state, revisions={})
        second = StoredSnapshot("second", tags=(*tags, *catalog.tag_needed_images(later)))
        empty = replace(later, services={})

        def list_unneeded(kept, state):
            return [
                one.snapshot_id for one in catalog.find_unneeded_images(shop.snapshots, kept, state)
            ]

        assert list_unneeded([first, second], empty) == []
        assert list_unneeded([second], empty) == list_unneeded([], later) == [OLD]
        shop.snapshots.append(StoredSnapshot("gone", tags=(*shop.snapshots[0].tags[:3], "image=x")))
        job = await shop.backups.repositories.prepare_job(shop.state.backup_targets["s3"])
        node, backups = shop.state.nodes[node_id(1)], [first, second, StoredSnapshot("volume")]
        assert await shop.backups.images.list_expired(node, job, backups, ["volume"]) == []
        assert await shop.backups.images.list_expired(node, job, backups, ["first"]) == ["gone"]
        assert not any(tag.startswith(("cluster=", "project=")) for tag in shop.snapshots[0].tags)


async def test_what_a_repair_has_left_damaged_is_saved_at_once_and_is_a_problem_until_then():
    """Neither a failure nor a run that began before the repair ends the problem."""
    async with deployed() as shop:
        await shop.save()
        backups, results, now_s = shop.backups, shop.backups.results, shop.made.clock.unix_s()
        shop.snapshots.append(StoredSnapshot("state", tags=tag_cluster_backup(shop.state.cluster)))
        await results.record_damage(shop.state.backup_targets["s3"], "a pack is missing", "")
        before = shop.state.backup_targets["s3"]
        assert "dray repairs it" in (await shop.client.list_backup_targets()).targets[0].problem
        shop.damaged_ids = (NEW, "state")
        await backups.repairs.repair(before, lambda _: None)

        def list_damage():
            symptoms = list_backup_symptoms(shop.state, now_s)
            return [symptom.problem.cause for symptom in symptoms if symptom.topic == "damage"]

        await results.record_cluster_backup(before, now_s)
        await results.record_image_backup(before, now_s)
        target = shop.state.backup_targets["s3"]
        assert "run `dray backup-target save-state s3`" in list_damage()[0]
        daily = replace(target, spec=replace(target.spec, cluster_schedule="@daily"))
        schedule = BackupLoop(backups, SimpleNamespace(back_up=print), None)
        due = schedule._list_due_runs(replace(shop.state, backup_targets={"s3": daily}))
        assert [run.name[0] for run in due] == ["cluster backup", "image backup"]
        await results.record_cluster_backup(target, now_s)
        shop.broken = {NEW}
        with pytest.raises(FailedPrecondition):
            await shop.save()
        assert list_damage() == ["an image has lost data; dray saves it again"]
        shop.broken = set()
        assert (await shop.save()).count(NEW) == 2
        assert list_damage() == []


async def test_a_damaged_image_that_no_node_has_stays_a_problem_and_asks_for_a_build():
    """A repair cannot bring it back."""
    async with deployed() as shop:
        await shop.save()
        shop.images[node_id(2)], shop.damaged_ids = set(), (NEW,)
        shop.read_errors = {NEW: build_error(Failure.DAMAGED, "x", "s3://b", LocationKind.S3)}
        with pytest.raises(Unavailable, match="is damaged, so build and deploy it again"):
            await shop.fetch(shop.state.services[WEB])
        await shop.backups.repairs.repair(shop.state.backup_targets["s3"], lambda _: None)
        with pytest.raises(FailedPrecondition, match="shop/web is on no ready node"):
            await shop.save()
        assert shop.state.backup_targets["s3"].lacks_images
