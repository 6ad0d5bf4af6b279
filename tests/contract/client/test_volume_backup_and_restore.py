"""The scheduler's side of backups, with nodes that keep their snapshots in a list."""

from __future__ import annotations

import asyncio
import contextlib
import io
from contextlib import asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dray.access.identity import IdentityKind
from dray.cli.views.backups import describe_policies
from dray.cli.workflows.storage.protection_wait import wait_until_protected
from dray.client import Write
from dray.cluster.backup_jobs import (
    BackupReport,
    SavedSnapshot,
    StoredSnapshot,
)
from dray.cluster.verification import CHECKSUMS_VERIFIED, FAILED_START_KEY
from dray.errors import DrayError, FailedPrecondition, PermissionDenied
from dray.model import (
    BackupPolicy,
    ConstraintOp,
    Dependency,
    Epoch,
    Mount,
    MountKind,
    NodeCondition,
    Placement,
    PlacementConstraint,
    VolumeSpec,
)
from dray.restic.failures import Failure, build_error
from dray.restic.location import LocationKind
from dray.scheduler.features.volumes.backups import loop
from dray.scheduler.features.volumes.core.backups import history
from dray.scheduler.features.volumes.core.backups.catalog import tag_cluster_backup
from dray.scheduler.features.volumes.core.backups.first import list_unsaved_risks
from dray.scheduler.features.volumes.core.problems import (
    list_backup_symptoms,
    list_restored_symptoms,
)
from dray.scheduler.state.core.ingress.status import format_time
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.interface import Delete, Put
from dray.views import (
    BackupCredentials,
    BackupSelection,
    BackupTargetSpec,
    DataInventory,
    ProtectionChange,
    ProtectionDefaults,
    Role,
    TransferProgress,
    User,
)
from tests.contract.client.deploy_keys import CA
from tests.contract.client.rig import DEADLINE_S, FakeRelay, cluster, project_of
from tests.contract.client.task_callers import shown_by
from tests.contract.sync.rig import FENCE, run_in_background
from tests.support.builders import a_container, a_node, a_service, a_slot, a_task, node_id

PASSPHRASE = "correct horse battery"
LATEST = BackupSelection()
WEEK_S = 7 * 86_400
DATA = VolumeKey("shop", "shop_data")


@pytest.fixture(autouse=True)
def _no_polls(monkeypatch):
    """Keep the schedule from adding an expiry to the jobs of a slow test that does not want one."""
    monkeypatch.setattr(loop, "POLL_INTERVAL_S", 3_600.0)


class Nodes:
    """Runs the jobs of all nodes on one repository. `before` may raise, or change the cluster."""

    def __init__(self) -> None:
        self.snapshots, self.jobs, self.count = [], [], 0
        self.tags = ()  # that a node adds
        self.damaged_ids = []  # that a repair reports
        self.changed = asyncio.Event()

    async def before(self, job):
        """Do nothing."""

    @asynccontextmanager
    async def open(self, node, request):
        """Give the relay of a job that has ended."""
        if request.inspect_data:
            yield FakeRelay([DataInventory()], request)
            return
        if request.inspect_images:
            yield FakeRelay([], request)
            return
        job = request.backup
        self.jobs.append((node, job))
        self.changed.set()
        await self.before(job)
        yield FakeRelay(list(self._run(job)), request)

    def _run(self, job):
        if job.query:
            wanted = set(job.query.tags)
            yield BackupReport(snapshots=tuple(s for s in self.snapshots if wanted <= set(s.tags)))
        for source in job.back_up.sources if job.back_up else ():
            self.count += 1
            tags = (*source.tags, *self.tags)
            self.snapshots.append(StoredSnapshot(f"{self.count:08}", self.count, "", tags))
            yield BackupReport(saved=SavedSnapshot(source.name, self.snapshots[-1]))
        if job.expire:
            gone = job.expire.snapshot_ids
            self.snapshots = [item for item in self.snapshots if item.snapshot_id not in gone]
        if job.verify:
            yield BackupReport(summary=CHECKSUMS_VERIFIED)
        if job.repair:
            yield BackupReport(summary="it is repaired", damaged_ids=tuple(self.damaged_ids))
        if job.setup:
            yield BackupReport(summary="created")

    async def wait_for(self, holds):
        """Wait for a condition that a job brings about."""
        async with asyncio.timeout(DEADLINE_S):
            while not holds():
                self.changed.clear()
                await self.changed.wait()


