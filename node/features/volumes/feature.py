"""Runs the loops of the node's volumes, and serves copies, backups and replication."""

from __future__ import annotations

import asyncio
import contextlib
import posixpath
import secrets
import shutil
import tempfile
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import IO, Final

from dray.addresses import HostPort
from dray.cluster.backup_jobs import BackupJob, RepositoryDirectory, TunnelConnection
from dray.cluster.node_messages import TaskLayer
from dray.cluster.relay_messages import LayerQuery
from dray.cluster.replication import ReplicaAction, ReplicaCommand, ReplicaReport, ReplicaSession
from dray.convert import from_proto
from dray.daemon.failures import log_failure
from dray.errors import DrayError, FailedPrecondition, InvalidRequest, PeerMisbehaved
from dray.machine.disk_space import free_bytes_min
from dray.model import AttemptState
from dray.names import NodeId, TaskId
from dray.node.agent.agent import ADOPTION_WAIT_S
from dray.node.daemon.node import Feature, Node
from dray.node.features.volumes.backups.jobs import BackupJobs
from dray.node.features.volumes.backups.tunnel import (
    TunnelEntrance,
    WaitingConnections,
    serve_repository,
)
from dray.node.runtime.interface import HELPER_VOLUME_PATH
from dray.node.session.relays import Relay, RelayInput
from dray.node.volumes.handover import HANDOVER_ACTIONS
from dray.node.volumes.inventory.inspector import DataInspector
from dray.node.volumes.inventory.layer_watcher import LayerWatcher
from dray.node.volumes.pool.reclaim import Reclaimer
from dray.node.volumes.pool.runtime import keep_showing_volumes
from dray.node.volumes.standing import SnapshotStream, StandingRounds
from dray.views import CopyOptions, DataQuery, VolumeTarget
from dray.views.changed_files import ChangedFiles

CHUNK_BYTES: Final = 65_536
MEMORY_BYTES_MAX: Final = 1_048_576  # smaller uploads never touch the disk


def declare_volumes(node: Node) -> Feature:
    """Return what the feature contributes to the daemon."""
    jobs = BackupJobs(node.agent, node.runtime, node.volume_transfers, node.clock, node.log)
    standing = StandingRounds(
        node.identity.node_id,
        partial(_execute_standing, node),
        node.volume_transfers.count_replacements,
        node.replicas.has_changed,
        node.transport,
        partial(_find_gossip_address, node),
        secrets.token_bytes,
        node.clock,
        node.log,
    )
    connections: WaitingConnections = {}
    layers = LayerWatcher(node.runtime, node.clock, partial(_list_lasting_containers, node))
    return Feature(
        loops={
            "container-layers": layers.run,
            "fence": node.fence.run,
            "journals": partial(node.journals.run, node.clock),
            "pool": node.host.pool.run,
            "pool-snapshots": Reclaimer(node.host.pool, node.clock).run,
            "pool-paths": partial(keep_showing_volumes, node.runtime),
            "volume-changes": node.replicas.run,
            "conversion-clean-up": node.replicas.clean_up_conversions,
            "standing-rounds": standing.run,
            "volume-keepers": partial(node.agent.volume_keeping.run, node.cluster_id),
            "unfinished-copies": partial(_remove_unfinished_copies, node),
        },
        reports=(node.agent.volume_keeping.send_reports, layers.send_reports),
        relays={
            "copy_from": _serve_copy_from,
            "copy_to": _serve_copy_to,
            "inspect_data": partial(_serve_inventory, DataInspector(node.runtime, node.clock)),
            "inspect_layer": partial(_serve_layer, layers),
            "backup": partial(serve_backup_job, jobs, connections),
            "tunnel_connection": partial(_serve_tunnel_connection, connections),
            "serve_repository": _serve_repository,
            "replicas": partial(serve_replica_commands, standing),
        },
        relay_clean_ups=(jobs.run,),
    )


def _find_gossip_address(node: Node, node_id: NodeId) -> HostPort | None:
    member = node.gossip.view().member(node_id)
    return None if member is None else HostPort(member.address, member.gossip_port)


async def _execute_standing(
    node: Node, command: ReplicaCommand, stream: SnapshotStream | None = None
) -> ReplicaReport:
    def require_stream() -> SnapshotStream:
        assert stream is not None, command.action
        return stream

    return await node.replicas.execute(
        command,
        cluster_id=node.cluster_id,
        opened_boottime_s=stream.opened_boottime_s if stream else 0.0,
        read=lambda: require_stream().read(),
        write=lambda piece: require_stream().write(piece),
    )


async def _remove_unfinished_copies(node: Node) -> None:
    """Clean up once after a start, as soon as the engine responds."""
    while True:
        with log_failure(node.log, "unfinished copies not removed", DrayError):
            await node.volume_transfers.remove_unfinished(node.cluster_id)
            node.agent.volumes_changed.notify()
            await asyncio.Event().wait()
        await node.clock.sleep(ADOPTION_WAIT_S)


