"""A revert goes back to what served, for one service or for a whole apply."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.errors import FailedPrecondition
from dray.model import (
    AttemptReport,
    AttemptState,
    ContentKind,
    Dependency,
    DependencyCondition,
    RevisionOutcome,
    ServiceExtensions,
    ServiceRevision,
    VolumeLoss,
)
from dray.scheduler.planning.reconcile.updates import with_safe_rollback_target
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import rollout_key
from dray.scheduler.store.core.records import RolloutVerdict
from dray.scheduler.store.interface import Put
from dray.views import ChangeKind, RolloutState
from tests.contract.client.rig import cluster, project_of, running, with_nodes
from tests.contract.client.shop_releases import images, release
from tests.support.builders import a_key, a_service, a_slot, a_task

SERVED, FAILED = RevisionOutcome.SERVED, RevisionOutcome.FAILED


async def deploy(made, client, project, *, works=True) -> None:
    """Apply a project whose service `web` then runs, or fails."""
    reply = await client.apply_project(project)
    revision = next(change.revision for change in reply.services if change.service == "web")
    task = a_task(revision, a_slot(1), revision=revision)
    await made.assign({1: [task]})
    made.report(running(task) if works else AttemptReport(task.task_id, 1, AttemptState.FAILED))
    made.lead()


def digest(made, kind: ContentKind) -> bytes:
    """Return the digest of the project's only config, or secret."""
    (ref,) = (r for r in made.first.mirror.snapshot.projects["shop"].contents if r.kind is kind)
    return ref.digest


async def test_a_revert_skips_a_failed_release_which_history_marks() -> None:
    """So does an automatic rollback."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        for version in ("1", "bad", "3"):
            await deploy(made, client, release(version), works=version != "bad")
        kept = (await client.list_revisions("shop", "web")).revisions
        assert [record.outcome for record in kept] == [SERVED, FAILED, SERVED]
        two, three = ServiceRevision(2), ServiceRevision(3)
        rollout = RolloutVerdict(a_key("web"), RolloutState.RUNNING, two, three)
        assert with_safe_rollback_target(made.first.mirror.snapshot, rollout).from_revision == 1
        await client.revert_service("shop", "web")
        assert images(made) == {"web:1"}


async def test_a_revert_that_was_rolled_back_can_be_repeated() -> None:
    """Its image was denied, for example, and the login has been fixed."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        for version in ("1", "2"):
            await deploy(made, client, release(version))
        await client.revert_service("shop", "web", 1)
        await client.revert_service("shop", "web", 1)
        assert made.first.mirror.snapshot.services[a_key("web")].revision == 3
        rollout = RolloutVerdict(a_key("web"), RolloutState.ROLLED_BACK, 2, 3)
        await made.write(Put(rollout_key(a_key("web")), encode(rollout)))
        await client.revert_service("shop", "web", 1)
        assert made.first.mirror.snapshot.services[a_key("web")].revision == 4


async def test_a_revert_skips_a_release_that_never_got_a_task() -> None:
    """It waited for a migration, for example, while the old task served."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await deploy(made, client, release("1"))
        await client.apply_project(release("waiting"))
        await deploy(made, client, release("3"))
        await client.revert_service("shop", "web")
        assert images(made) == {"web:1"}


async def test_a_release_whose_migration_failed_is_marked_as_failed() -> None:
    """Its own tasks never started."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        needs = (Dependency("migrate", DependencyCondition.COMPLETED),)
        await client.apply_project(release("bad", "migrate", depends_on=needs))
        task = a_task(1, replace(a_slot(1), service="migrate"))
        await made.assign({1: [task]})
        made.report(AttemptReport(task.task_id, 1, AttemptState.FAILED))
        made.lead()
        await client.apply_project(release("2", "migrate", depends_on=needs))
        assert (await client.list_revisions("shop", "web")).revisions[1].outcome is FAILED


