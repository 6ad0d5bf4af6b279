"""Which volumes the leader releases, and how the removal of a project waits for that."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cluster.node_messages import KeptVolumeReport, NodeVolume
from dray.model import NodeCondition, ProjectSpec, ServiceKey, VolumeSpec
from dray.scheduler.planning.reconcile import DeleteProject, NodeObservation, ObservedState
from dray.scheduler.planning.reconcile.volume_claims import VolumeClaims, VolumeReleases
from dray.scheduler.store.core.records import ProjectRecord, RolloutVerdict
from dray.templates.swarm import STANDALONE_SERVICES_PROJECT
from dray.views import RolloutState
from tests.support.builders import a_key, a_record, node_id
from tests.unit.scheduler.features.volumes.builders import service
from tests.unit.scheduler.planning.reconcile.project_removal import plan_of, removing

DATA = NodeVolume("shop", "data", "shop_data")
EXTERNAL = NodeVolume("", "", "ext")
SHARED = NodeVolume("shop", "both", "both")
SET_ASIDE = NodeVolume("blog", "old.diverged-1", "blog_old.diverged-1")
ALL = KeptVolumeReport((DATA, EXTERNAL, SHARED, SET_ASIDE))
DONE = KeptVolumeReport((SHARED, SET_ASIDE), (DATA, EXTERNAL))
BLOG = {ServiceKey("blog", "db"): a_record(service(sources=("both",)), project="blog")}
REMOVING = replace(removing(with_volumes=False), services=BLOG)
DEPLOYED = replace(
    REMOVING,
    projects={name: ProjectRecord(p.spec) for name, p in REMOVING.projects.items()},
    services=BLOG | {a_key("db"): a_record(service(sources=("data", "ext"), replicas=0))},
)


def observe(report, condition=NodeCondition.READY, **fields):
    """Return one node with this report."""
    node = NodeObservation(condition, 0.0, kept_volumes=report, **fields)
    return ObservedState({node_id(1): node})


def test_a_removed_projects_volumes_are_released_once_and_reclaimed_on_redeploy() -> None:
    """Once per report, and they are claimed again when the project returns."""
    releases, due = VolumeReleases(), {node_id(1): ("ext", "shop_data")}
    assert releases.update(DEPLOYED, observe(ALL), ()) == {}
    assert releases.update(REMOVING, observe(ALL), ()) == due
    assert releases.update(REMOVING, observe(ALL), ()) == {}
    assert releases.update(REMOVING, observe(replace(ALL)), ()) == due, "a new stream"
    assert releases.update(REMOVING, observe(DONE), ()) == {}
    assert releases.update(DEPLOYED, observe(DONE), ()) == {node_id(1): ()}


def test_a_removed_services_volumes_are_released_while_its_project_stays() -> None:
    """Once its tasks are gone. The end of another service's tasks does not take that back."""
    releases, without_db = VolumeReleases(), replace(DEPLOYED, services=BLOG)
    assert releases.update(without_db, observe(ALL), [a_key("db")]) == {}
    due = releases.update(replace(without_db, assignments={}), observe(ALL), ())
    assert due == {node_id(1): ("ext", "shop_data")}
    assert releases.update(replace(without_db, assignments={}), observe(DONE), [a_key("web")]) == {}


@pytest.mark.parametrize("state", [None, *RolloutState])
def test_a_volume_that_an_update_drops_is_held_until_that_is_complete(state) -> None:
    """A rollback needs it, and no container has it meanwhile."""
    key = a_key("db")
    snapshot = replace(
        DEPLOYED,
        services=BLOG | {key: a_record(service(sources=("ext",)), revision=2)},
        revisions={(key, 1): DEPLOYED.services[key]},
        rollouts={} if state is None else {key: RolloutVerdict(key, state, 1, 2)},
    )
    due = {node_id(1): ("shop_data",)} if state is RolloutState.COMPLETED else {}
    assert VolumeReleases().update(snapshot, observe(ALL), [key]) == due


def test_no_volume_is_released_with_assigned_tasks_or_unreadable_records() -> None:
    """While a task is assigned, or a stored value cannot be read."""
    assert VolumeReleases().update(REMOVING, observe(ALL), [ServiceKey("shop", "db")]) == {}
    damaged = replace(REMOVING, damaged={"projects/other": "truncated"})
    assert VolumeReleases().update(damaged, observe(ALL), ()) == {}


def test_an_unused_volume_of_the_standalone_services_project_is_released() -> None:
    """Its project outlives it."""
    spec = ProjectSpec(STANDALONE_SERVICES_PROJECT, volumes=(VolumeSpec("v", "v"),))
    snapshot = replace(DEPLOYED, projects={spec.name: ProjectRecord(spec)}, services={})
    report = KeptVolumeReport((NodeVolume(spec.name, "v", "v"),))
    assert VolumeReleases().update(snapshot, observe(report), ()) == {node_id(1): ("v",)}


def test_deploying_an_unrelated_project_rechecks_no_volumes(monkeypatch) -> None:
    """A node's volumes are not examined when a project that it does not have is deployed."""
    releases = VolumeReleases()
    releases.update(DEPLOYED, observe(ALL), ())
    monkeypatch.setattr(VolumeClaims, "covers", lambda *_: pytest.fail("examined"))
    projects = {**DEPLOYED.projects, "wiki": ProjectRecord(ProjectSpec("wiki"))}
    assert releases.update(replace(DEPLOYED, projects=projects), observe(ALL), ()) == {}


@pytest.mark.parametrize(
    ("observed", "is_deleted"),
    [
        (observe(ALL), False),
        (observe(KeptVolumeReport((EXTERNAL,))), False),
        (observe(DONE), True),
        (observe(None), True),
        (observe(ALL, NodeCondition.DOWN), True),
        (observe(ALL, engine_unresponsive_since_unix_s=1.0), True),
    ],
)
def test_project_deletion_waits_for_volume_release_except_on_old_or_down_nodes(
    observed, is_deleted
) -> None:
    """Not for an older node, or one that is away."""
    verdicts = plan_of(REMOVING, observed).verdicts
    assert any(isinstance(verdict, DeleteProject) for verdict in verdicts) == is_deleted
