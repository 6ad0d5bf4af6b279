"""Finds the volumes that must never be older than a database, because its rows may refer to them.

Volumes that one service mounts form a group, which has one instant. Across a project's groups, the
files are snapshotted after the database, reach the holder before it, and fail over after it.
Nor may the files be newer, or old rows would refer to deleted files. So they are sent in the
database's rounds, and fail over to the last round that is complete.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace

from dray.cluster.replication import ReplicaReport
from dray.cluster.round_marks import make_round_mark
from dray.data.databases import is_store
from dray.names import NodeId
from dray.scheduler.features.volumes.core.operations import Kind, Step
from dray.scheduler.features.volumes.core.promotion import is_copy_lost
from dray.scheduler.features.volumes.core.snapshots import find_replica
from dray.scheduler.planning.replication.groups import VolumeGroup
from dray.scheduler.planning.replication.nodes import ReplicationView


class _Rank(enum.IntEnum):
    DATABASE = 0
    DEPENDENCY = 1  # of another group's service, and so perhaps a database that is not well known
    FILES = 2


def list_file_groups(database: VolumeGroup, groups: Iterable[VolumeGroup]) -> list[VolumeGroup]:
    """Return the groups of the same project and node that must be as new as this one."""
    neighbours = _list_neighbours(database, groups)
    return [other for other in neighbours if _refers_to(database, other, neighbours)]


def list_databases(files: VolumeGroup, groups: Iterable[VolumeGroup]) -> list[VolumeGroup]:
    """Return the groups of the same project and node in whose rounds these files are sent."""
    neighbours = _list_neighbours(files, groups)
    return [other for other in neighbours if _refers_to(other, files, neighbours)]


def list_awaited_files(
    view: ReplicationView, database: VolumeGroup, groups: Iterable[VolumeGroup], holder_id: NodeId
) -> list[VolumeGroup]:
    """Return the groups whose changes a holder must have before it gets a database's snapshot."""
    return [
        files
        for files in list_file_groups(database, groups)
        if files.replicated and holder_id in files.holders and not is_copy_lost(view, files)
        if not files.is_held or _find_move_step(files) in (Step.STOP, Step.SEND_LAST)
    ]


def may_send_files(files: VolumeGroup) -> bool:
    """Return whether a database's round may run one for files, which no operation is sending.

    It must not wait for their services to stop, since those may wait for the database to serve.
    """
    return not files.is_held or _find_move_step(files) == Step.STOP


def _find_move_step(group: VolumeGroup) -> str:
    operation = group.volumes[0].pin.running_operation
    return operation.step if operation is not None and operation.kind == Kind.MOVE else ""


def find_awaited_database(
    view: ReplicationView, files: VolumeGroup, groups: Iterable[VolumeGroup]
) -> VolumeGroup | None:
    """Return a group that must fail over before this one; None: there is none.

    If the node returned after only the files had failed over, rows would lack their files.
    """
    would_start_empty = math.isinf(files.loss_max_s)  # a replica is better than that
    if would_start_empty or not view.is_lost(files.node_id):
        return None
    databases = list_databases(files, groups)
    return next((other for other in databases if other.loss_max_s and other.running_services), None)


def list_failed_over(lost: VolumeGroup, groups: Iterable[VolumeGroup]) -> list[VolumeGroup]:
    """Return the project's groups whose last promotion has taken them from a lost group's node."""
    return [
        other
        for other in groups
        if other.key.project == lost.key.project and other.node_id != lost.node_id
        for promotion in other.volumes[0].state.promotions[-1:]
        if any(
            (copy.node_id, copy.generation) == (lost.node_id, promotion.generation)
            for copy in other.volumes[0].pin.stale_copies
        )
    ]


def drop_incomplete_round(
    files: VolumeGroup, report: ReplicaReport, database_ids: Collection[str]
) -> ReplicaReport:
    """Return a holder's report without files that have arrived ahead of their database.

    Args:
        database_ids: The snapshots from which the project's other groups start, or would.
    """
    if (newest := find_replica(files.volumes, report)) is None:
        return report
    volumes = (
        replace(v, snapshots=tuple(s for s in v.snapshots if s.snapshot_id != newest.snapshot_id))
        for v in report.volumes
    )
    earlier = replace(report, volumes=tuple(volumes))
    previous = find_replica(files.volumes, earlier)
    marks = (make_round_mark(item, previous.snapshot_id) for item in database_ids if previous)
    return earlier if any(mark in newest.snapshot_id for mark in marks) else report


def _list_neighbours(group: VolumeGroup, groups: Iterable[VolumeGroup]) -> list[VolumeGroup]:
    place = (group.key.project, group.node_id)
    return [other for other in groups if (other.key.project, other.node_id) == place]


def _refers_to(database: VolumeGroup, files: VolumeGroup, groups: Sequence[VolumeGroup]) -> bool:
    # A user who replicates the files less often than the database accepts that they are older.
    keeps_pace = files.is_continuous or (
        not database.is_continuous and files.interval_s <= database.interval_s
    )
    is_other = database.key != files.key
    return is_other and keeps_pace and _rank(database, groups) < _rank(files, groups)


def _rank(group: VolumeGroup, groups: Sequence[VolumeGroup]) -> _Rank:
    containers = (spec.task.container for spec in group.services.values())
    if any(map(is_store, containers)):
        return _Rank.DATABASE
    dependencies = {
        dependency.service
        for other in groups
        if other.key != group.key
        for spec in other.services.values()
        for dependency in spec.depends_on
    }
    is_dependency = any(key.service in dependencies for key in group.services)
    return _Rank.DEPENDENCY if is_dependency else _Rank.FILES