async def test_a_revert_is_refused_if_every_earlier_release_failed() -> None:
    """The healthy service stays; a number still deploys the failed one."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await deploy(made, client, release("bad"), works=False)
        await deploy(made, client, release("2"))
        with pytest.raises(FailedPrecondition, match="has served"):
            await client.revert_service("shop", "web")
        with pytest.raises(FailedPrecondition, match="has served"):
            await client.revert_project("shop")
        assert images(made) == {"web:2"}
        await client.revert_service("shop", "web", 1)
        assert images(made) == {"web:bad"}


async def test_the_last_working_release_is_not_pruned_after_many_failed_ones() -> None:
    """However many failed ones follow it."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await deploy(made, client, release("1"))
        for number in range(made.first.mirror.snapshot.cluster.limits.revisions_max + 2):
            await deploy(made, client, release(f"bad{number}"), works=False)
        await deploy(made, client, release("good"))
        await client.apply_project(release("good", "other"))
        await client.scale_services("shop", {"other": 2})
        await client.revert_service("shop", "web")
        assert "web:1" in images(made)


@pytest.mark.parametrize("how", ["service", "number", "project"])
async def test_a_revert_does_not_restore_volume_loss_accept(how: str) -> None:
    """The rest of the revision comes back."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        lossy = ServiceExtensions(volume_loss=VolumeLoss.ACCEPT)
        await deploy(made, client, release("1", dray=lossy))
        await deploy(made, client, release("2"))
        if how == "project":
            await client.revert_project("shop")
        else:
            await client.revert_service("shop", "web", 1 if how == "number" else None)
        assert images(made) == {"web:1"}
        spec = made.first.mirror.snapshot.services[a_key("web")].spec
        assert spec.dray.volume_loss is VolumeLoss.WAIT


async def test_a_project_revert_restores_configs_but_keeps_secrets_and_scaling() -> None:
    """The failed apply that it corrected goes with it; scaling since then stays."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await deploy(made, client, release("1", "old", config=b"one", secret=b"a"))
        config = digest(made, ContentKind.CONFIG)
        await deploy(made, client, release("bad", "old", config=b"bad", secret=b"a"), works=False)
        third = release("3", "new", config=b"three", secret=b"b")
        await client.apply_project(third, remove_absent_services=True)
        secret = digest(made, ContentKind.SECRET)
        for replicas in (3, 4):  # each write deletes what is no longer needed
            await client.scale_services("shop", {"web": replicas})
        reply = await client.revert_project("shop")
        assert {change.service: change.kind for change in reply.services} == {
            "new": ChangeKind.REMOVED,
            "old": ChangeKind.CREATED,
            "web": ChangeKind.REPLACED,
        }
        assert (images(made), reply.kept_secrets) == ({"web:1", "old:1"}, ("pw",))
        assert digest(made, ContentKind.CONFIG) == config
        assert digest(made, ContentKind.SECRET) == secret
        snapshot = made.first.mirror.snapshot
        assert any(config.hex() in key for key in snapshot.contents)
        assert snapshot.services[a_key("web")].spec.mode.replicas == 4
        assert (await client.revert_project("shop")).is_unchanged


async def test_a_project_revert_after_an_automatic_rollback_replaces_no_tasks() -> None:
    """They already run what comes back."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await deploy(made, client, release("1"))
        await client.apply_project(release("bad"))
        one, two = ServiceRevision(1), ServiceRevision(2)
        rollout = RolloutVerdict(a_key("web"), RolloutState.ROLLED_BACK, one, two)
        await made.write(Put(rollout_key(a_key("web")), encode(rollout)))
        await client.revert_project("shop")
        newest, _, first = (await client.list_revisions("shop", "web")).revisions
        assert newest.spec.keeps_tasks_of(first.spec)


async def test_a_project_revert_that_needs_a_deleted_secret_changes_nothing() -> None:
    """The earlier release needs a secret that is gone."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await deploy(made, client, release("1", "api", secret=b"a"))
        await deploy(made, client, release("2", "api"))
        await client.apply_project(release("2", "api"))  # no task uses the secret any more
        with pytest.raises(FailedPrecondition, match="can no longer run"):
            await client.revert_project("shop")
        assert images(made) == {"web:2", "api:2"}


