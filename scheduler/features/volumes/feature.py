"""Declares the RPCs, loops and checks of volumes and their backups."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

from dray.scheduler.application.feature import Feature, LeadingDaemon, Loops
from dray.scheduler.features.volumes.copy_search import CopySearch
from dray.scheduler.features.volumes.core import problems
from dray.scheduler.features.volumes.core.backups.first import list_unsaved_symptoms
from dray.scheduler.features.volumes.core.backups.missing import list_missing_backup_symptoms
from dray.scheduler.features.volumes.core.host_paths import (
    list_frozen_mirror_symptoms,
    list_host_path_symptoms,
)
from dray.scheduler.features.volumes.core.inventory.findings import list_data_symptoms
from dray.scheduler.features.volumes.core.inventory.layer_findings import list_layer_symptoms
from dray.scheduler.features.volumes.core.inventory.unused_copies import list_unused_copy_symptoms
from dray.scheduler.features.volumes.core.lost_writes import list_loss_symptoms
from dray.scheduler.features.volumes.handlers.backups import VolumeBackupHandlers
from dray.scheduler.features.volumes.handlers.calls import OperationCalls
from dray.scheduler.features.volumes.handlers.changed_files import ChangedFileHandlers
from dray.scheduler.features.volumes.handlers.inventory import InventoryHandlers
from dray.scheduler.features.volumes.handlers.moves import MoveHandlers, ReplicationHandlers
from dray.scheduler.features.volumes.handlers.snapshots import SnapshotHandlers
from dray.scheduler.features.volumes.handlers.storage import StorageHandlers
from dray.scheduler.features.volumes.handlers.targets import TargetHandlers
from dray.scheduler.features.volumes.user_removals import follow_user_removals
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.symptoms import Checks
from dray.views import EtcdStatus


def _list_leader_loops(daemon: LeadingDaemon) -> Loops:
    calls = daemon.app.get(OperationCalls)
    loops = calls.begin_term(daemon.term.fence, daemon.term.epoch)
    assert calls.last_leader is not None
    term, inventory = calls.last_leader.term, daemon.app.get(InventoryHandlers)
    return {
        **loops,
        "search for unused databases": CopySearch(term, inventory).run,
        "removed volumes": partial(follow_user_removals, term, inventory),
    }


def _list_checks(state: ClusterState, _: Sequence[EtcdStatus]) -> Checks:
    nodes = state.leader_state.observed.nodes if state.leader_state else {}
    arrivals = state.leader_state.image_arrivals if state.leader_state else {}
    return {
        "volumes": partial(problems.list_replication_symptoms, state.snapshot),
        "lost writes": partial(list_loss_symptoms, state.snapshot),
        "databases": partial(problems.list_server_symptoms, state.snapshot),
        "data": partial(list_data_symptoms, state.snapshot, nodes),
        "databases in containers": partial(list_layer_symptoms, state.snapshot, nodes),
        "unused databases": partial(list_unused_copy_symptoms, state.snapshot),
        "host paths": partial(list_host_path_symptoms, state.snapshot, nodes),
        "mirrors": partial(list_frozen_mirror_symptoms, state.snapshot),
        "operations": partial(problems.list_operation_symptoms, state.snapshot, arrivals),
        "restores": partial(problems.list_restored_symptoms, state.snapshot),
        "missing backups": partial(list_missing_backup_symptoms, state.snapshot, nodes),
        "first backups": partial(list_unsaved_symptoms, state.snapshot),
        "backups": partial(problems.list_backup_symptoms, state.snapshot, state.now_unix_s),
    }


VOLUMES: Final = Feature(
    handlers=(
        StorageHandlers,
        InventoryHandlers,
        ChangedFileHandlers,
        MoveHandlers,
        ReplicationHandlers,
        SnapshotHandlers,
        TargetHandlers,
        VolumeBackupHandlers,
    ),
    leader_loops=_list_leader_loops,
    checks=_list_checks,
)