async def drain(stream):
    """Return the responses of an operation."""
    return [response async for response in stream]


@asynccontextmanager
async def shop(schedule="never", depends_on=()):
    """Run shop/db with two volumes on the worker n2; n3 cannot run it. Clients call a follower."""
    mounts = (Mount(MountKind.VOLUME, "data", "/data"), Mount(MountKind.VOLUME, "wal", "/wal"))
    placement = Placement((PlacementConstraint("node.hostname", ConstraintOp.NOT_EQUAL, "n3"),))
    db = a_service("db", container=replace(a_container(), mounts=mounts), placement=placement)
    project = replace(
        project_of(replace(db, depends_on=depends_on)),
        volumes=tuple(VolumeSpec(key, f"shop_{key}") for key in ("data", "wal")),
        backups=tuple(BackupPolicy(key, "s3", schedule, keep=2) for key in ("data", "wal")),
    )
    async with cluster(2, authority=CA) as made:
        if schedule != "never":  # no full hour may pass by itself
            made.clock.ahead_s = 3_660 - made.clock.unix_s() % 3_600
        nodes = Nodes()
        made.first.relays.open = nodes.open
        await made.register(replace(a_node(1), is_manager=True), *map(a_node, (2, 3, 4)))
        made.lead()
        tls = shown_by(CA, IdentityKind.USER, "root")
        async with made.client(made.schedulers[1], tls=tls) as root:
            warnings = (await root.apply_project(project)).header.warnings
            assert "there is no backup target s3" in warnings[0]
            spec, credentials = BackupTargetSpec("s3://bucket"), BackupCredentials(PASSPHRASE)
            await drain(root.set_backup_target("s3", spec, credentials))
            pins = [
                VolumePin("shop", name, node_id(2), 5, True) for name in ("shop_data", "shop_wal")
            ]
            await made.write(*(Put(keys.volume_key("shop", p.volume), encode(p)) for p in pins))
            await made.assign(
                {1: [a_task(9, a_slot(1, "x", "other"))], 2: [a_task(1, a_slot(1, "db"))]}
            )
            loops = made.first.volumes.begin_term(FENCE, Epoch(1, 1))
            async with (
                run_in_background(loops["volume backups"]()),
                run_in_background(loops["volume operations"]()),
            ):
                yield made, root, nodes


def lose_node(made, number):
    """Let the leader hold a node to be down."""
    observed = dict(made.observed.nodes)
    observed[node_id(number)] = replace(observed[node_id(number)], condition=NodeCondition.DOWN)
    made.observed = replace(made.observed, nodes=observed)
    made.lead()


async def test_only_backup_jobs_on_managers_get_the_passphrase_and_etcd_never_has_it():
    """It opens the cluster's keys. Nor is it readable in the store."""
    async with shop() as (made, root, nodes):
        await drain(root.back_up_volume("shop", "data"))
        assert [(node, job.credentials.passphrase == PASSPHRASE) for node, job in nodes.jobs] == [
            (node_id(1), True),
            (node_id(2), False),
        ]
        items = (await made.writer.list(keys.KEY_ROOT)).items
        assert not any(PASSPHRASE.encode() in item.value for item in items)


async def test_the_volumes_of_a_lost_node_are_restored_on_one_suitable_node():
    """Each plan is made before any restore, as the command does."""
    async with shop() as (made, root, _):
        saved = await drain(root.back_up_volume("shop", "wal"))
        assert {item.saved.backup.volume for item in saved if item.saved} == {"data", "wal"}
        with pytest.raises(DrayError, match="shop/db uses the volume"):
            await drain(root.restore_volume("shop", "data", LATEST, node="n4"))
        lose_node(made, 2)
        with pytest.raises(DrayError, match="could not start after the restore"):
            await drain(root.restore_volume("shop", "data", LATEST, node="n3"))
        for name in ("data", "wal"):
            [plan] = await drain(root.restore_volume("shop", name, LATEST, Write(dry_run=True)))
            assert (plan.node, plan.previous_node, plan.is_previous_node_lost) == ("n4", "n2", True)
        last = (await drain(root.restore_volume("shop", "data", LATEST, node="n1")))[-1]
        assert "lost with n2: `dray volume restore shop/wal --at latest`" in last.header.warnings[0]
        assert (await drain(root.restore_volume("shop", "wal", LATEST)))[0].node == "n1"
        pin = made.first.mirror.snapshot.volume_pins[DATA]
        assert (pin.node_id, pin.is_made, pin.stale_copies[0].node_id) == (
            node_id(1),
            True,
            node_id(2),
        )


