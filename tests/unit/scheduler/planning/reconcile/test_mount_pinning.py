"""What `reconcile` does beyond its contract, and what it leaves alone."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import (
    Mount,
    MountKind,
    ProjectSpec,
    ServiceExtensions,
    ServiceSpec,
    VolumeLoss,
    VolumeSpec,
)
from dray.scheduler.planning.reasons import VolumeLost
from dray.scheduler.planning.reconcile import CreateTask, ObservedState, reconcile
from dray.scheduler.store.core.records import ProjectRecord, VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from tests.support.builders import CountingIds, a_record, a_service, a_snapshot, node_id


def with_mount(kind: MountKind, source: str = "data") -> ServiceSpec:
    """Return a service with one mount."""
    spec = a_service()
    container = replace(spec.task.container, mounts=(Mount(kind, source, "/data"),))
    return replace(spec, task=replace(spec.task, container=container))


@pytest.mark.parametrize(
    "spec",
    [
        with_mount(MountKind.TMPFS, ""),
        with_mount(MountKind.VOLUME, ""),
        with_mount(MountKind.IMAGE),
    ],
    ids=["tmpfs", "anonymous", "image"],
)
def test_tmpfs_anonymous_and_image_mounts_do_not_pin_a_task(spec: ServiceSpec) -> None:
    """Temporary file systems, anonymous volumes and images may come up on any node."""
    plan = reconcile(a_snapshot([a_record(spec)]), ObservedState(), 0.0, CountingIds())
    (create,) = plan.actions
    assert isinstance(create, CreateTask)
    assert (create.pins, plan.notes) == ((), ())


@pytest.mark.parametrize(
    ("makers", "home"),
    [
        ({}, None),
        ({"store": 2}, 2),
        ({"store": 2, "tools": 2}, 2),
        ({"store": 2, "tools": 3}, None),
    ],
    ids=["nobody", "another project", "two on one node", "two on two nodes"],
)
@pytest.mark.parametrize("loss", VolumeLoss)
def test_a_task_is_pinned_to_its_external_volumes_node_if_only_one_has_it(
    makers: dict[str, int], home: int | None, loss: VolumeLoss
) -> None:
    """Elsewhere its tasks would be refused; it is never given up by those who only use it."""
    spec = replace(with_mount(MountKind.VOLUME), dray=ServiceExtensions(volume_loss=loss))
    project = ProjectSpec("shop", volumes=(VolumeSpec("data", "store_data", external=True),))
    snapshot = replace(
        a_snapshot([a_record(spec)]),
        projects={"shop": ProjectRecord(project)},
        volume_pins={
            VolumeKey(maker, "store_data"): VolumePin(maker, "store_data", node_id(number))
            for maker, number in makers.items()
        },
    )
    plan = reconcile(snapshot, ObservedState(), 0.0, CountingIds())
    (create,) = plan.actions
    assert isinstance(create, CreateTask)
    assert create.pinned_to == (home and node_id(home))
    assert (create.pins, plan.verdicts) == ((), ())


@pytest.mark.parametrize(("path", "is_shared"), [("/srv/data/img", True), ("/srv/data2", False)])
def test_a_shared_directory_does_not_start_empty_by_itself(path: str, is_shared: bool) -> None:
    """The other project would keep the old files."""
    accepting = ServiceExtensions(volume_loss=VolumeLoss.ACCEPT)
    record = a_record(replace(with_mount(MountKind.VOLUME), dray=accepting))
    pins = {
        VolumeKey(name, f"{name}_data"): VolumePin(name, f"{name}_data", node_id(9), host_path=at)
        for name, at in (("shop", "/srv/data"), ("thumbs", path))
    }
    plan = reconcile(
        replace(a_snapshot([record]), volume_pins=pins), ObservedState(), 0.0, CountingIds()
    )
    assert any(isinstance(note.reason, VolumeLost) for note in plan.notes) == is_shared
