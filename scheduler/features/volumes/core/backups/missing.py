"""Warns of the databases that no backup policy covers."""

from __future__ import annotations

import math
from collections.abc import Iterator

from dray.cluster.problem_kinds import ProblemKind
from dray.model import VolumeLoss
from dray.scheduler.features.volumes.core.backups.volumes import list_policy_volumes
from dray.scheduler.features.volumes.core.inventory.search import is_database_mount
from dray.scheduler.planning.reconcile.data.copies import NodeObservations, volume_display_name
from dray.scheduler.planning.reconcile.data.users import list_mounts
from dray.scheduler.state.core.symptoms import Symptom, suggest
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import Problem


def list_missing_backup_symptoms(snapshot: Snapshot, nodes: NodeObservations) -> Iterator[Symptom]:
    """Yield a warning for each database without a backup, unless its file accepts that."""
    volumes = list_policy_volumes(snapshot)
    covered = {volume.key for volume in volumes}
    # A service with a hook may back up a dump instead of its data.
    dumps = (volume.key for volume in volumes if volume.policy.before)
    dumping = {mount.service for key in dumps for mount in list_mounts(snapshot, key)}
    if snapshot.backup_targets:
        command = f"dray cluster protect --backup-to {min(snapshot.backup_targets)}"
        action = suggest(command, "back up all data daily")
    else:
        action = suggest("dray backup-target add --help", "then `dray cluster protect --backup-to`")
    for key, pin in snapshot.volume_pins.items():
        if key in covered or pin.is_removed or pin.export:
            continue
        has_files = pin.node_id in nodes and pin.volume in nodes[pin.node_id].database_volumes
        needs_backup = any(
            (has_files or is_database_mount(mount))
            and mount.service not in dumping
            and mount.record.spec.dray.volume_loss is not VolumeLoss.ACCEPT
            for mount in list_mounts(snapshot, key)
        )
        if not needs_backup:
            continue
        name, project = volume_display_name(snapshot, pin), snapshot.projects.get(pin.project)
        opt_outs = (
            [item.volume for item in project.spec.backups if item.is_opt_out] if project else []
        )
        if not any(
            volume == pin.volume or f"{pin.project}/{volume}" == name for volume in opt_outs
        ):
            headline = f"the database in {name} has no scheduled backup"
            problem = Problem(
                ProblemKind.BACKUP,
                name,
                pin.project,
                message=headline,
                next_step=action.command,
                headline=headline,
                actions=(action,),
            )
            yield Symptom("no backup", math.inf, problem, is_warning=True)