async def test_status_names_the_command_that_follows_a_restore():
    """The services had to be stopped for it."""
    async with shop() as (made, root, _):
        await drain(root.back_up_volume("shop", "data"))
        await root.scale_services("shop", {"db": 0}, is_stop=True)
        await made.assign({2: []})
        assert not list(list_restored_symptoms(made.first.mirror.snapshot))
        await drain(root.restore_volume("shop", "data", LATEST))
        (warning,) = list_restored_symptoms(made.first.mirror.snapshot)
        assert (warning.is_warning, warning.problem.next_step) == (True, "dray start -p shop")


@pytest.mark.parametrize("step", ["back_up", "restore"])
async def test_a_failed_restore_leaves_the_volume_where_it_was(step):
    """If the present data cannot be saved, nothing is replaced."""
    async with shop() as (made, root, nodes):
        await drain(root.back_up_volume("shop", "data"))
        await made.assign({2: []})

        async def fail(job):
            if getattr(job, step):
                raise FailedPrecondition("the disk is full")

        nodes.before = fail
        with pytest.raises(DrayError, match="the disk is full"):
            await drain(root.restore_volume("shop", "data", LATEST, node="n4"))
        assert getattr(nodes.jobs[-1][1], step)
        assert made.first.mirror.snapshot.volume_pins[DATA].node_id == node_id(2)


async def test_a_restore_fails_and_keeps_the_pin_if_the_service_starts_meanwhile():
    """Otherwise what it writes would end up in a stale copy."""
    async with shop() as (made, root, nodes):
        await drain(root.back_up_volume("shop", "data"))
        await made.assign({2: []})

        async def start(job):
            if job.restore:
                await made.assign({2: [a_task(2, a_slot(1, "db"))]})
                with pytest.raises(DrayError, match="shop/data is busy: restore"):
                    await drain(root.back_up_volume("shop", "wal"))

        nodes.before = start
        with pytest.raises(DrayError, match="shop/db has started on the volume meanwhile"):
            await drain(root.restore_volume("shop", "data", LATEST, node="n4"))
        assert made.first.mirror.snapshot.volume_pins[DATA].node_id == node_id(2)


async def test_a_failed_verification_is_recorded():
    """The volume shows its cause."""
    async with shop() as (_, root, nodes):

        async def refuse(job):
            if job.verify:
                raise FailedPrecondition("not verified")

        await drain(root.back_up_volume("shop", "data"))
        nodes.before = refuse
        with pytest.raises(DrayError, match="not verified"):
            await drain(root.verify_backup("shop", "data"))
        volume = (await root.list_protected_volumes()).volumes[0]
        assert "not verified" in volume.verifications.problem


@pytest.mark.parametrize("depends_on", [(), (Dependency("etcd", required=False),)])
async def test_a_failed_start_is_no_fault_of_the_backup_if_the_service_needs_others(depends_on):
    """Without a running service, only the checksums are checked; that result replaces the last."""
    async with shop(depends_on=depends_on) as (made, root, nodes):

        async def fail_to_start(job):
            if job.verify and job.verify.task_id:
                raise FailedPrecondition("it exited", context={FAILED_START_KEY: "shop/db"})

        async def verify():
            with contextlib.suppress(DrayError):
                await drain(root.verify_backup("shop", "data"))
            return (await root.list_protected_volumes()).volumes[0].verifications.problem

        await drain(root.back_up_volume("shop", "data"))
        nodes.before = fail_to_start
        assert bool(await verify()) == (not depends_on)
        await made.assign({2: []})
        assert not await verify()


