"""The pinned digest reaches every node, and replaces tasks only when the image changes."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cluster.revisions import build_rollback_spec
from dray.errors import InvalidRequest
from dray.model import ImagePin, JobRun, ProjectSpec, ServiceKey
from dray.scheduler.nodes.core.assignment_push import build_assignment_push
from dray.scheduler.planning.jobs.runs import build_run_service
from tests.support.builders import a_record, a_service
from tests.support.compose_edits.in_memory_cluster import Cluster

OLD, NEW = "sha256:" + "1" * 64, "sha256:" + "2" * 64


def deploy(cluster: Cluster, pin: ImagePin | None, image: str = "app:1", replicas: int = 2):
    """Apply `web`; return its tasks, and the images that nodes are told to run."""
    web = replace(a_service(image=image, replicas=replicas), image_pin=pin)
    cluster.apply(ProjectSpec("shop", (web,)))
    assert cluster.settle("shop") == ""
    snapshot = cluster.snapshot()
    images = {
        entry.template.container.image.reference
        for node_id in snapshot.assignments
        for entry in build_assignment_push(snapshot, node_id).assignment.specs
    }
    return {held.task.task_id for held in cluster.containers(ServiceKey("shop", "web"))}, images


def test_a_first_pin_replaces_no_task_and_a_moved_tag_replaces_all() -> None:
    """Also the tasks from before the first pin."""
    cluster = Cluster()
    tasks, images = deploy(cluster, None)
    assert images == {"app:1"}
    assert deploy(cluster, ImagePin(OLD, is_adopted=True)) == (tasks, {f"app:1@{OLD}"})
    after, images = deploy(cluster, ImagePin(NEW))
    assert not after & tasks
    assert images == {f"app:1@{NEW}"}


def test_an_apply_without_a_pin_keeps_the_stored_one() -> None:
    """As programs and older commands apply; another image does not inherit it."""
    cluster = Cluster()
    tasks, images = deploy(cluster, ImagePin(OLD))
    more, same = deploy(cluster, None, replicas=3)
    assert more > tasks
    assert same == images
    assert deploy(cluster, ImagePin(OLD), "app:2")[1] == {"app:2"}
    with pytest.raises(InvalidRequest, match="not a sha256 digest"):
        deploy(cluster, ImagePin("latest"))


def test_a_job_run_uses_its_jobs_pinned_digest() -> None:
    """Every run of a revision has one image."""
    job = a_record(replace(a_service(image="app:1"), image_pin=ImagePin(OLD)))
    run = build_run_service(job, JobRun("web", 1), 0.0)
    assert run.spec_entry.template.container.image.reference == f"app:1@{OLD}"


def test_a_revert_returns_to_the_pinned_image() -> None:
    """A revision that only got its pin later is no other release, and does not lose it."""
    unpinned = a_service(image="app:1")
    adopted = replace(unpinned, image_pin=ImagePin(OLD, is_adopted=True))
    moved = replace(unpinned, image_pin=ImagePin(NEW))
    assert build_rollback_spec(unpinned, adopted) == adopted
    assert build_rollback_spec(adopted, moved) == adopted
    assert not build_rollback_spec(adopted, moved).keeps_tasks_of(moved)
