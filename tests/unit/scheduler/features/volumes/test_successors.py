"""Which services a node must be able to start before it gets a group of volumes."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.images import imported_reference, sent_reference
from dray.model import ImageOptions, PullPolicy
from dray.scheduler.features.volumes.core.operations import Step, enter_step, with_operation
from dray.scheduler.features.volumes.core.problems import list_operation_symptoms
from dray.scheduler.planning.replication.successors import Role, list_successors
from dray.scheduler.store.core.records import JobVerdict
from dray.scheduler.store.core.volume_records import VolumeOperation
from tests.support.builders import a_service, a_slot, a_task
from tests.unit.scheduler.features.volumes.builders import (
    DATA,
    IN_ZONE_A,
    N2,
    cluster,
    group_of,
    protected,
    service,
    with_container,
    with_store,
)

IMAGE_ID = "sha256:" + "1" * 64


def list_roles(view):
    """Return the role of each service that would start on n2 with shop/data."""
    return {item.service.service: item.role for item in list_successors(view, group_of(view), N2)}


@pytest.mark.parametrize(
    "image",
    [
        ImageOptions("db:1"),
        ImageOptions(sent_reference("db", IMAGE_ID)),
        ImageOptions(imported_reference("db:1", IMAGE_ID)),
        ImageOptions("db:1", pull_policy=PullPolicy.NEVER),
    ],
)
def test_an_image_is_needed_wherever_it_comes_from(image):
    """A registry has only the first one."""
    view = cluster(with_container(service(), image=image))
    (successor,) = list_successors(view, group_of(view), N2)
    assert image.reference in successor.needs.image_names


def test_a_stopped_or_completed_service_needs_nothing():
    """Neither starts again on the new node."""
    view = cluster(service(), service("stopped", replicas=0), service("setup"))
    slot = a_slot(1, "setup")
    assert list_roles(with_store(view, job_verdicts={slot: JobVerdict(slot, 1, 0)})) == {
        "db": Role.USER
    }


def test_a_service_follows_if_it_has_no_data_and_runs_only_beside_the_volumes():
    """One that may not run on the new node goes to another, so its image is not needed there."""
    stateless = [a_service("web"), a_service("api", replicas=2), a_service("away")]
    others = [a_service("zoned", placement=IN_ZONE_A), service("files", ("wal",))]
    names = ("db", "web", "api", "zoned", "files")
    tasks = {
        1: [a_task(number, a_slot(1, name)) for number, name in enumerate(names, 1)],
        3: [a_task(8, a_slot(2, "api")), a_task(9, a_slot(1, "away"))],
    }
    view = cluster(service(), *stateless, *others, zones="abb", tasks=tasks)
    assert list_roles(view) == {"db": Role.USER, "web": Role.FOLLOWER}


def test_the_status_names_the_image_that_a_move_waits_for():
    """Another project's image on the same node is not shown."""
    view = protected()
    operation = enter_step(VolumeOperation(kind="move", node_id=N2), Step.PULL_IMAGES)
    pin = with_operation(view.snapshot.volume_pins[DATA], operation)
    snapshot = replace(view.snapshot, volume_pins={DATA: pin})
    activities = [
        symptom.activity
        for project in ("shop", "other")
        for symptom in list_operation_symptoms(snapshot, {(N2, project): "is receiving db:1"})
    ]
    assert activities == [
        "volume shop/data: move: n2 is receiving db:1",
        "volume shop/data: move: pulling its images",
    ]
