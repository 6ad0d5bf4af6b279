"""A changed definition of a volume never costs its data."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.errors import DrayError, FailedPrecondition, NotFound
from dray.model import Mount, MountKind, ProjectSpec, VolumeSpec
from dray.names import RequestId
from dray.scheduler.commands.core.draft import WriteContext
from dray.scheduler.commands.core.rules.volumes import resolve_volume_names
from dray.scheduler.features.volumes.core.moves import move_volume
from dray.scheduler.planning.reconcile.data.users import list_services
from dray.scheduler.store.core.records import ProjectRecord, VolumeCopy, VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.templates.swarm import REPLICA_VOLUME_SUFFIX
from tests.support.builders import (
    a_container,
    a_key,
    a_node,
    a_record,
    a_service,
    a_snapshot,
    a_task,
    an_id,
    node_id,
)

PLAIN = VolumeSpec("data", "shop_data")
MEMORY = replace(PLAIN, driver_opts=(("device", "tmpfs"), ("o", "size=1m"), ("type", "tmpfs")))
LARGER = replace(PLAIN, driver_opts=(("device", "tmpfs"), ("o", "size=9m"), ("type", "tmpfs")))
SHARE = replace(PLAIN, driver_opts=(("device", ":/a"), ("o", "addr=192.0.2.1"), ("type", "nfs")))
PLUGIN = replace(PLAIN, driver="cloud")
LABELLED = replace(PLAIN, labels=(("a", "1"),))


def a_store(volume: VolumeSpec, *, pinned: bool | None = True, used: bool = True) -> Snapshot:
    """Return a store with a project that has one volume.

    Args:
        volume: The volume.
        pinned: Whether its node has reported it; None: it has no pin.
        used: Whether a service mounts it.
    """
    mounts = (Mount(MountKind.VOLUME, "data", "/data"),) if used else ()
    record = a_record(a_service(container=replace(a_container(), mounts=mounts)))
    pin = VolumePin("shop", volume.name, node_id(1), is_made=bool(pinned))
    return replace(
        a_snapshot([record]),
        projects={"shop": ProjectRecord(ProjectSpec("shop", volumes=(volume,)))},
        volume_pins={} if pinned is None else {VolumeKey("shop", volume.name): pin},
    )


def name_after(store: Snapshot, volume: VolumeSpec) -> str:
    """Return the name that the volume goes by when a file has it so."""
    (found,) = resolve_volume_names(store, ProjectSpec("shop", volumes=(volume,))).volumes
    assert replace(found, name=volume.name) == volume
    return found.name


@pytest.mark.parametrize("after", [LABELLED, MEMORY, PLUGIN])
def test_redefining_a_volume_that_has_data_is_refused(after: VolumeSpec) -> None:
    """What the volume holds would be out of sight; the refusal says what to do."""
    with pytest.raises(FailedPrecondition, match="shop_data exists with data") as raised:
        name_after(a_store(PLAIN), after)
    assert raised.value.context["field"].startswith("volumes.data.")
    assert "dray down --volumes" in raised.value.hint


@pytest.mark.parametrize(("before", "after"), [(MEMORY, LARGER), (MEMORY, PLAIN), (SHARE, MEMORY)])
def test_a_changed_volume_without_own_data_gets_a_generated_name(
    before: VolumeSpec, after: VolumeSpec
) -> None:
    """Under another name, as containers may still use the first one; and again after that."""
    assert name_after(a_store(before), after) == "shop_data.anew2"
    second = replace(before, name="shop_data.anew2")
    assert name_after(a_store(second), after) == "shop_data.anew3"


def test_a_generated_volume_name_stays_until_the_definition_changes() -> None:
    """The file has the first name forever; the store knows the one in use."""
    assert name_after(a_store(replace(LARGER, name="shop_data.anew2")), LARGER) == "shop_data.anew2"
    assert name_after(a_store(PLAIN), PLAIN) == "shop_data"


def test_a_volume_may_be_redefined_under_a_new_name() -> None:
    """Whoever writes it means it; the first volume stays with its data."""
    assert name_after(a_store(PLAIN), replace(LABELLED, name="other")) == "other"


def test_a_tmpfs_volume_reusing_an_old_volumes_name_gets_a_generated_name() -> None:
    """It was made with other options, perhaps; a volume with data is wanted as it is."""
    store = a_store(MEMORY)
    pins = {**store.volume_pins, VolumeKey("shop", "old"): VolumePin("shop", "old", node_id(1))}
    store = replace(store, volume_pins=pins)
    assert name_after(store, replace(LARGER, name="old")) == "old.anew2"
    assert name_after(store, replace(PLAIN, name="old")) == "old"


def test_a_volume_that_was_never_created_may_change() -> None:
    """A driver's option that failed is mended in the file."""
    assert name_after(a_store(PLAIN, pinned=None), LABELLED) == "shop_data"
    assert name_after(a_store(PLAIN, pinned=False), LABELLED) == "shop_data.anew2"
    assert name_after(a_store(PLUGIN, pinned=None, used=False), PLAIN) == "shop_data"


