"""A project has numbered releases, and a revert returns to the last one that served well."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import replace

import pytest

from dray.client import Write
from dray.errors import NotFound
from dray.model import (
    AttemptReport,
    AttemptState,
    GitCommit,
    ProjectSource,
    ProjectSpec,
    VolumeSpec,
)
from dray.scheduler.leader.store_maintenance import GarbageTracker
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.records import ApplyUndo, RolloutVerdict, ServiceUndo
from dray.scheduler.store.core.releases import RELEASES_MAX, list_earlier_volumes
from dray.scheduler.store.interface import Delete, Put
from dray.views import ChangeKind, RolloutState
from dray.views.text import enum_name
from tests.contract.client.commands import run_command
from tests.contract.client.rig import cluster, project_of, running, with_nodes
from tests.contract.client.shop_releases import images, release
from tests.support.builders import a_key, a_service, a_slot, a_task

BOTH_FORMS = pytest.mark.parametrize("form", ["service", "project"])


class Shop:
    """A cluster with one node, on which each service has one task."""

    def __init__(self, made, client):
        self.made, self.client, self.serial = made, client, 0

    @property
    def snapshot(self):
        """The store."""
        return self.made.first.mirror.snapshot

    async def deploy(self, project, *, commit="", crashing=()):
        """Apply a project, and let its update complete."""
        source = (
            ProjectSource(commit=GitCommit(commit * 40, f"<{commit}>", False)) if commit else None
        )
        reply = await self.client.apply_project(project, source=source, remove_absent_services=True)
        await self.run(crashing)
        return reply

    async def run(self, crashing=()):
        """Complete the updates; then the containers of some services keep crashing."""
        tasks = []
        for key, record in sorted(self.snapshot.services.items()):
            self.serial += 1
            tasks.append(a_task(self.serial, a_slot(1, key.service), revision=record.revision))
            done = RolloutVerdict(key, RolloutState.COMPLETED, record.revision - 1, record.revision)
            await self.made.write(Put(keys.rollout_key(key), encode(done)))
        await self.made.assign({1: tasks})
        for task in tasks:
            crash = AttemptReport(
                task.task_id,
                4,
                AttemptState.RUNNING,
                started_unix_s=self.made.clock.unix_s(),
                restarts=3,
                short_runs_s=(20.0,) * 3,
            )
            self.made.report(crash if task.slot.service in crashing else running(task))
        self.made.lead()

    async def revert(self, form):
        """Revert `web` or the project, and return whether that has changed something."""
        if form == "service":
            change = (await self.client.revert_service("shop", "web")).service
            return change.kind is not ChangeKind.UNCHANGED
        return not (await self.client.revert_project("shop")).is_unchanged

    async def list_states(self):
        """Return the state of each release, by its number."""
        releases = (await self.client.list_releases("shop")).releases
        return {release.number: enum_name(release.state) for release in releases}

    async def forget_number(self, undo=None, *, kept=()):
        """Leave the store as a scheduler of 904913595 would, which stores no release."""
        record = replace(self.snapshot.projects["shop"], release=0, undo=undo)
        gone = (index for index in self.snapshot.releases if index[1] not in kept)
        await self.made.write(
            Put(keys.project_key("shop"), encode(record)),
            *(Delete(keys.release_key(*index)) for index in gone),
        )


@contextlib.asynccontextmanager
async def open_shop():
    """Yield a cluster without projects."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        yield Shop(made, client)


async def test_only_a_new_content_makes_a_release_and_changes_the_commit():
    """Scaling, restarts, secrets and an unchanged apply leave the number and the commit."""
    async with open_shop() as shop:
        client, first = shop.client, release("1", secret=b"a")
        assert (await shop.deploy(first, commit="a")).release == 1
        await client.scale_services("shop", {"web": 3})
        await client.restart_services("shop", ["web"])
        await client.set_secret("shop", "pw", b"b")
        await client.apply_project(release("1", secret=b"c"), force_replace=True)
        scaled = replace(first, services=(first.services[0].scaled(2),))
        assert (await shop.deploy(scaled, commit="b")).release == 1
        (project,) = (await client.list_projects()).projects
        task = (await client.list_tasks("shop")).tasks[0]
        assert (project.release, project.source.commit.id, task.commit.id) == (
            1,
            "a" * 40,
            "a" * 40,
        )

        assert (await shop.deploy(release("2", "api", secret=b"c"), commit="c")).release == 2
        second, _ = (await client.list_releases("shop")).releases
        assert (second.commit.subject, second.changes) == ("<c>", ("api (added)", "web (image)"))
        await client.apply_project(
            release("3", secret=b"c"), is_partial=True
        )  # as Docker's API does
        assert (await client.list_releases("shop")).releases[0].commit is None
        assert await shop.list_states() == {3: "deploying", 2: "served", 1: "served"}


