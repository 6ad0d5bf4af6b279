"""Writes of services that are scaled automatically: what runs counts, unless a user scales."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.errors import FailedPrecondition
from dray.model import Autoscale, ProjectSpec, ServiceExtensions, ServiceSpec
from dray.names import RequestId
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.commands.core.projects import (
    ApplyRequest,
    apply_project,
    revert_service,
    scale_services,
)
from dray.scheduler.commands.core.rules.autoscaled_replicas import manual_scale_warnings
from dray.scheduler.store.core.records import ProjectRecord
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import ChangeKind
from tests.support.builders import a_key, a_record, a_service, a_snapshot, an_id

CALL = WriteContext(RequestId(an_id(3)), 1_000.0)
SCALED = ServiceExtensions(autoscale=Autoscale(2, 10, 70))


def a_store(replicas: int, dray: ServiceExtensions = SCALED) -> Snapshot:
    """Return a project whose service runs so many replicas."""
    web = a_record(a_service(replicas=replicas, dray=dray), revision=2)
    older = a_record(a_service(replicas=3, image="web:0", dray=dray))
    return replace(
        a_snapshot([web]),
        projects={"shop": ProjectRecord(ProjectSpec("shop"))},
        revisions={(a_key(), older.revision): older},
    )


def applied(store: Snapshot, service: ServiceSpec) -> Draft:
    """Return what applying a file with this service comes to."""
    return apply_project(store, ApplyRequest(ProjectSpec("shop", (service,))), CALL)


def replicas(draft: Draft) -> int:
    """Return how many replicas the service has afterwards."""
    return draft.snapshot_after.services[a_key()].spec.mode.replicas


def test_reapplying_a_file_keeps_the_autoscaled_count() -> None:
    """Though it says one replica, and seven run."""
    draft = applied(a_store(7), a_service(dray=SCALED))
    assert [each.kind for each in draft.reply.services] == [ChangeKind.UNCHANGED]


@pytest.mark.parametrize(
    ("running", "asked", "bounds", "expected"),
    [
        (7, 1, (2, 10), 7),
        (7, 1, (2, 5), 5),
        (7, 1, (8, 9), 8),
        (0, 3, (2, 10), 3),
        (7, 0, (2, 9), 0),
    ],
    ids=["kept", "lower bounds", "higher bounds", "was off", "switched off"],
)
def test_a_changed_file_keeps_the_current_count_within_its_bounds(
    running: int, asked: int, bounds: tuple[int, int], expected: int
) -> None:
    """Within its bounds; a service without replicas is off."""
    dray = ServiceExtensions(autoscale=Autoscale(*bounds, 70))
    service = a_service(replicas=asked, image="web:2", dray=dray)
    assert replicas(applied(a_store(running), service)) == expected
    assert replicas(applied(a_store(running, ServiceExtensions()), service)) == expected


def test_a_revert_keeps_the_current_replica_count() -> None:
    """It had three replicas, and the load of today needs seven."""
    draft = revert_service(a_store(7), "shop", "web", 1, CALL)
    assert draft.snapshot_after.services[a_key()].spec.task.container.image.reference == "web:0"
    assert replicas(draft) == 7


def test_manual_scaling_is_allowed_only_within_the_bounds_or_to_zero() -> None:
    """The answer says for how long the number holds."""
    draft = scale_services(a_store(7), "shop", {"web": 9}, CALL)
    assert replicas(draft) == 9
    (note,) = manual_scale_warnings(draft.snapshot_after, "shop", ["web"])
    assert "it keeps 9 for 5 minutes" in note
    draft = scale_services(a_store(7), "shop", {"web": 0}, CALL)
    assert replicas(draft) == 0
    assert not list(manual_scale_warnings(draft.snapshot_after, "shop", ["web"]))
    for wanted in (1, 11):
        with pytest.raises(FailedPrecondition, match="from 2 to 10 replicas"):
            scale_services(a_store(7), "shop", {"web": wanted}, CALL)