async def test_protect_takes_the_first_backups_at_once_and_their_lack_is_a_risk(monkeypatch):
    """The schedule's next time is most of an hour away."""
    monkeypatch.setattr(loop, "POLL_INTERVAL_S", 0.01)
    async with shop("@hourly") as (made, root, nodes):
        mirror = made.first.mirror
        async with asyncio.timeout(DEADLINE_S):
            while len(mirror.snapshot.backup_statuses) < 2:
                await mirror.wait_changed(mirror.snapshot.revision)
            assert [risk.fix for risk in list_unsaved_risks(mirror.snapshot)] == [
                "dray volume backup shop"
            ]
            values = ProtectionDefaults(backup_target="s3")
            await root.update_protection(ProtectionChange(values=values))
            while list(list_unsaved_risks(mirror.snapshot)):
                await mirror.wait_changed(mirror.snapshot.revision)
        assert nodes.count == 2


@pytest.mark.parametrize(
    ("failing", "text"),
    [
        ("restore", "backed up and verified"),
        ("back_up", "it is not backed up: broken"),
        ("verify", "its backup is not verified: broken"),
    ],
)
async def test_the_wait_of_protect_succeeds_only_with_a_verified_backup(failing, text):
    """It takes the backups that the leader has not taken."""
    async with shop("@hourly") as (_, root, nodes):

        async def fail(job):
            if getattr(job, failing):
                raise FailedPrecondition("broken")

        nodes.before, out = fail, io.StringIO()
        context = SimpleNamespace(out=out, err=io.StringIO(), is_table=True)
        status = await wait_until_protected(root, context, [], DEADLINE_S)
        assert out.getvalue().splitlines() == [f"shop/data: {text}", f"shop/wal: {text}"]
        assert bool(status) == (failing != "restore")


async def test_a_volume_renamed_in_the_compose_file_has_no_backups_yet():
    """They are tagged with the old key, and the error of a restore says so."""
    async with shop() as (made, root, _):
        await drain(root.back_up_volume("shop", "data"))
        await made.assign({2: []})
        spec = replace(
            project_of(a_service("web")),
            volumes=(VolumeSpec("files", "shop_data"),),
            backups=(BackupPolicy("files", "s3", "never"),),
        )
        await root.apply_project(spec, remove_absent_services=True)
        protected = (await root.list_protected_volumes()).volumes
        assert [v.backups.succeeded_unix_s for v in protected if v.volume == "files"] == [0]
        with pytest.raises(DrayError, match=r"backups of data, wal; .* `--into shop/files`"):
            await drain(root.restore_volume("shop", "files", LATEST))


async def test_a_failure_is_shown_until_a_backup_succeeds():
    """The same failure twice is one event."""
    async with shop() as (_, root, nodes):

        async def refuse(job):
            raise FailedPrecondition("the target is away")

        nodes.before = refuse
        for _ in range(2):
            with pytest.raises(DrayError, match="the target is away"):
                await drain(root.back_up_volume("shop", "data"))
        assert "is away" in (await root.list_protected_volumes()).volumes[0].backups.problem
        del nodes.before
        await drain(root.back_up_volume("shop", "data"))
        assert not (await root.list_protected_volumes()).volumes[0].backups.problem
        events = (await root.list_events()).events
        reasons = [event.reason for event in events if event.subject == "shop/data"]
        assert sorted(reasons) == ["backup failed", "backup recovered"]


async def test_a_failure_on_a_lost_node_has_its_time_and_no_advice_to_restore():
    """The node may be back when it is read."""
    async with shop() as (made, root, _):
        lose_node(made, 2)
        with pytest.raises(DrayError, match="was down"):
            await drain(root.back_up_volume("shop", "data"))
        history = (await root.list_protected_volumes()).volumes[0].backups
        when = format_time(history.failed_unix_s)
        assert history.problem.startswith(f"the attempt of {when} failed: n2, the node of")
        assert "restore" not in history.problem


