"""A revision whose tag was built anew on its node names the image that it has run."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cluster.revisions import choose_rollback_revision
from dray.cluster.running_images import RunningImage
from dray.model import (
    ImagePin,
    ProjectSpec,
    RestartAction,
    RevisionOutcome,
    ServiceExtensions,
    ServiceKey,
)
from dray.scheduler.commands.core import projects
from dray.scheduler.commands.core.releases import revert_project
from dray.scheduler.state.core.lookup import revisions_of
from dray.views import ChangeKind
from tests.support.builders import a_service
from tests.unit.scheduler.commands.cluster import Cluster, call_as

WEB = ServiceKey("shop", "web")
FIRST, SECOND = "sha256:" + "a" * 64, "sha256:" + "b" * 64
FIRST_NAME, SECOND_NAME = (f"app:1-compose-dray-{digit * 12}" for digit in "ab")


class Shop(Cluster):
    """A project whose service `web` runs the unpinned tag app:1."""

    def __init__(self, **options):
        super().__init__()
        self.web = replace(a_service(image="app:1"), **options)
        self.apply(self.web)

    def write(self, draft):
        """Store a draft, and return its reply."""
        self.snapshot = draft.snapshot_after
        return draft.reply

    def apply(self, *services, running=(), is_forced=False, outcome=RevisionOutcome.SERVED):
        """Deploy; `outcome` is that of the revision which this replaces."""
        call = replace(call_as("root"), running_images=running, observed_outcome=lambda _: outcome)
        request = projects.ApplyRequest(ProjectSpec("shop", services), force_replace=is_forced)
        return self.write(projects.apply_project(self.snapshot, request, call))

    def rebuild(self, revision, image_id, next_image_id="", **options):
        """Replace the tasks of a revision, as `dray compose up` does after a `docker build`."""
        running = (RunningImage("web", revision, image_id, next_image_id),)
        return self.apply(self.web, running=running, is_forced=True, **options)

    def list_revisions(self):
        """Return the revisions of web, newest first."""
        return revisions_of(self.snapshot, self.snapshot.services[WEB])

    def list_images(self):
        """Return their images, oldest first."""
        return [r.spec.task.container.image.reference for r in reversed(self.list_revisions())]


def test_each_rebuild_is_a_release_that_a_revert_undoes():
    """Otherwise the revert would skip it, or undo the deployment before it."""
    shop = Shop()
    shop.apply(shop.web, a_service("other"))
    shop.rebuild(1, FIRST)
    shop.rebuild(2, SECOND)
    assert shop.list_images() == [FIRST_NAME, SECOND_NAME, "app:1"]
    assert choose_rollback_revision(shop.list_revisions()).revision == 2
    reply = shop.write(revert_project(shop.snapshot, "shop", call_as("root")))
    assert [(c.service, c.kind) for c in reply.services] == [("web", ChangeKind.REPLACED)]
    assert shop.list_images()[-1] == SECOND_NAME


def test_the_rebuild_of_a_stopped_service_is_a_release_too():
    """Its start is only an update of the replicas otherwise."""
    shop = Shop()
    shop.apply(shop.web.scaled(0))
    started = replace(shop.web, task=replace(shop.web.task, force=1))
    shop.apply(started, running=(RunningImage("web", 2, FIRST, SECOND),))
    assert shop.list_images() == [FIRST_NAME, FIRST_NAME, SECOND_NAME]
    shop.write(revert_project(shop.snapshot, "shop", call_as("root")))
    assert shop.list_images()[-1] == FIRST_NAME
    assert not shop.list_revisions()[0].spec.is_stopped


def test_a_revert_never_returns_to_a_stop():
    """With nothing else to return to, it would stop a healthy service."""
    shop = Shop()
    shop.apply(shop.web.scaled(0))
    shop.apply(shop.web)
    assert choose_rollback_revision(shop.list_revisions()) is None


def test_a_revert_names_the_build_that_it_replaces():
    """A later build must not take its place in the history."""
    shop = Shop()
    shop.rebuild(1, FIRST)
    call = replace(call_as("root"), running_images=(RunningImage("web", 2, SECOND),))
    shop.write(projects.revert_service(shop.snapshot, "shop", "web", None, call))
    assert shop.list_images() == [FIRST_NAME, SECOND_NAME, FIRST_NAME]


@pytest.mark.parametrize("reported", [1, 2])
def test_revisions_that_share_their_tasks_go_on_sharing_them(reported):
    """A rollback to the scaled revision must not replace the containers of the first one."""
    shop = Shop()
    shop.apply(shop.web.scaled(7), outcome=RevisionOutcome.FAILED)
    shop.rebuild(reported, FIRST)
    _, scaled, first = shop.list_revisions()
    assert scaled.spec.keeps_tasks_of(first.spec)
    assert shop.list_images() == [FIRST_NAME, FIRST_NAME, "app:1"]


def test_a_failed_build_does_not_get_the_image_of_a_later_one():
    """Its own image is not known, since no task ran it when it was replaced."""
    shop = Shop()
    shop.rebuild(1, FIRST)
    shop.apply(shop.web, is_forced=True, outcome=RevisionOutcome.FAILED)
    shop.rebuild(3, SECOND)
    assert shop.list_images() == [FIRST_NAME, "app:1", SECOND_NAME, "app:1"]


@pytest.mark.parametrize(
    ("action", "expected"),
    [(RestartAction.REPLACE, [FIRST_NAME, "app:1"]), (RestartAction.KEEP, ["app:1", "app:1"])],
)
def test_a_restart_names_the_image_only_if_it_replaces_the_containers(action, expected):
    """A restart in place keeps the image."""
    shop = Shop(dray=ServiceExtensions(on_restart=action))
    call = replace(call_as("root"), running_images=(RunningImage("web", 1, FIRST),))
    shop.write(projects.restart_services(shop.snapshot, "shop", [], call))
    assert shop.list_images() == expected


def test_other_revisions_stay_as_they_are():
    """That concerns unchanged and pinned services, and unknown services and revisions."""
    shop = Shop()
    shop.apply(shop.web, running=(RunningImage("web", 1, FIRST), RunningImage("gone", 1, FIRST)))
    assert shop.list_images() == ["app:1"]
    shop.rebuild(9, FIRST)
    assert shop.list_images() == ["app:1", "app:1"]
    pinned = Shop(image_pin=ImagePin(SECOND))
    pinned.rebuild(1, FIRST)
    assert pinned.list_images() == ["app:1", "app:1"]
