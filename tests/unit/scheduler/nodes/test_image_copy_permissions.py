"""An image is copied only to a project that has it already, or is pinned to it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.errors import PermissionDenied
from dray.images import spare_image_name
from dray.model import (
    AttemptReport,
    AttemptState,
    Confinement,
    ContentKind,
    ContentRef,
    ImagePin,
    Platform,
    ProjectSpec,
)
from dray.scheduler.nodes.core.image_sources import image_sources
from dray.scheduler.store.core.records import ProjectRecord
from dray.views import ImageLookup
from tests.support.builders import a_record, a_service, a_slot, a_snapshot, a_task, node_id, task_id

TAG, DIGEST = "example.com/app:1", "sha256:" + "1" * 64
NODES = {node_id(1): Platform(), node_id(2): Platform(), node_id(3): Platform("linux", "arm64")}


def spare(project: str):
    """Return the source that only the leader's copy for this project can be."""
    return node_id(2), ImageLookup(spare_image_name(project, TAG), "", "linux/amd64")


def sources(project: str, pin: ImagePin | None = None, node: int = 1, engines_away=frozenset()):
    """Return the sources for a task of a project on node 1, while `shop` runs on nodes 2 and 3."""
    service = a_service(image=TAG)
    records = [
        a_record(replace(service, image_pin=pin if name == project else None), project=name)
        for name in ("shop", "other")
    ]
    tasks = {n: [a_task(n, a_slot(n, project=project if n == 1 else "shop"))] for n in (1, 2, 3)}
    attempts = {
        task_id(n): AttemptReport(task_id(n), 1, AttemptState.RUNNING, image_digest=f"id{n}")
        for n in (2, 3)
    }
    snapshot = a_snapshot(records, tasks)
    return image_sources(snapshot, attempts, NODES, node_id(node), task_id(1), engines_away)


def test_image_sources_include_same_architecture_nodes_running_the_projects_tasks() -> None:
    """From nodes of the same architecture."""
    assert sources("shop") == [(node_id(2), ImageLookup(TAG, "id2", "linux/amd64")), spare("shop")]


def test_another_project_gets_an_image_only_by_pinned_digest() -> None:
    """Only by a pin, which the registry has confirmed to it."""
    assert sources("other") == [spare("other")] != [spare("shop")]
    by_digest = ImageLookup(f"{TAG}@{DIGEST}", platform="linux/amd64")
    assert sources("other", ImagePin(DIGEST)) == [(node_id(2), by_digest)]


@pytest.mark.parametrize("is_shared", [False, True])
def test_a_registry_login_allows_copying_an_image_no_other_project_uses(is_shared: bool) -> None:
    """An unpinned service whose only replica fails over has no task to copy from."""
    other = a_service(image="example.com/app:2" if is_shared else "example.com/api:1")
    records = [a_record(a_service(image=TAG)), a_record(other, project="other")]
    snapshot = a_snapshot(records, {1: [a_task(1, a_slot(1))]})
    assert image_sources(snapshot, {}, NODES, node_id(1), task_id(1)) == [spare("shop")]
    login = ContentRef(ContentKind.REGISTRY_AUTH, "example.com")
    shop = ProjectRecord(ProjectSpec("shop", ()), contents=(login,))
    snapshot = replace(snapshot, projects={"shop": shop})
    found = image_sources(snapshot, {}, NODES, node_id(1), task_id(1))
    assert found[1:] == ([] if is_shared else [(node_id(2), ImageLookup(TAG, "", "linux/amd64"))])


def test_a_tenants_digest_pin_looks_up_only_project_scoped_image_names() -> None:
    """A tenant can send any digest as a pin."""
    record = a_record(replace(a_service(image=TAG), image_pin=ImagePin(DIGEST)))
    record = replace(record, confinement=Confinement(has_project_image=True))
    snapshot = a_snapshot([record], {1: [a_task(1, a_slot(1))]})
    lookups = image_sources(snapshot, {}, NODES, node_id(1), task_id(1))
    assert {lookup.reference.partition(":")[0] for _, lookup in lookups} == {
        "dray.invalid/shop/app"
    }


def test_a_node_gets_only_images_of_its_own_tasks() -> None:
    """Task 1 is on node 1."""
    with pytest.raises(PermissionDenied):
        sources("shop", node=2)


def test_a_node_with_a_hung_docker_engine_is_not_an_image_source() -> None:
    """It has the image of the very task that is moved away from it."""
    assert sources("shop", ImagePin(DIGEST))
    assert sources("shop", ImagePin(DIGEST), engines_away={node_id(2)}) == []


def test_a_built_image_is_copied_although_another_project_has_its_name() -> None:
    """Staging and production may come from one file."""
    built = "app:dray-0123456789ab"
    records = [a_record(a_service(image=built), project=name) for name in ("shop", "other")]
    snapshot = a_snapshot(records, {1: [a_task(1, a_slot(1))]})
    found = image_sources(snapshot, {}, NODES, node_id(1), task_id(1))
    assert found == [(node_id(2), ImageLookup(built, "", "linux/amd64"))]