async def test_a_project_revert_skips_an_apply_that_only_started_stopped_services() -> None:
    """After `stop` and `up`, a revert still undoes the apply before them."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await deploy(made, client, release("1", "api"))
        await deploy(made, client, release("2", "api"))
        await client.scale_services("shop", {"web": 0, "api": 0})
        await deploy(made, client, release("2", "api"))
        await client.revert_project("shop")
        assert images(made) == {"web:1", "api:1"}
        assert made.first.mirror.snapshot.services[a_key("web")].spec.mode.replicas == 1


async def test_a_new_secret_is_no_release_to_revert() -> None:
    """The last apply changed only a secret, and secrets are not reverted."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await deploy(made, client, release("1", secret=b"a"))
        await deploy(made, client, release("1", secret=b"b"))
        with pytest.raises(FailedPrecondition, match="no earlier release"):
            await client.revert_project("shop")


async def test_a_failed_first_revision_is_marked_failed_when_applying_through_a_follower() -> None:
    """No rollout records that failure: only the leader has the reports of the tasks."""
    async with cluster(2) as made, made.client(made.schedulers[1]) as client:
        await with_nodes(made, 1)
        await deploy(made, client, release("bad"), works=False)
        await deploy(made, client, release("2"))
        assert (await client.list_revisions("shop", "web")).revisions[1].outcome is FAILED


async def test_an_unchanged_apply_through_a_follower_restarts_a_failed_task() -> None:
    """An unchanged apply restarts a task that has failed for good, whichever scheduler gets it."""
    async with cluster(2) as made, made.client(made.schedulers[1]) as client:
        await with_nodes(made, 1)
        await deploy(made, client, release("1"), works=False)
        (change,) = (await client.apply_project(release("1"))).services
        assert change.kind is ChangeKind.UPDATED


@pytest.mark.parametrize(
    ("next_release", "keeps_task"),
    [(release("1"), True), (release("bad"), False), (release("1", secret=b"new"), False)],
    ids=["the file that served", "the failed file", "with a secret"],
)
async def test_after_a_rollback_applying_the_last_working_file_replaces_no_tasks(
    next_release, keeps_task
):
    """Only the failed revision needs a forced retry; the healthy task is the one to have."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await deploy(made, client, release("1"))
        served = made.first.mirror.snapshot.services[a_key("web")].spec
        await client.apply_project(release("bad"))
        failed = made.first.mirror.snapshot.services[a_key("web")].spec
        one, two = ServiceRevision(1), ServiceRevision(2)
        rollout = RolloutVerdict(a_key("web"), RolloutState.ROLLED_BACK, one, two)
        await made.write(Put(rollout_key(a_key("web")), encode(rollout)))
        await client.apply_project(next_release)
        newest = made.first.mirror.snapshot.services[a_key("web")].spec
        assert newest.keeps_tasks_of(served) is keeps_task
        assert not newest.keeps_tasks_of(failed)


async def test_a_restart_after_a_rollback_keeps_the_revision_that_runs() -> None:
    """The failed revision would stop the healthy tasks again. The replicas are the newest's."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await deploy(made, client, release(1))
        await client.apply_project(project_of(a_service("web", image="web:2", replicas=7)))
        verdict = RolloutVerdict(
            a_key(), RolloutState.ROLLED_BACK, ServiceRevision(1), ServiceRevision(2)
        )
        await made.write(Put(rollout_key(a_key()), encode(verdict)))
        (change,) = (await client.restart_services("shop", ["web"])).services
        record = (await client.get_service("shop", "web")).service.record
    assert (change.kind, record.revision, record.reverted_from) == (ChangeKind.UPDATED, 3, 1)
    assert record.spec.task.container.image.reference == "web:1"
    assert (record.spec.mode.replicas, record.spec.task.force) == (7, 0)
