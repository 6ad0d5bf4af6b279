"""A sync has nodes build what a commit has changed, and deploys the results."""

import asyncio
import contextlib
import json
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from dray.errors import FailedPrecondition, ResourceExhausted, Unavailable, Unimplemented
from dray.images import is_sent, project_image_name
from dray.model import Availability, Platform, ServiceKey
from dray.scheduler.features.images.cleanup import ImageCleanup
from dray.scheduler.features.images.feature import ImageHandlers
from dray.scheduler.features.sync.core.status import list_sync_symptoms
from dray.scheduler.features.sync.worker import SyncWorker
from dray.scheduler.features.volumes.core.backups.images import list_needed_images
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import backup_target_key, build_log_key, volume_key
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.volume_records import BackupTargetRecord
from dray.scheduler.store.interface import Put
from dray.views import BackupTargetSpec, BuildState, ImageInfo, Role, SyncState, User
from tests.contract.client.rig import DEADLINE_S, FakeRelay
from tests.contract.sync.rig import sync_rig
from tests.support.builders import a_node, node_id
from tests.support.fakes.build_node import FakeBuildRelay

pytestmark = pytest.mark.usefixtures("loader_in_thread")
DIGEST = "sha256:" + "a" * 64


class Nodes:
    """Nodes that build, and that report the images which they have built."""

    def __init__(self):
        self.builds, self.images, self.registry, self.errors = [], set(), set(), {}
        self.gate, self.started, self.is_silent = None, asyncio.Queue(), False

    @contextlib.asynccontextmanager
    async def open(self, node, request):
        """Yield a relay."""
        if request.build is not None:
            self.builds.append(
                (node, FakeBuildRelay(request.build, self.errors.get(node), self.gate))
            )
            self.started.put_nowait(node)
            relay = self.builds[-1][1]
            yield relay
            self.images.update([r.image.reference async for r in relay.output() if r.image])
        elif self.is_silent:
            raise Unavailable("the node has no stream")
        elif query := request.inspect_images or getattr(request.project_images, "query", None):
            known = self.registry if query.in_registry else self.images
            found = ImageInfo(image_id=DIGEST, digests=(DIGEST,))
            images = (found if image.reference in known else ImageInfo() for image in query.images)
            yield FakeRelay([replace(one, index=i) for i, one in enumerate(images)], request)
        else:
            yield FakeRelay([], request)

    def take_built(self):
        """Return the services that were built since the last call."""
        builds, self.builds = self.builds, []
        return sorted(name for _, relay in builds for name in relay.order.services)


@contextlib.asynccontextmanager
async def build_rig(remote, count=1):
    """Give a sync rig with ready nodes."""
    async with sync_rig(remote) as rig:
        await rig.made.register(*(a_node(number) for number in range(1, count + 1)))
        rig.made.lead()
        nodes = Nodes()
        rig.made.first.relays.open = nodes.open
        yield rig, nodes


def project(**services):
    """Return a Compose file whose services converge at once."""
    idle = {name: {**service, "deploy": {"replicas": 0}} for name, service in services.items()}
    return {"compose.yaml": json.dumps({"services": idle})}


WEB = {**project(web={"build": "web"}), "web/Dockerfile": "FROM scratch", "web/app": "1"}