async def _serve_inventory(
    inspector: DataInspector, node: Node, relay: Relay, query: DataQuery
) -> None:
    await relay.send(await inspector.inspect(query))


def _list_lasting_containers(node: Node) -> dict[TaskId, str]:
    """Return the tasks' containers that run, or that may start again."""
    return {
        task_id: state.container_id
        for task_id, state in node.agent.tasks.states.items()
        if state.container_id
        if state.state is AttemptState.RUNNING
        or state.is_kept
        or node.agent.get_attempt_spec(state).spec_entry.keeps_container
    }


async def _serve_layer(layers: LayerWatcher, node: Node, relay: Relay, query: LayerQuery) -> None:
    if query.list_files_of is None:
        await relay.send(await layers.inspect(query.task_id))
        return
    of_slot = (s for s in node.agent.list_slot_tasks(query.list_files_of) if s.container_id)
    state = node.agent.tasks.states.get(query.task_id) or next(of_slot, None)
    files = ChangedFiles()
    if state is not None and state.container_id:
        files = await layers.list_files(state.container_id)
    await relay.send(TaskLayer(query.task_id, changed_files=files))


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
    if not is_manifest:
        directory = await node.runtime.find_volume_directory(volume.name)
        if add_journals := await node.journals.prepare_copy([directory]):
            await add_journals()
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
        await node.runtime.write_archive(container_id, path, archive, chown=options.is_for_user)


@contextlib.asynccontextmanager
async def _open_copy_target(node: Node, options: CopyOptions) -> AsyncIterator[tuple[str, str]]:
    """Yield the container and the path in it that a copy refers to.

    Raises:
        NotFound: There is none, or the project has no such volume.
    """
    if options.volume is None:
        state = node.agent.tasks.find_running(options.target, with_exited=True)
        async with node.agent.steps.open_files(state.container_id) as erased:
            if posixpath.normpath(f"/{options.path.lstrip('/')}") in erased:
                raise FailedPrecondition(
                    f"{options.path} is a secret, which a reboot of its node has erased",
                    hint="start the service first",
                )
            yield state.container_id, options.path
        return
    await node.volume_transfers.check_project_owns_volume(options.volume)
    with node.volume_transfers.lock(options.volume.name):
        async with node.runtime.open_volume(options.volume.name) as container_id:
            yield container_id, posixpath.join(HELPER_VOLUME_PATH, options.path.lstrip("/"))


async def _serve_repository(node: Node, relay: Relay, repository: RepositoryDirectory) -> None:
    async with serve_repository(repository.path) as (reader, writer):
        await relay.forward_socket(reader, writer)


async def _serve_tunnel_connection(
    connections: WaitingConnections, node: Node, relay: Relay, request: TunnelConnection
) -> None:
    if (streams := connections.pop(request.name, None)) is not None:  # or its job has ended
        with contextlib.closing(streams[1]):
            await relay.forward_socket(*streams)


async def serve_backup_job(
    jobs: BackupJobs, connections: WaitingConnections, node: Node, relay: Relay, job: BackupJob
) -> None:
    """Run a job, with its reports, the leader's archive and its announcements on the relay."""
    tunnel = TunnelEntrance(relay.send, connections)
    backup = _BackupRelay(relay, jobs, tunnel, node.agent.data_directory)
    await relay.run_until_closed(backup.run_job(job), relay.forward_input(backup.receive))


async def serve_replica_commands(
    standing: StandingRounds, node: Node, relay: Relay, _: ReplicaSession
) -> None:
    """Execute the leader's commands for replicated volumes, until it ends the call."""
    replicas = _ReplicaRelay(node, standing, relay)
    await relay.run_until_closed(replicas.run_commands(), relay.forward_input(replicas.receive))


class _BackupRelay:
    """One job on one gRPC call. `run_job` and `receive` run at the same time."""

    def __init__(
        self, relay: Relay, jobs: BackupJobs, tunnel: TunnelEntrance, spool_directory: Path
    ) -> None:
        self._relay = relay
        self._jobs = jobs
        self._spool_directory = spool_directory
        self._tunnel = tunnel
        self._archive: asyncio.Queue[bytes | None] = asyncio.Queue(1)

    async def run_job(self, job: BackupJob) -> None:
        """Run the job.

        Raises:
            DrayError: It failed.
        """
        async with contextlib.AsyncExitStack() as stack:
            archive = self._receive_archive()
            if job.store is not None:  # first, so that an upload that breaks off is not stored
                archive = await stack.enter_async_context(
                    spool_chunks(archive, self._spool_directory)
                )
            if job.is_tunneled:
                await stack.enter_async_context(self._tunnel.listen())
            command = self._tunnel.command if job.is_tunneled else ()
            await self._jobs.execute(job, self._relay.send, archive, command)

    async def receive(self, message: RelayInput) -> None:
        match message.WhichOneof("message"):
            case "archive":
                await self._archive.put(message.archive)
            case "archive_end":
                await self._archive.put(None)

    async def _receive_archive(self) -> AsyncIterator[bytes]:
        while (piece := await self._archive.get()) is not None:
            yield piece


