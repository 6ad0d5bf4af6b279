"""Decides which snapshots from before deployments are kept, and drafts the revert to one.

The revert of the services and the new pins are one transaction. The pins name the snapshot and keep
tasks away until it is in place, so whichever scheduler leads can finish the revert.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

from dray.cluster.replication import PoolSnapshot, PoolVolume, ReplicaReport
from dray.data.kinds import DataKind, classify_mount
from dray.errors import FailedPrecondition
from dray.names import NodeId
from dray.scheduler.commands.core.draft import Draft, WriteContext, add_pins
from dray.scheduler.commands.core.releases import revert_project
from dray.scheduler.features.volumes.core.operations import Kind, begin
from dray.scheduler.features.volumes.core.promotion import PROMOTIONS_MAX
from dray.scheduler.features.volumes.core.snapshots import RELEASE_PREFIX, find_in_report
from dray.scheduler.planning.reconcile.data.anonymous_volumes import list_project_volumes
from dray.scheduler.planning.reconcile.data.copies import pin_volume_to_node
from dray.scheduler.planning.reconcile.data.protection import with_default_copies
from dray.scheduler.planning.reconcile.data.users import list_tasks
from dray.scheduler.planning.reconcile.stale_guard import is_task_undone, waits_for_reverted_data
from dray.scheduler.planning.replication.groups import VolumeGroup, lineage_of, list_groups
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.state.core.lookup import services_of
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.releases import (
    choose_revert_release,
    find_last_deployment,
    list_releases,
)
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.scheduler.store.core.volume_records import (
    ReplicaPromotion,
    VolumeOperation,
    VolumeReplication,
)
from dray.views import RevertProjectDataResponse

FORK_PREFIX: Final = f"{RELEASE_PREFIX}-fork-"  # temporary, but no round may remove it
RELEASES_KEPT: Final = 3  # of those whose apply may yet follow
UNAPPLIED_RELEASE_AGE_S: Final = 600.0
ABANDONED_FORK_AGE_S: Final = 86_400.0
_PLAIN_REVERT_HINT: Final = (
    "nothing was changed; revert without --with-data, or restore a backup: "
    "`dray volume list-backups {}`"
)


def has_replicated_volumes(snapshot: Snapshot, project: str) -> bool:
    """Return whether a project's stored file or its defaults ask for replicas."""
    volumes = list_project_volumes(snapshot, project)
    return any(with_default_copies(snapshot, project, spec).copies > 1 for spec in volumes)


def list_project_groups(groups: Sequence[VolumeGroup], project: str) -> list[VolumeGroup]:
    """Return the groups in which a project has replicated volumes."""
    return [group for group in groups if group.key.project == project and group.replicated]


def get_undo_snapshot_id(snapshot: Snapshot, project: str) -> str:
    """Return the snapshot from the end of the release that a revert returns to; empty: none.

    After a revert there is none, so that repeating it sets no data aside.
    """
    releases = list_releases(snapshot, project)
    target = choose_revert_release(releases)
    return target.snapshot_id if target and not find_last_deployment(releases).reverted_from else ""


def get_last_snapshot_id(snapshot: Snapshot, project: str) -> str:
    """Return the snapshot from before the newest release, even if the one before it has failed."""
    releases = list_releases(snapshot, project)
    return releases[1].snapshot_id if len(releases) > 1 else ""


def list_obsolete(stored: PoolVolume, needed_id: str, last_id: str = "") -> tuple[str, ...]:
    """Return the release snapshots that no revert can use, and those of interrupted forks."""
    forks = [item for item in stored.snapshots if item.snapshot_id.startswith(FORK_PREFIX)]
    releases = [
        item
        for item in stored.snapshots
        if item.snapshot_id.startswith(f"{RELEASE_PREFIX}-") and item not in forks
    ]
    ids = [item.snapshot_id for item in releases]
    old = (
        *releases[: ids.index(needed_id) if needed_id in ids else 0],  # a later apply has followed
        *releases[:-RELEASES_KEPT],
        *(item for item in releases[-RELEASES_KEPT:] if item.age_s > UNAPPLIED_RELEASE_AGE_S),
        *(item for item in forks if item.age_s > ABANDONED_FORK_AGE_S),
    )
    obsolete = (item.snapshot_id for item in old if item.snapshot_id not in (needed_id, last_id))
    return tuple(dict.fromkeys(obsolete))


def find_release_snapshot(
    view: ReplicationView, project: str, number: int, reports: Mapping[NodeId, ReplicaReport]
) -> PoolSnapshot:
    """Return the snapshot from the end of a release; `reports` are those of the volumes' nodes.

    Raises:
        FailedPrecondition: A replicated volume of the project lacks it.
    """
    groups = list_project_groups(list_groups(view.snapshot), project)
    releases, hint = list_releases(view.snapshot, project), _PLAIN_REVERT_HINT
    snapshot_id = next(release.snapshot_id for release in releases if release.number == number)
    if not groups or not snapshot_id or releases[0].reverted_from:
        cause = f"snapshot from the end of release {number}" if groups else "replicated volume"
        raise FailedPrecondition(f"project {project} has no {cause}", hint=hint.format(project))
    ages_s = []
    for volume in (volume for group in groups for volume in group.replicated):
        node_id = volume.pin.node_id
        stored = find_in_report(reports.get(node_id, ReplicaReport()), volume.pin.volume)
        wanted = (snapshot_id, lineage_of(volume.pin))
        matches = [item for item in stored.snapshots if (item.snapshot_id, item.lineage) == wanted]
        if not matches:
            raise FailedPrecondition(
                f"{volume.display_name} on {view.name_of(node_id)} has no snapshot from the end of "
                f"release {number}: it has moved, failed over or been restored since, its pool "
                "was full, it was not replicated then, or later deployments have replaced it",
                hint=hint.format(project),
            )
        ages_s.append(matches[0].age_s)
    return PoolSnapshot(snapshot_id, age_s=max(ages_s))