async def test_a_commit_rebuilds_only_the_images_whose_inputs_have_changed(remote):
    """The context after `.dockerignore`, the arguments and the bases count."""
    services = {
        "base": {"build": "base", "image": "base"},
        "web": {"build": "web"},
        "api": {"build": {"context": "api", "args": {"V": "${V}"}}},
    }
    files = {f"{name}/Dockerfile": "FROM scratch" for name in services}
    files |= {"web/Dockerfile": "FROM base", "web/.dockerignore": "*.md", ".env": "V=1"}
    async with build_rig(remote) as (rig, nodes):
        assert (await rig.add(project(**services) | files)).state is SyncState.SYNCED
        assert nodes.take_built() == ["api", "base", "web"]
        assert all(map(is_sent, rig.images.values()))
        for change, built in (
            ({"web/README.md": "text"}, []),
            ({"web/app": "2"}, ["web"]),
            ({".env": "V=2"}, ["api"]),
            ({"base/lib": "2"}, ["base", "web"]),
        ):
            before = dict(rig.snapshot.services)
            sync = await rig.push(change)
            assert (sync.state, sync.commit) == (SyncState.SYNCED, sync.head_commit)
            changed = {k: new for k, new in rig.snapshot.services.items() if new != before[k]}
            assert nodes.take_built() == sorted(key.service for key in changed) == built
            assert all(record.git_commit == sync.commit for record in changed.values())


async def test_the_node_gets_the_context_as_a_checkout_has_it(remote):
    """Neither the loader's budget nor git's export attributes apply; LFS fails the build."""
    files = {"web/big": "x" * 2_100_000, "web/.gitattributes": "big export-ignore"}
    async with build_rig(remote) as (rig, nodes):
        await rig.add(WEB | files | {"web/link": Path("app"), "other": ""})
        sent = nodes.builds[0][1].read_files()
        assert sent == {k: v.encode() for k, v in (WEB | files).items() if k.startswith("web/")}
        sync = await rig.push({"web/model": "version https://git-lfs.github.com/spec/v1\n"})
        assert "web/model in the build's context is stored in Git LFS" in sync.problems[0]


async def test_a_failed_build_changes_nothing_and_is_repeated_only_on_request(remote):
    """It is a problem at once, and its log outlives the leader but not the sync."""
    async with build_rig(remote) as (rig, nodes):
        await rig.add(WEB)
        images, nodes.errors[node_id(1)] = rig.images, FailedPrecondition("building web failed")
        sync = await rig.push({"web/app": "2"})
        assert (sync.state, sync.build.state) == (SyncState.ERROR, BuildState.FAILED)
        assert rig.images == images
        symptoms = list_sync_symptoms(rig.made.first.app.states.current())
        assert min(symptom.grace_s for symptom in symptoms) == 0
        nodes.take_built()
        worker = SyncWorker(rig.context, "shop", None)
        await worker._poll(rig.snapshot.syncs["shop"])  # as a new leader does
        assert (nodes.take_built(), (await rig.wait()).problems) == ([], sync.problems)
        log = await rig.client.get_build_log("shop")
        assert "building shop-web for web\n" in log.text
        assert (await rig.client.get_build_log("shop", log.cursor)).text == ""
        nodes.errors.clear()
        assert (await rig.run()).state is SyncState.SYNCED
        await rig.client.set_sync("shop", replace(sync.spec, interval_s=60.0), replace=True)
        await rig.wait()
        assert "built web" in (await rig.client.get_build_log("shop")).text
        await rig.client.remove_sync("shop")
        assert (await rig.made.writer.get(build_log_key("shop"))).item is None


async def test_a_newer_commit_cancels_a_build_and_a_new_leader_repeats_it(remote):
    """Only the last commit is released, and its image is safe from the clean-up until then."""
    async with build_rig(remote) as (rig, nodes), asyncio.timeout(DEADLINE_S):
        await rig.add(WEB)
        nodes.gate, nodes.started = asyncio.Event(), asyncio.Queue()
        for version in "23":
            commit = await rig.commit({"web/app": version})
            await rig.client.run_sync("shop")
            await nodes.started.get()
        log = await rig.client.get_build_log("shop")
        assert (log.build.state, log.build.commit) == (BuildState.RUNNING, commit)
        assert commit[:8] in log.text
        cleanup = ImageCleanup(rig.made.first.environment, 80)
        rig.made.first.app.get(ImageHandlers).cleanup = cleanup
        await rig.begin_term()
        await nodes.started.get()
        nodes.gate.set()
        assert (await rig.wait()).commit == commit
        assert rig.snapshot.services[ServiceKey("shop", "web")].revision == 2
        assert rig.images["web"] in cleanup._uploads