class _ReplicaRelay:
    """One gRPC call. `run_commands` and `receive` run at the same time."""

    def __init__(self, node: Node, standing: StandingRounds, relay: Relay) -> None:
        self._standing = standing
        self._node = node
        self._relay = relay
        self._input: asyncio.Queue[RelayInput] = asyncio.Queue(1)
        self._is_done = False

    async def run_commands(self) -> None:
        """Execute commands until cancelled.

        Raises:
            DrayError: One failed.
        """
        try:
            while True:
                message = await self._input.get()
                if message.WhichOneof("message") == "replica":  # not the rest of a known snapshot
                    report = await self._execute(from_proto(message.replica, ReplicaCommand))
                    await self._relay.send(report)
        finally:
            self._is_done = True
            while not self._input.empty():
                self._input.get_nowait()

    async def receive(self, message: RelayInput) -> None:
        if not self._is_done:
            await self._input.put(message)

    async def _execute(self, command: ReplicaCommand) -> ReplicaReport:
        if command.action in HANDOVER_ACTIONS:
            self._node.handover.note_command(command)
            return ReplicaReport()
        if command.action is not ReplicaAction.ASSIGN_LEASES:
            with (
                self._node.replicas.last_snapshots.observe(command),
                self._standing.observe(command),
            ):
                report = await self._node.replicas.execute(
                    command,
                    cluster_id=self._node.cluster_id,
                    opened_boottime_s=self._relay.opened_boottime_s,
                    read=self._relay.receive_archive
                    if self._relay.is_direct
                    else self._receive_snapshot,
                    write=self._relay.send_in_chunks,
                )
                if command.action is ReplicaAction.SEND:
                    await self._relay.end_bytes()
            self._standing.note_report(command, report)
            return self._standing.answer_comparison(command, report)
        if command.leases is None:
            raise InvalidRequest("the command has no leases")
        self._standing.assign(
            command.standing_grants, command.leases.epoch, command.leases.revision
        )
        return ReplicaReport(leases=await self._node.fence.assign(command.leases))

    async def _receive_snapshot(self) -> AsyncIterator[bytes]:
        while (kind := (message := await self._input.get()).WhichOneof("message")) == "archive":
            yield message.archive
        if kind != "archive_end":
            raise PeerMisbehaved("the leader did not finish the snapshot")


# ---- spool ---------------------------------------------------------------------------------------
# Receives an upload completely before any of it is passed on. The engine removes a file before it
# unpacks the new one, so an upload that breaks off would leave neither.


@contextlib.asynccontextmanager
async def spool_chunks(
    chunks: AsyncIterator[bytes], directory: Path
) -> AsyncIterator[AsyncIterator[bytes]]:
    """Give the chunks again once the last one has arrived; an error of `chunks` is raised first.

    An upload that does not fit twice into the free space of `directory` is passed on early: its
    destination may be on the same disk, and a full disk stops etcd.

    Raises:
        FailedPrecondition: The temporary file cannot be written.
    """
    with tempfile.SpooledTemporaryFile(MEMORY_BYTES_MAX, dir=str(directory)) as file:
        async for chunk in chunks:
            try:
                has_space = await asyncio.to_thread(_append_and_check_space, file, chunk, directory)
            except OSError as error:
                text = f"cannot store the upload in {directory}: {error.strerror}"
                raise FailedPrecondition(f"{text}; nothing was copied") from error
            if not has_space:
                break
        yield _replay_spooled_chunks(file, chunks)


def _append_and_check_space(file: IO[bytes], chunk: bytes, directory: Path) -> bool:
    """Write a chunk, and return whether there is space for more."""
    file.write(chunk)
    file.flush()
    if file.tell() <= MEMORY_BYTES_MAX:
        return True
    disk = shutil.disk_usage(directory)
    return disk.free - file.tell() > free_bytes_min(disk.total)


async def _replay_spooled_chunks(
    file: IO[bytes], rest: AsyncIterator[bytes]
) -> AsyncIterator[bytes]:
    await asyncio.to_thread(file.seek, 0)
    while chunk := await asyncio.to_thread(file.read, CHUNK_BYTES):
        yield chunk
    await asyncio.to_thread(file.close)  # frees the space for the rest
    async for chunk in rest:
        yield chunk
