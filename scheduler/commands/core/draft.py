"""Defines an API write's context (`WriteContext`) and uncommitted transaction (`Draft`)."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any

from dray.errors import RevisionConflict
from dray.model import RevisionOutcome, ServiceKey, ServiceRecord, StoreRevision
from dray.names import RequestId, TaskId
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import volume_key
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.scheduler.store.core.staging import KeyReservation
from dray.scheduler.store.interface import Compare, CompareField, Operation, Put
from dray.views import TagPin


@dataclass(frozen=True, slots=True)
class WriteContext:
    """The context that every write is drafted with.

    Attributes:
        now_unix_s: When it was accepted.
        if_revision: Revision that the object must still have; 0: it must not exist; None: any.
        revisions_in_use: Returns the revisions of a service that its tasks run; those are kept,
            however old.
            None: they are unknown, and no old revision is deleted.
        user: The calling user; empty: unknown.
        has_service_failed: Returns whether all tasks of a service have exited permanently, and one
            has failed. None: unknown.
        observed_outcome: Returns a revision's outcome, judged by its tasks. None: unknown.
        task_id: The task that calls through Docker's socket; None: the user calls directly.
        git_commit: The commit that a sync deploys; empty: the write is not a sync's.
        extra_put: Returns a value to commit with a project's write, from the resulting snapshot.
        data_snapshot_id: The snapshot of the project's volumes from before an apply; empty: none.
        stop_grace_s: The grace period of the tasks that it stops; None: their own.
        stopped_replicas: Services that it leaves without replicas, each with the number that
            `dray start` gives it.
        tag_pins: The project's table of images, as a deployment has chosen it; None: it has not.
        earlier_contents: Services, each with the content that its revisions without an identity of
            their image have run.
        has_service_ended: Returns whether all slots of a service's newest revision have exited
            permanently. None: unknown.
        has_ended_replica: Returns whether a replica of a service has ended, and is not restarted.
        is_service_working: Returns whether a task of a service may be running. None: unknown.
    """

    request_id: RequestId
    now_unix_s: float
    if_revision: int | None = None
    revisions_in_use: Callable[[ServiceKey], Collection[int]] | None = None
    user: str = ""
    has_service_failed: Callable[[ServiceKey], bool] | None = None
    observed_outcome: Callable[[ServiceRecord], RevisionOutcome] | None = None
    task_id: TaskId | None = None
    git_commit: str = ""
    extra_put: Callable[[Snapshot], Put] | None = None
    data_snapshot_id: str = ""
    stop_grace_s: float | None = None
    stopped_replicas: tuple[tuple[str, int], ...] = ()
    tag_pins: tuple[TagPin, ...] | None = None
    earlier_contents: tuple[tuple[str, str], ...] = ()
    has_service_ended: Callable[[ServiceRecord], bool] | None = None
    has_ended_replica: Callable[[ServiceKey], bool] = lambda _: False
    is_service_working: Callable[[ServiceRecord], bool] | None = None


@dataclass(frozen=True, slots=True)
class Draft:
    """A write that is ready to be committed.

    Attributes:
        compares: The conditions that must still hold.
        operations: The writes; empty: nothing changes.
        snapshot_after: The snapshot as it would be afterwards.
        reply: The response, a class of `dray.views`. A `revision` of 0 in it means the commit's.
        project: The project that it changes; empty: none.
        prerequisite_puts: Values to store beforehand, which have no effect without this write.
        address_claims: Addresses to reserve beforehand.
        staged_operations: Further writes of any size, which take effect atomically with
            `operations`.
    """

    compares: tuple[Compare, ...]
    operations: tuple[Operation, ...]
    snapshot_after: Snapshot
    reply: Any
    project: str = ""
    prerequisite_puts: tuple[Put, ...] = ()
    address_claims: tuple[KeyReservation, ...] = ()
    staged_operations: tuple[Operation, ...] = ()


def check_revision(what: str, asked: int | None, found: int) -> None:
    """Refuse a write of an object that has changed since the caller read it.

    Args:
        what: The object, for the message.
        asked: The call's `if_revision`.
        found: The object's revision; 0: it does not exist.

    Raises:
        RevisionConflict: They differ.
    """
    if asked is None or asked == found:
        return
    if asked == 0:
        text = f"{what} exists already, at revision {found}"
    elif found == 0:
        text = f"{what} does not exist, so it has no revision {asked}"
    else:
        text = f"{what} is at revision {found}, not {asked}"
    raise RevisionConflict(
        text, hint="read it again, then retry your change", context={"revision": str(found)}
    )


def add_pins(snapshot: Snapshot, draft: Draft, pins: Collection[VolumePin]) -> Draft:
    """Add pins to a write, which then holds only if they have not changed since the snapshot."""
    if not pins:
        return draft
    puts = [Put(volume_key(pin.project, pin.volume), encode(pin)) for pin in pins]
    revisions = (snapshot.mod_revisions.get(put.key, StoreRevision(0)) for put in puts)
    unchanged = (
        Compare(put.key, CompareField.MOD_REVISION, revision)
        for put, revision in zip(puts, revisions, strict=True)
    )
    after = {
        **draft.snapshot_after.volume_pins,
        **{VolumeKey(p.project, p.volume): p for p in pins},
    }
    return dataclasses.replace(
        draft,
        compares=(*draft.compares, *unchanged),
        operations=(*draft.operations, *puts),
        snapshot_after=dataclasses.replace(draft.snapshot_after, volume_pins=after),
    )
