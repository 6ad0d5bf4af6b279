"""A partial apply keeps the rest of the project, and removes only what it names."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.errors import DrayError, FailedPrecondition, InvalidRequest
from dray.model import Mount, MountKind, NetworkSpec, ProjectSpec, VolumeSpec
from dray.names import RequestId
from dray.scheduler.commands.core.draft import WriteContext
from dray.scheduler.commands.core.projects import ApplyRequest, apply_project
from dray.scheduler.store.core.records import ProjectRecord
from dray.scheduler.store.core.snapshot import Snapshot
from tests.support.builders import a_container, a_record, a_service, a_snapshot, an_id

CALL = WriteContext(RequestId(an_id(3)), 1_000.0)
DATA, OLD = VolumeSpec("data", "shop_data"), VolumeSpec("old", "shop_old")
ENCRYPTED = NetworkSpec("back", "shop_back", driver_opts=(("encrypted", ""),))  # refused here


def a_store() -> Snapshot:
    """Return a project of an older release whose service mounts one of two volumes."""
    mounts = (Mount(MountKind.VOLUME, "data", "/data"),)
    web = a_record(a_service(container=replace(a_container(), mounts=mounts)))
    spec = ProjectSpec("shop", networks=(ENCRYPTED,), volumes=(DATA, OLD))
    return replace(a_snapshot([web]), projects={"shop": ProjectRecord(spec)})


def after(part: ProjectSpec, *removed: str) -> ProjectSpec:
    """Return the project when a part of it was applied."""
    wanted = ApplyRequest(part, is_partial=True, removed_paths=frozenset(removed))
    return apply_project(a_store(), wanted, CALL).snapshot_after.projects["shop"].spec


def test_a_partial_apply_removes_only_the_volume_in_its_removed_paths() -> None:
    """The services stay, and so does the other volume."""
    assert after(ProjectSpec("shop"), "volumes.old").volumes == (DATA,)


@pytest.mark.parametrize(
    ("removed", "error", "words"),
    [
        ("volumes.data", FailedPrecondition, "volumes.data is in use by service web"),
        ("volume.old", InvalidRequest, "'volume.old' is not a part of a project"),
        ("old", InvalidRequest, "'old' is not a part of a project"),
    ],
)
def test_removing_a_used_or_unknown_resource_is_refused(
    removed: str, error: type[DrayError], words: str
) -> None:
    """What is in use, and what is in no part of a project."""
    with pytest.raises(error, match=words):
        after(ProjectSpec("shop"), removed)


def test_specs_accepted_by_an_older_release_are_not_revalidated() -> None:
    """Only what the call itself asks for is held to today's rules."""
    assert after(ProjectSpec("shop", (a_service("api"),))).networks == (ENCRYPTED,)
    with pytest.raises(InvalidRequest, match=r"networks\.back"):
        after(ProjectSpec("shop", networks=(ENCRYPTED,)))