@BOTH_FORMS
async def test_two_releases_that_crash_late_are_both_failed_and_skipped(form):
    """Their updates have completed. `status` offers the revision that a revert chooses."""
    async with open_shop() as shop:
        await shop.deploy(release("good"), commit="a")
        await shop.deploy(release("bad"))
        await shop.client.scale_services("shop", {"web": 2})  # it still seems to serve
        await shop.run(crashing={"web"})
        await shop.deploy(release("worse"), commit="b", crashing={"web"})
        assert await shop.list_states() == {3: "failed", 2: "failed", 1: "served"}
        problem = (await shop.client.explain_service("shop", "web")).diagnosis.problems[0]
        assert (problem.actions[0].revision, problem.change.commit.id) == (1, "b" * 40)
        assert await shop.revert(form)
        assert images(shop.made) == {"web:good"}
        assert (await shop.client.list_releases("shop")).releases[0].commit.id == "a" * 40


@pytest.mark.parametrize(("served_s", "target"), [(5.0, 1), (3_600.0, 2)])
async def test_a_crash_counts_against_a_release_that_had_only_just_begun(served_s, target):
    """After an hour, the next release is the likelier cause."""
    async with open_shop() as shop:
        await shop.deploy(project_of(a_service("db", image="db:1"), a_service("web")))
        await shop.deploy(project_of(a_service("db", image="db:2"), a_service("web")))
        record = shop.snapshot.services[a_key("db")]
        older = replace(record, created_unix_s=record.created_unix_s - served_s)
        await shop.made.write(Put(keys.service_key(a_key("db")), encode(older)))
        third = project_of(a_service("db", image="db:2"), a_service("web", image="web:2"))
        await shop.deploy(third, crashing={"db"})
        assert (await shop.client.revert_project("shop")).to_release == target


async def test_a_service_that_has_always_failed_does_not_prevent_a_revert():
    """The revert does not touch it."""
    async with open_shop() as shop:
        for version in "12":
            web = a_service("web", image=f"web:{version}")
            await shop.deploy(project_of(a_service("odd"), web), crashing={"odd"})
        assert (await shop.client.revert_project("shop")).to_release == 1


@BOTH_FORMS
@pytest.mark.parametrize("second_form", ["service", "project"])
async def test_repeating_a_revert_changes_nothing(form, second_form):
    """Neither at the same time, nor later. The replicas stay, and the bad release never returns."""
    async with open_shop() as shop:
        for version in ("old", "good", "bad"):
            await shop.deploy(release(version))
        await shop.client.scale_services("shop", {"web": 3})
        results = await asyncio.gather(shop.revert(form), shop.revert(second_form))
        assert sorted(results) == [False, True]
        await shop.run()
        await shop.client.restart_services("shop", ["web"])
        assert not await shop.revert(second_form)
        assert images(shop.made) == {"web:good"}
        assert shop.snapshot.services[a_key("web")].spec.mode.replicas == 3
        await shop.client.apply_project(release("untried"))
        await shop.deploy(release("next"))
        assert await shop.revert(form)
        assert images(shop.made) == {"web:good"}
        assert (await shop.list_states())[3] == "reverted"


async def test_a_project_revert_that_was_rolled_back_is_retried():
    """The bad release runs again then, so there is something to change."""
    async with open_shop() as shop:
        for version in ("good", "bad"):
            await shop.deploy(release(version))
        await shop.revert("project")
        rollout = RolloutVerdict(a_key("web"), RolloutState.ROLLED_BACK, 2, 3)
        await shop.made.write(Put(keys.rollout_key(a_key("web")), encode(rollout)))
        assert await shop.revert("project")
        assert (images(shop.made), shop.snapshot.services[a_key("web")].revision) == (
            {"web:good"},
            4,
        )


async def test_a_revert_by_number_restores_services_and_the_meaning_of_tags():
    """A tag that no service uses decides what `dray run` starts."""
    async with open_shop() as shop:
        digests = [f"sha256:{digit * 64}" for digit in "123"]
        for number, digest in enumerate(digests, start=1):
            await shop.client.set_tag_pins("shop", {"tools:latest": digest})
            await shop.deploy(release(number, *["api"] * (number == 1)))
        with pytest.raises(NotFound, match="no release 9"):
            await shop.client.revert_project("shop", to_release=9)
        await shop.client.revert_project("shop", Write(dry_run=True), to_release=1)
        assert images(shop.made) == {"web:3"}
        assert (await shop.client.revert_project("shop", to_release=1)).release == 4
        assert images(shop.made) == {"web:1", "api:1"}
        assert [pin.pin.digest for pin in shop.snapshot.tag_pins["shop"]] == digests[:1]
        assert not await shop.revert("project")


@BOTH_FORMS
async def test_the_last_good_release_outlasts_many_revisions_and_failed_releases(form):
    """It keeps its config; the others are bounded."""
    async with open_shop() as shop:
        await shop.deploy(release("good", config=b"good"))
        (config,) = shop.snapshot.contents
        for number in range(RELEASES_MAX + 2):
            await shop.deploy(release(number, config=b"%d" % number), crashing={"web"})
        for replicas in range(2, 27):
            await shop.client.scale_services("shop", {"web": replicas})
        assert len(shop.snapshot.releases) == RELEASES_MAX + 1
        assert await shop.revert(form)
        assert (images(shop.made), config in shop.snapshot.contents) == ({"web:good"}, True)