async def test_a_volume_without_a_policy_keeps_its_last_backup_while_it_exists(monkeypatch):
    """Its failure is no problem of the cluster."""
    monkeypatch.setattr(loop, "POLL_INTERVAL_S", 0.01)
    async with shop() as (made, root, _):
        mirror, key = made.first.mirror, keys.volume_key("shop", "shop_logs")

        async def wait_for_statuses(*names):
            async with asyncio.timeout(DEADLINE_S):
                while {key.volume for key in mirror.snapshot.backup_statuses} != set(names):
                    await mirror.wait_revision(mirror.snapshot.revision + 1)

        await made.write(Put(key, encode(VolumePin("shop", "shop_logs", node_id(2), 5, True))))
        await drain(root.back_up_volume("shop", "logs"))
        lose_node(made, 2)
        with pytest.raises(DrayError, match="was down"):
            await drain(root.back_up_volume("shop", "logs"))
        await made.write(Delete(keys.backup_status_key("shop", "shop_wal")))
        await wait_for_statuses("shop_data", "shop_wal", "shop_logs")  # the loop has run
        [logs] = (await root.list_protected_volumes()).unscheduled
        assert (logs.volume, logs.node, logs.target, logs.schedule) == ("logs", "n2", "s3", "")
        assert logs.backups.succeeded_unix_s <= logs.backups.failed_unix_s
        assert logs.backups.succeeded_unix_s
        assert not [*list_backup_symptoms(mirror.snapshot, made.clock.unix_s())]
        await made.write(Delete(key))
        await wait_for_statuses("shop_data", "shop_wal")


async def test_a_full_target_is_pruned_without_a_successful_backup(monkeypatch):
    """Otherwise the partial upload keeps it full."""
    monkeypatch.setattr(loop, "POLL_INTERVAL_S", 0.01)
    async with shop() as (_, root, nodes):

        async def fill(job):
            if job.back_up:
                raise build_error(Failure.TARGET_FULL, "", job.url, LocationKind.S3)

        nodes.before = fill
        with pytest.raises(DrayError, match="is full"):
            await drain(root.back_up_volume("shop", "data"))
        await nodes.wait_for(lambda: any(j.expire and j.expire.frees_space for _, j in nodes.jobs))


async def test_removing_a_backup_target_emits_one_event_per_volume_that_used_it(monkeypatch):
    """No backup is attempted any more, so none fails."""
    monkeypatch.setattr(loop, "POLL_INTERVAL_S", 0.01)
    async with shop() as (_, root, _):
        await root.remove_backup_target("s3", force=True)
        subjects = []
        async with asyncio.timeout(DEADLINE_S):
            while not subjects:
                events = (await root.list_events()).events
                subjects = [e.subject for e in events if e.reason == "backup target missing"]
        assert sorted(subjects) == ["shop/data", "shop/wal"]


async def test_the_schedule_makes_backups_and_expires_old_ones(monkeypatch):
    """An hourly schedule, with a clock that jumps."""
    monkeypatch.setattr(loop, "POLL_INTERVAL_S", 0.01)
    async with shop("@hourly") as (made, _, nodes):
        mirror = made.first.mirror
        for count in (2, 4, 6):
            statuses = lambda: mirror.snapshot.backup_statuses.values()  # noqa: E731
            now = made.first.clock.unix_s() - 60
            async with asyncio.timeout(DEADLINE_S):
                while (
                    sum(max(s.since_unix_s, s.backups.succeeded_unix_s) > now for s in statuses())
                    < 2
                ):
                    await mirror.wait_changed(mirror.snapshot.revision)
            made.first.clock.ahead_s += 3_600
            await nodes.wait_for(lambda count=count: nodes.count == count)
        await nodes.wait_for(lambda: len(nodes.snapshots) == 4)
        assert [int(item.snapshot_id) for item in nodes.snapshots] == [3, 4, 5, 6]


async def test_backups_made_by_hand_outlast_keep_until_an_admin_removes_them(monkeypatch):
    """`keep` is 2. The removal takes the whole group, and its space is freed."""
    monkeypatch.setattr(loop, "POLL_INTERVAL_S", 0.01)
    async with shop() as (_, root, nodes):
        for _ in range(3):
            await drain(root.back_up_volume("shop", "data"))
        [plan] = await drain(root.remove_backups("s3", ["00000003"], dry_run=True))
        assert [(item.volume, item.is_manual) for item in plan.backups] == [
            ("data", True),
            ("wal", True),
        ]
        assert len(nodes.snapshots) == 6
        await drain(root.remove_backups("s3", ["00000003"]))
        await nodes.wait_for(lambda: any(j.expire and j.expire.frees_space for _, j in nodes.jobs))
        assert [int(item.snapshot_id) for item in nodes.snapshots] == [1, 2, 5, 6]


