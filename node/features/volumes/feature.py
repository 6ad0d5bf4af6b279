"""Runs the loops that look after the node's volumes, and serves copies of files and volumes."""

from __future__ import annotations

import asyncio
import contextlib
import posixpath
from collections.abc import AsyncIterator
from functools import partial

from dray.cluster.backup_jobs import RepositoryDirectory
from dray.errors import DrayError
from dray.node.agent.agent import ADOPTION_WAIT_S
from dray.node.daemon.node import Feature, Node
from dray.node.features.volumes.backups.jobs import BackupJobs
from dray.node.features.volumes.backups.tunnel import serve_repository
from dray.node.features.volumes.relays import serve_backup_job, serve_replica_commands
from dray.node.features.volumes.spool import spool_chunks
from dray.node.runtime.interface import HELPER_VOLUME_PATH
from dray.node.session.relays import Relay
from dray.views import CopyOptions, VolumeTarget


def declare_volumes(node: Node) -> Feature:
    """Return what the feature contributes to the daemon."""
    jobs = BackupJobs(node.agent, node.runtime, node.volume_transfers, node.clock, node.log)
    return Feature(
        loops={
            "fence": node.fence.run,
            "pool": node.host.pool.run,
            "volume-changes": node.replicas.run,
            "volume-keepers": partial(node.agent.volume_keeping.run, node.cluster_id),
            "unfinished-copies": partial(_remove_unfinished_copies, node),
        },
        reports=(node.agent.volume_keeping.send_reports,),
        relays={
            "copy_from": _serve_copy_from,
            "copy_to": _serve_copy_to,
            "backup": partial(serve_backup_job, jobs),
            "serve_repository": _serve_repository,
            "replicas": serve_replica_commands,
        },
        relay_clean_ups=(jobs.run,),
    )


async def _remove_unfinished_copies(node: Node) -> None:
    """Clean up once after a start, as soon as the engine responds."""
    while True:
        with contextlib.suppress(DrayError):
            await node.volume_transfers.remove_unfinished(node.cluster_id)
            node.agent.volumes_changed.notify()
            await asyncio.Event().wait()
        await node.clock.sleep(ADOPTION_WAIT_S)


async def _serve_copy_from(node: Node, relay: Relay, options: CopyOptions) -> None:
    volume, volumes = options.volume, node.volume_transfers
    if volume is not None and (
        options.is_manifest or (options.is_exact and await volumes.is_directly_readable(volume))
    ):
        sending = _send_volume(node, relay, volume, is_manifest=options.is_manifest)
        await relay.run_until_closed(sending)
        return
    async with (
        _open_copy_target(node, options) as (container_id, path),
        node.runtime.read_archive(container_id, path, follow_link=options.follow_links) as chunks,
    ):
        async for chunk in chunks:
            await relay.send_bytes(chunk)
            relay.copied_bytes += len(chunk)


async def _send_volume(
    node: Node, relay: Relay, volume: VolumeTarget, *, is_manifest: bool
) -> None:
    pieces = node.volume_transfers.read(volume, is_manifest=is_manifest)
    async with contextlib.aclosing(pieces):
        async for piece in pieces:
            await relay.send_bytes(piece)
            relay.copied_bytes += len(piece)


async def _serve_copy_to(node: Node, relay: Relay, options: CopyOptions) -> None:
    if options.volume is not None and options.volume.is_emptied:
        await node.volume_transfers.replace(
            options.volume, node.cluster_id, relay.receive_archive()
        )
        node.agent.volumes_changed.notify()
        return
    async with (
        _open_copy_target(node, options) as (container_id, path),
        spool_chunks(relay.receive_archive(), node.agent.data_directory) as archive,
    ):
        await node.runtime.write_archive(container_id, path, archive)


@contextlib.asynccontextmanager
async def _open_copy_target(node: Node, options: CopyOptions) -> AsyncIterator[tuple[str, str]]:
    """Yield the container and the path in it that a copy refers to.

    Raises:
        NotFound: There is none, or the project has no such volume.
    """
    if options.volume is None:
        yield node.agent.tasks.find_running(options.target).container_id, options.path
        return
    await node.volume_transfers.check_project_owns_volume(options.volume)
    with node.volume_transfers.lock(options.volume.name):
        async with node.runtime.open_volume(options.volume.name) as container_id:
            yield container_id, posixpath.join(HELPER_VOLUME_PATH, options.path.lstrip("/"))


async def _serve_repository(node: Node, relay: Relay, repository: RepositoryDirectory) -> None:
    async with serve_repository(repository.path) as (reader, writer):
        await relay.forward_socket(reader, writer)