def test_changing_the_driver_of_a_used_plugin_volume_is_refused() -> None:
    """Where a task could have been, there may be data."""
    with pytest.raises(FailedPrecondition):
        name_after(a_store(PLUGIN, pinned=None), PLAIN)


APART = replace(PLAIN, name=f"shop_data{REPLICA_VOLUME_SUFFIX}")


def _asked(replicas: int, volume: VolumeSpec) -> ProjectSpec:
    mounts = (Mount(MountKind.VOLUME, "data", "/data"),)
    container = replace(a_container(), mounts=mounts)
    return ProjectSpec("shop", (a_service(replicas=replicas, container=container),), (), (volume,))


def _running(*replicas: int, volume: VolumeSpec) -> Snapshot:
    """Return a store whose service has had these numbers of replicas, the newest last."""
    kept = [
        a_record(_asked(number, volume).services[0], revision=revision)
        for revision, number in enumerate(replicas, start=1)
    ]
    return replace(
        a_snapshot(kept[-1:]),
        projects={"shop": ProjectRecord(replace(_asked(1, volume), services=()))},
        revisions={(a_key(), each.revision): each for each in kept[:-1]},
    )


@pytest.mark.parametrize(("before", "after"), [(PLAIN, APART), (APART, PLAIN)])
def test_a_volume_change_that_would_cut_replicas_off_from_their_data_is_refused(
    before: VolumeSpec, after: VolumeSpec
) -> None:
    """With `max_replicas_per_node` all but the first would find nothing, without it the first's."""
    for numbers in ((2,), (2, 0)):  # it runs, or was stopped
        with pytest.raises(FailedPrecondition, match="the replicas of web") as raised:
            resolve_volume_names(_running(*numbers, volume=before), _asked(3, after))
        assert raised.value.context["field"] == "volumes.data"
        assert "dray scale shop/web=1" in raised.value.hint
    for store, number in ((_running(2, 1, volume=before), 3), (_running(3, volume=before), 1)):
        assert resolve_volume_names(store, _asked(number, after)).volumes == (after,)


def test_a_move_repins_only_an_unused_local_volume() -> None:
    """It counts as made there, so that an empty one never takes its place."""
    call = WriteContext(RequestId(an_id(9)), 7.0)
    store = replace(a_store(PLAIN), nodes={node_id(2): a_node(2)})
    after = move_volume(store, "shop", "shop_data", "n2", call).snapshot_after
    old = VolumeCopy(node_id(1), "", 1, is_made=True)  # until it is removed
    pin = VolumePin("shop", "shop_data", node_id(2), 7.0, True, "", 2, "n2", (old,))
    assert after.volume_pins == {VolumeKey("shop", "shop_data"): pin}
    with pytest.raises(NotFound, match="no volume other"):
        move_volume(store, "shop", "other", "n2", call)
    running = a_snapshot(tasks={1: [a_task(1)]}).assignments
    with pytest.raises(FailedPrecondition, match="shop/web uses the volume"):
        move_volume(replace(store, assignments=running), "shop", "shop_data", "n2", call)
    for volume in (replace(PLAIN, external=True), SHARE, PLUGIN):
        with pytest.raises(DrayError):
            move_volume(
                replace(a_store(volume), nodes=store.nodes), "shop", "shop_data", "n2", call
            )


def test_volume_users_include_other_projects() -> None:
    """Also services of projects that name it as external."""
    store = a_store(PLAIN)
    mounts = (Mount(MountKind.VOLUME, "theirs", "/data"),)
    other = a_record(a_service(container=replace(a_container(), mounts=mounts)), project="bank")
    external = VolumeSpec("theirs", "shop_data", external=True)
    bank = ProjectRecord(ProjectSpec("bank", volumes=(external,)))
    store = replace(
        store,
        services={**store.services, a_key(project="bank"): other},
        projects={**store.projects, "bank": bank},
    )
    for project in ("shop", "bank"):
        users = list_services(store, VolumeKey(project, "shop_data"))
        assert users == {a_key(), a_key(project="bank")}