@BOTH_FORMS
async def test_a_revert_works_right_after_an_upgrade(form):
    """The first write stores the inferred releases, and leaves no undo for an old scheduler."""
    async with open_shop() as shop:
        for version in ("old", "good", "bad"):
            await shop.deploy(release(version))
        await shop.forget_number(ApplyUndo(ProjectSpec("shop"), (ServiceUndo("web", 2),)))
        assert await shop.list_states() == {2: "serving", 1: "served"}
        assert (await shop.client.apply_project(release("bad"))).release == 2
        assert await shop.revert(form)
        assert (images(shop.made), shop.snapshot.projects["shop"].undo) == ({"web:good"}, None)
        assert await shop.list_states() == {3: "deploying", 2: "reverted", 1: "served"}


@pytest.mark.parametrize("write", ["scale", "apply", "revert"])
async def test_the_history_includes_what_an_old_scheduler_has_written(write):
    """It has stored no release, and has dropped the project's number."""
    async with open_shop() as shop:
        for version in ("1", "2"):
            await shop.deploy(release(version))
        stored = [
            Put(keys.release_key(*key), encode(one)) for key, one in shop.snapshot.releases.items()
        ]
        undo = None
        if write == "scale":
            await shop.client.scale_services("shop", {"web": 2})
        elif write == "apply":
            await shop.deploy(release("3"))
            await shop.deploy(release("4"))
            undo = ApplyUndo(ProjectSpec("shop"), (ServiceUndo("web", 3),))
        else:
            await shop.revert("project")
        await shop.forget_number(undo)
        await shop.made.write(*stored)
        numbers, image = {"scale": (2, "web:1"), "apply": (4, "web:3"), "revert": (3, "web:1")}[
            write
        ]
        assert len(await shop.list_states()) == numbers
        assert (await shop.client.list_projects()).projects[0].release == numbers
        await shop.revert("project")
        assert images(shop.made) == {image}


async def test_the_releases_of_a_project_that_an_old_leader_has_removed_are_ignored():
    """The leader deletes them later."""
    async with open_shop() as shop:
        for version in ("1", "2"):
            await shop.deploy(release(version))
        again = replace(shop.snapshot.projects["shop"], created_unix_s=1.0, release=0)
        await shop.made.write(Put(keys.project_key("shop"), encode(again)))
        assert await shop.list_states() == {1: "serving"}
        tracker = GarbageTracker()
        assert not tracker.find_deletable_keys(shop.snapshot, 0.0)
        due = dict(tracker.find_deletable_keys(shop.snapshot, 86_400.0))
        assert due.keys() == {keys.release_key("shop", 1), keys.release_key("shop", 2)}


async def test_old_tasks_are_known_to_have_the_earlier_name_of_a_volume():
    """Only until a release has served without it."""
    async with open_shop() as shop:
        volumes = [VolumeSpec("data", name) for name in ("shop_old", "shop_new")]
        for version, volume in enumerate(volumes):
            await shop.deploy(replace(release(version), volumes=(volume,)))
        assert [volume.name for volume in list_earlier_volumes(shop.snapshot, "shop")] == [
            "shop_old"
        ]
        await shop.deploy(replace(release("3"), volumes=(volumes[1],)))
        assert not list_earlier_volumes(shop.snapshot, "shop")


async def test_the_commands_show_releases_and_commits():
    """The output of a revert has the whole part of a value that differs."""
    async with open_shop() as shop:
        names = [f"{'long/' * 20}{word * 20}:1" for word in ("good", "evil")]
        for commit, name in zip("ab", names, strict=True):
            await shop.deploy(project_of(a_service("web", image=name)), commit=commit)
        made = shop.made
        assert "bbbbbbbb" in (await run_command(made, "ps", "-p", "shop"))[1]
        assert "aaaaaaaa (<a>)" in (await run_command(made, "history", "-p", "shop"))[1]
        text = (await run_command(made, "history", "shop/web"))[1]
        assert [line.split()[:2] for line in text.splitlines()[1:]] == [["2", "2"], ["1", "1"]]
        assert "commit bbbbbbbb (<b>)" in text
        for target in (["shop/web"], ["-p", "shop", "--release", "1"]):
            status, output, _ = await run_command(made, "revert", "--dry-run", *target)
            assert (status, "evil" * 20 in output, "good" * 20 in output) == (0, True, True)
        assert images(made) == {names[1]}
        for text in ("reverting shop to release 1, commit aaaaaaaa", "nothing to change"):
            status, _, messages = await run_command(made, "revert", "-d", "-p", "shop")
            assert (status, text in messages) == (0, True), messages