async def test_a_lost_old_or_full_node_is_passed_over_and_the_next_one_stays_warm(remote):
    """If all nodes are lost, that is no failed build."""
    async with build_rig(remote, 4) as (rig, nodes):
        errors = (Unavailable("lost"), Unimplemented("old"), ResourceExhausted("full"))
        nodes.errors = {node_id(number): error for number, error in enumerate(errors, start=1)}
        assert (await rig.add(WEB)).state is SyncState.SYNCED
        nodes.take_built()
        await rig.push({"web/app": "2"})
        assert [node for node, _ in nodes.builds] == [node_id(4)]
        nodes.errors = dict.fromkeys(map(node_id, range(1, 5)), errors[0])
        sync = await rig.push({"web/app": "3"})
        assert (sync.state, sync.build.state) == (SyncState.ERROR, BuildState.CANCELLED)


async def test_a_deployed_image_is_built_again_only_if_all_nodes_lack_it(remote):
    """That needs no commit. A silent node may have it."""
    async with build_rig(remote) as (rig, nodes):
        await rig.add(WEB | {"compose.yaml": "services: {web: {build: web}}"})
        nodes.take_built()
        await rig.run()
        nodes.images.clear()
        nodes.is_silent = True
        await rig.run()
        assert nodes.take_built() == []
        nodes.is_silent = False
        await rig.run()
        assert nodes.take_built() == ["web"]


async def test_the_lost_image_of_a_job_is_built_for_its_run_or_by_force(remote):
    """The job itself has no task that could wait for it."""
    job = "services: {web: {build: web, x-dray: {schedule: never}}}"
    async with build_rig(remote) as (rig, nodes):
        await rig.add(WEB | {"compose.yaml": job})
        for force in (True, False):
            nodes.images.clear()
            nodes.take_built()
            if not force:
                await rig.client.run_service("shop", "web")
            await rig.run(force=force)
            assert nodes.take_built() == ["web"]


async def test_an_image_that_a_backup_has_is_built_again_only_by_force(remote):
    """After a restore no node has any image, and a new build may differ from the one that ran."""
    files = {"compose.yaml": "services: {web: {build: web}, db: {build: db}}", "db/Dockerfile": "#"}
    async with build_rig(remote) as (rig, nodes):
        await rig.add(WEB | files)
        target = BackupTargetRecord("s3", BackupTargetSpec("s3://bucket"))
        await rig.made.write(Put(backup_target_key("s3"), encode(target)))
        saved = {image.name for image in list_needed_images(rig.snapshot)}
        assert saved == nodes.images
        backups = SimpleNamespace(list_names=AsyncMock(return_value=saved))
        rig.made.first.environment.transfers.images.backups = backups
        nodes.images.clear()
        nodes.take_built()
        await rig.run()
        assert nodes.take_built() == []
        sync = await rig.push({"web/app": "2"})
        assert (nodes.take_built(), sync.commit) == (["web"], sync.head_commit)
        await rig.run(force=True)
        assert nodes.take_built() == ["db"]


async def test_a_revert_to_an_earlier_build_lasts_until_the_project_changes(remote):
    """A commit that reverts the change in git too needs no build."""
    async with build_rig(remote) as (rig, nodes):
        await rig.add(WEB)
        first = rig.images
        await rig.push({"web/app": "2"})
        nodes.take_built()
        await rig.client.revert_project("shop", to_release=1)
        assert (await rig.push({"README": "text"})).state is SyncState.ROLLED_BACK
        assert rig.images == first
        assert (await rig.push({"web/app": "1"})).state is SyncState.SYNCED
        assert (rig.images, nodes.take_built()) == (first, [])