async def test_expiry_of_old_backups_runs_while_a_backup_hook_hangs(monkeypatch):
    """It does not use the repository. The expiry gives way when the hook ends."""
    monkeypatch.setattr(loop, "POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr(history, "SLOW_AFTER_S", 0.0)
    async with shop("@hourly") as (made, _, nodes):
        mirror, activity = made.first.mirror, made.first.volumes.backups.activity
        runner = made.first.volumes.leader.runner
        expiry_ended = asyncio.Event()

        async def hang(job):
            if job.back_up:
                activity.changed_targets.add("s3")
            step = "running the before hook" if job.back_up else "uploading"
            operation = mirror.snapshot.volume_pins[DATA].operation
            runner.report_of(operation.operation_id).progress = TransferProgress(step)
            try:
                await asyncio.Event().wait()
            finally:
                if job.query:
                    expiry_ended.set()

        nodes.before = hang
        async with asyncio.timeout(DEADLINE_S):
            while len(mirror.snapshot.backup_statuses) < 2:
                await mirror.wait_changed(mirror.snapshot.revision)
            made.first.clock.ahead_s += 3_600
            await expiry_ended.wait()
        assert [bool(job.query) for _, job in nodes.jobs[1:3]] == [False, True]


async def test_a_projects_failed_backups_are_one_problem_with_one_command():
    """A target that is away fails them all."""

    async def refuse(_job):
        raise FailedPrecondition("the target is away")

    async with shop() as (made, root, nodes):
        nodes.before = refuse
        for volume in ("data", "wal"):
            with pytest.raises(DrayError):
                await drain(root.back_up_volume("shop", volume))
        first, second = list_backup_symptoms(made.first.mirror.snapshot, 0.0)
        assert (first.shown_below, second.shown_below) == (None, first.key)
        assert first.problem.next_step == "dray volume backup shop"


async def test_an_unexpectedly_empty_backup_is_a_problem_until_a_good_one_is_made():
    """A failed backup in between does not hide it."""
    async with shop() as (made, root, nodes):

        def list_problems():
            symptoms = list_backup_symptoms(made.first.mirror.snapshot, 0.0)
            return [item.problem.message for item in symptoms if item.topic == "backup size"]

        async def refuse(job):
            raise FailedPrecondition("the target is away")

        nodes.tags = ("size=0", "expected=5")
        await drain(root.back_up_volume("shop", "data"))
        assert nodes.jobs[-1][1].back_up.instance_ids == ("1",)
        nodes.before = refuse
        with pytest.raises(DrayError):
            await drain(root.back_up_volume("shop", "data"))
        assert "the newest backup is empty" in list_problems()[0]
        del nodes.before
        nodes.tags = ("size=0", "expected=0")
        await drain(root.back_up_volume("shop", "data"))
        assert not list_problems()


@pytest.mark.parametrize(
    ("project", "volume", "source", "message"),
    [
        ("bank", "data", ("shop", "data"), "may not read the backups of shop"),
        ("shop", "data", ("bank", "data"), "may not change the project shop"),
        ("bank", "/etc/cron.d", ("", ""), "a node's directory"),
        ("bank", "x_data", ("", ""), "that its project declares"),
    ],
)
async def test_a_tenant_cannot_restore_or_list_other_projects_backups_or_host_paths(
    project, volume, source, message
):
    """No job is started, and it sees neither other volumes nor the target's URL."""
    async with shop() as (made, root, nodes):
        await root.set_user(User("eve", Role.TENANT, ("bank",)))
        nodes.jobs.clear()
        async with made.client(made.first, tls=shown_by(CA, IdentityKind.USER, "eve")) as eve:
            await made.first.mirror.wait_revision(made.schedulers[1].mirror.snapshot.revision)
            with pytest.raises(DrayError, match=message):
                await drain(eve.restore_volume(project, volume, LATEST, source=source))
            assert not (await eve.list_protected_volumes()).volumes
            assert [item.spec for item in (await eve.list_backup_targets()).targets] == [None]
        assert not nodes.jobs


async def test_an_external_volume_is_backed_up_and_restored_only_on_its_node():
    """The restore saves the present data first."""
    async with shop() as (made, root, nodes):
        volumes = (VolumeSpec("ext", "outer", external=True),)
        await root.apply_project(replace(project_of(), volumes=volumes), is_partial=True)
        with pytest.raises(FailedPrecondition, match="is external"):
            await drain(root.back_up_volume("shop", "ext"))
        pin = VolumePin("shop", "outer", node_id(2), is_external=True)
        await made.write(Put(keys.volume_key("shop", "outer"), encode(pin)))
        await drain(root.back_up_volume("shop", "ext"))
        with pytest.raises(FailedPrecondition, match="does not create it on another node"):
            await drain(root.restore_volume("shop", "ext", LATEST, node="n4"))
        await drain(root.restore_volume("shop", "ext", LATEST))
        saved = [job.back_up.sources[0] for _, job in nodes.jobs if job.back_up]
        assert [source.is_external for source in saved] == [True, True]
        [restored] = [job.restore.volume for _, job in nodes.jobs if job.restore]
        assert (restored.node, restored.is_external, restored.made) == ("n2", True, None)


async def test_a_removed_projects_backup_status_is_kept_only_for_volumes_that_remain(monkeypatch):
    """That of a deleted volume goes."""
    monkeypatch.setattr(loop, "POLL_INTERVAL_S", 0.01)
    async with shop() as (made, root, _):
        await drain(root.back_up_volume("shop", "data"))
        removed = (keys.project_key("shop"), keys.volume_key("shop", "shop_wal"))
        await made.write(*map(Delete, removed))
        mirror = made.first.mirror
        async with asyncio.timeout(DEADLINE_S):
            while len(mirror.snapshot.backup_statuses) > 1:
                await mirror.wait_revision(mirror.snapshot.revision + 1)
        assert mirror.snapshot.backup_statuses[DATA].backups.succeeded_unix_s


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


async def test_damage_that_a_prune_meets_is_repaired_and_names_the_backups_to_delete(monkeypatch):
    """New backups would reuse the missing data until the next verification."""
    monkeypatch.setattr(loop, "POLL_INTERVAL_S", 0.01)
    async with shop() as (made, root, nodes):

        async def fail_prune(job):
            if job.expire and job.expire.frees_space:
                raise build_error(Failure.DAMAGED, "pack 1", job.url, LocationKind.S3)

        def read_target():
            return made.first.mirror.snapshot.backup_targets["s3"]

        for _ in range(3):
            await drain(root.back_up_volume("shop", "data"))
        nodes.before, nodes.damaged_ids = fail_prune, ["00000003"]
        await drain(root.remove_backups("s3", ["00000001"]))
        await wait_until(made, lambda _: read_target().damaged_backup_ids)
        await drain(root.back_up_volume("shop", "data"))
        await wait_until(made, lambda _: "rm-backup s3 00000003" in read_target().expiries.problem)
        assert list_jobs(nodes).count("repair") == 1
        del nodes.before
        await drain(root.remove_backups("s3", ["00000003"]))
        assert not read_target().damaged_backup_ids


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


async def test_only_an_admin_lists_the_backups_of_the_state():
    """Those made by hand never expire, so their ids are needed."""
    async with shop() as (made, root, nodes):
        await drain(root.back_up_volume("shop", "data"))
        tags = tag_cluster_backup(made.first.mirror.snapshot.cluster, is_manual=True)
        nodes.snapshots.append(StoredSnapshot("5a" * 32, 9.0, tags=tags))
        [backup] = (await root.list_backups("", target="s3")).backups
        assert (backup.backup_id, backup.is_manual) == ("5a" * 32, True)
        await made.write(Put(keys.user_key("eve"), encode(User("eve", Role.DEPLOYER, ("*",)))))
        async with made.client(tls=shown_by(CA, IdentityKind.USER, "eve")) as eve:
            with pytest.raises(PermissionDenied):
                await eve.list_backups("", target="s3")


async def test_the_next_verification_is_shown_once_there_is_a_backup(monkeypatch):
    """By default, it is within a week."""
    monkeypatch.setattr(loop, "POLL_INTERVAL_S", 0.01)
    async with shop() as (made, root, _):
        await drain(root.back_up_volume("shop", "data"))
        await wait_until(made, lambda state: state.backup_statuses[DATA].weekly_since_unix_s)
        since_s = made.first.mirror.snapshot.backup_statuses[DATA].weekly_since_unix_s
        volumes = (await root.list_protected_volumes("shop")).volumes
        assert 0 < volumes[0].next_verification_unix_s - since_s <= WEEK_S
        assert "Its next verification is due at" in list(describe_policies(volumes, "data"))[1]