def pin_new_lineage(
    snapshot: Snapshot, old: VolumePin, snapshot_id: str, now_unix_s: float
) -> VolumePin:
    """Return the pin of a volume whose data is replaced on its own node.

    Replicas of the old lineage are never promoted, and are no remnants. The leases stay in force.
    """
    state, key = old.replication or VolumeReplication(), VolumeKey(old.project, old.volume)
    promotion = ReplicaPromotion(old.generation, lineage_of(old), snapshot_id)
    promotions = (*state.promotions, promotion)[-PROMOTIONS_MAX:]
    pin = pin_volume_to_node(snapshot, key, old.node_id, now_unix_s, is_made=True)
    return replace(pin, replication=replace(state, promotions=promotions))


def draft_data_revert(
    view: ReplicationView,
    project: str,
    reports: Mapping[NodeId, ReplicaReport],
    call: WriteContext,
    to_release: int | None = None,
) -> Draft:
    """Revert a project, and mark its replicated volumes for the snapshot of that release.

    Raises:
        DrayError: The services or one of the volumes cannot be reverted.
    """
    snapshot = view.snapshot
    draft = revert_project(snapshot, project, call, to_release)
    number = draft.reply.to_release
    chosen = find_release_snapshot(view, project, number, reports)
    if draft.reply.is_unchanged:
        raise FailedPrecondition(
            f"project {project} has the content of release {number} already",
            hint=_PLAIN_REVERT_HINT.format(project),
        )
    groups = list_project_groups(list_groups(snapshot), project)
    volumes = [volume for group in groups for volume in group.replicated]
    mounting = {key.service for group in groups for key in group.services}
    _refuse_running_runs(snapshot, project, mounting | {s.service for s in draft.reply.services})
    pins = [pin for g in groups for pin in _begin_revert(snapshot, g, chosen.snapshot_id, call)]
    # An interrupted backup may span several groups; the revert's own pins come last.
    pins.sort(key=lambda pin: pin.is_reverting)
    draft = add_pins(snapshot, draft, {pin.volume: pin for pin in pins}.values())
    names = tuple(volume.display_name for volume in volumes)
    reply = RevertProjectDataResponse(
        services=draft.reply.services,
        kept_secrets=draft.reply.kept_secrets,
        release=draft.reply.release,
        to_release=number,
        snapshot_id=chosen.snapshot_id,
        age_s=chosen.age_s,
        volumes=names,
        unchanged_volumes=tuple(sorted(_list_data(draft.snapshot_after, project) - set(names))),
    )
    return replace(draft, reply=reply)


def _begin_revert(
    snapshot: Snapshot, group: VolumeGroup, snapshot_id: str, call: WriteContext
) -> Iterator[VolumePin]:
    """Yield the pins that store the revert of one group."""
    keys = [volume.key for volume in group.replicated]
    if any(volume.pin.is_reverting for volume in group.volumes):
        raise FailedPrecondition(
            f"the data of {group.display_name} is being reverted already",
            hint=f"the leader finishes that; see `dray volume ls -p {group.key.project}`",
        )
    intent = VolumeOperation(f"{call.request_id}-{group.key.volume}", Kind.REVERT, by=call.user)
    for pin in begin(snapshot, keys, intent):
        if VolumeKey(pin.project, pin.volume) in keys:
            new = pin_new_lineage(snapshot, pin, snapshot_id, call.now_unix_s)
            assert new.replication is not None
            state = replace(new.replication, reverting_to=snapshot_id)
            yield replace(new, replication=state, operation=pin.operation)
        else:
            yield pin


def _refuse_running_runs(snapshot: Snapshot, project: str, affected: set[str]) -> None:
    """Refuse while a run of an affected service lasts; a revert does not change its revision."""
    for assignment in snapshot.assignments.values():
        for task in assignment.tasks:
            key = task.slot.service_key
            record = snapshot.services.get(key) if key.project == project else None
            if record and record.spec.dray.run and record.spec.dray.run.job in affected:
                raise FailedPrecondition(
                    f"the run {project}/{key.service} would continue on the reverted data",
                    hint=f"wait for it, or end it: `dray stop {project}/{key.service}`",
                )


def _list_data(snapshot: Snapshot, project: str) -> set[str]:
    """Return a project's named volumes, and the directories that its services write to."""
    return {f"{project}/{spec.key}" for spec in list_project_volumes(snapshot, project)} | {
        mount.source
        for record in services_of(snapshot, project).values()
        for mount in record.spec.task.container.mounts
        if classify_mount(mount) is DataKind.HOST_PATH and not mount.read_only
    }


def find_blocking_service(view: ReplicationView, group: VolumeGroup) -> str:
    """Return a service that must stop before a group's data is replaced; empty: there is none."""
    snapshot, project = view.snapshot, group.key.project
    for volume in (volume for volume in group.volumes if volume.pin.is_reverting):
        for _, task in list_tasks(snapshot, volume.key, group.node_id):
            return task.slot.service
    for node_id, assignment in snapshot.assignments.items():
        for task in () if view.is_lost(node_id) else assignment.tasks:
            if task.slot.project == project and is_task_undone(snapshot, task):
                return task.slot.service
    for key in snapshot.rollouts:  # the planner ends them, so that none returns to the undone code
        record = snapshot.services.get(key) if key.project == project else None
        if record is not None and waits_for_reverted_data(snapshot, record):
            return key.service
    return ""