async def test_a_lost_image_undoes_no_change_by_hand(remote):
    """Its release would apply all files. No commit has an orphan's image, so that is left too."""
    services = {"web": {"build": "web"}, "old": {"build": "web"}}
    async with build_rig(remote) as (rig, nodes):
        await rig.add(WEB | {"compose.yaml": json.dumps({"services": services})})
        await rig.push({"compose.yaml": "services: {web: {build: web}}"})
        nodes.images.remove(rig.images["old"])
        worker, sync = SyncWorker(rig.context, "shop", None), rig.snapshot.syncs["shop"]
        assert not await worker._has_lost_images(sync, sync.head_commit)
        nodes.images.clear()
        assert await worker._has_lost_images(sync, sync.head_commit)
        reply = await rig.client.scale_services("shop", {"web": 3})
        await rig.made.first.mirror.wait_revision(reply.revision)
        nodes.take_built()
        await rig.run()
        assert nodes.take_built() == []
        await rig.run(force=True)
        assert nodes.take_built() == ["web"]


async def test_an_image_from_ci_is_pulled_even_when_its_next_tag_is_late(remote):
    """Only `pull_policy: build` changes that."""
    web = {"build": "web", "image": "registry.test/web:1"}
    async with build_rig(remote) as (rig, nodes):
        nodes.registry.add(web["image"])
        assert "web is pulled" in " ".join((await rig.add(WEB | project(web=web))).warnings)
        assert rig.images == {"web": web["image"]}
        web["image"] = "registry.test/web:2"
        await rig.push(project(web=web))
        assert nodes.take_built() == []
        await rig.push(project(web={**web, "pull_policy": "build"}))
        assert nodes.take_built() == ["web"]
        assert is_sent(rig.images["web"])


async def test_a_tenants_sync_builds_only_with_the_allowance(remote, https):
    """Its images get the project's own names."""
    async with build_rig(remote) as (rig, nodes):
        tenant = User("ann", Role.TENANT, projects=("shop",))
        await rig.client.set_user(tenant)
        sync = await rig.add(WEB, *https, user="ann")
        assert ("--allow build" in sync.problems[0], nodes.builds) == (True, [])
        await rig.client.set_user(replace(tenant, allowed=("build",)))
        assert (await rig.run()).state is SyncState.SYNCED
        assert nodes.builds[0][1].order.has_project_images
        record = rig.snapshot.services[ServiceKey("shop", "web")]
        assert record.local_image_names == (project_image_name("shop", rig.images["web"]),)


async def test_a_build_avoids_other_platforms_drained_nodes_and_data(remote):
    """The other nodes would come first by their names."""
    async with build_rig(remote, 4) as (rig, nodes):
        made = rig.made
        await made.register(replace(a_node(2), availability=Availability.DRAIN))
        first = made.observed.nodes[node_id(1)]
        arm = replace(first, info=replace(first.info, platform=Platform("linux", "arm64")))
        made.observed = replace(made.observed, nodes={**made.observed.nodes, node_id(1): arm})
        made.lead()
        await made.write(Put(volume_key("db", "data"), encode(VolumePin("db", "data", node_id(3)))))
        await rig.add(WEB)
        assert [node for node, _ in nodes.builds] == [node_id(4)]


async def test_production_does_not_wait_for_the_build_of_a_preview(remote):
    """It takes another node, even one with data and without its cache."""
    async with build_rig(remote, 2) as (rig, nodes), asyncio.timeout(DEADLINE_S):
        pin = VolumePin("db", "data", node_id(2))
        await rig.made.write(Put(volume_key("db", "data"), encode(pin)))
        await rig.add(WEB, previews=("feature/*",))
        nodes.gate, nodes.started = asyncio.Event(), asyncio.Queue()
        await asyncio.to_thread(remote.git, "branch", "feature/a")
        await rig.client.run_sync("shop")
        assert await nodes.started.get() == node_id(1)
        nodes.gate = None
        assert (await rig.push({"web/app": "2"})).state is SyncState.SYNCED
        assert await nodes.started.get() == node_id(2)
