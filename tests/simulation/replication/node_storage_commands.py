"""Simulates what a node does outside its pool: listings, archives, manifests and backup jobs."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import TYPE_CHECKING

from dray.cluster.backup_jobs import BackupJob, BackupReport, SavedSnapshot, StoredSnapshot
from dray.cluster.node_messages import TaskLayer
from dray.cluster.relay_messages import OpenRelay
from dray.errors import FailedPrecondition, NotFound
from dray.views import StorageAnswer, StorageRemoved, StoredVolume
from dray.volume_archive.entries import MANIFEST_HEADER, FileEntry, FileKind
from tests.simulation.replication.pool import Volume, Writes

if TYPE_CHECKING:
    from tests.simulation.replication.node import SimNode


def serve(node: SimNode, request: OpenRelay, archive: bytes) -> Iterator[object]:
    """Execute a request at once, and yield its responses."""
    volumes = node.pool.volumes
    node.flush()
    if request.storage:
        yield StorageAnswer(
            volumes=tuple(
                StoredVolume(
                    name, users=node.list_users(name), has_kept_container=node.has_kept_container
                )
                for name in volumes
            )
        )
    elif request.inspect_layer:
        yield TaskLayer(request.inspect_layer.task_id)
    elif request.remove_storage:
        for name in request.remove_storage.volumes:
            if not (users := node.list_users(name)):
                node.world.checker.note_removal(node, name)
                volumes.pop(name, None)
            yield StorageRemoved(name, ", ".join(users))
    elif options := request.copy_from:
        if options.is_manifest:
            yield MANIFEST_HEADER
        data = json.dumps(_read(node, options.volume.name))
        if options.is_manifest:
            node.world.checker.note_manifest(node)
        entry = FileEntry("", FileKind.DIRECTORY, digest=data)
        yield entry.encode() if options.is_manifest else data.encode()
    elif options := request.copy_to:
        writes = tuple(map(tuple, json.loads(archive)))
        _replace(node, options.volume.name, writes[:-1] if node.damages_copies else writes)
    else:
        yield from _run_job(node, request.backup)


def _read(node: SimNode, name: str) -> Writes:
    if name not in node.pool.volumes:
        raise NotFound(f"there is no volume {name}")
    return node.pool.volumes[name].writes


def _replace(node: SimNode, name: str, writes: Writes) -> None:
    if users := node.list_users(name):
        raise FailedPrecondition(f"{users[0]} uses volume {name}")
    node.pool.replacements[name] += 1
    node.pool.volumes.setdefault(name, Volume(is_pooled=False)).writes = writes


def _run_job(node: SimNode, job: BackupJob) -> Iterator[BackupReport]:
    backups = node.world.backups
    if job.query:
        yield BackupReport(
            snapshots=tuple(s for s in backups if set(job.query.tags) <= set(s.tags))
        )
    for source in job.back_up.sources if job.back_up else ():
        if source.name in node.pool.volumes or not job.back_up.is_unused:
            stored = StoredSnapshot(f"{len(backups):08}", node.world.loop.time(), "", source.tags)
            backups[stored] = _read(node, source.name)
            yield BackupReport(saved=SavedSnapshot(source.name, stored))
    if job.restore:
        (writes,) = (v for key, v in backups.items() if key.snapshot_id == job.restore.snapshot_id)
        _replace(node, job.restore.volume.name, writes)
    if job.verify:
        yield BackupReport(summary="healthy")
