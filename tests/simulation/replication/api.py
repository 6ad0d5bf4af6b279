"""Calls the real handlers of one simulated leader, without gRPC and without authorization."""

from __future__ import annotations

import json
from types import SimpleNamespace

from dray.api.v1 import backup_pb2, types_pb2
from dray.api.v1 import cluster_pb2 as rpc
from dray.cluster.backup_jobs import StoredSnapshot
from dray.cluster.relay_messages import OpenRelay
from dray.names import ID_BYTES
from dray.scheduler.commands.commit import Committer, WriteIntent
from dray.scheduler.commands.core.draft import WriteContext
from dray.scheduler.commands.writer import request_id_of
from dray.scheduler.features.volumes.handlers.backups import VolumeBackupHandlers
from dray.scheduler.features.volumes.handlers.calls import OperationCalls
from dray.scheduler.features.volumes.handlers.inventory import InventoryHandlers
from dray.scheduler.features.volumes.handlers.moves import MoveHandlers, ReplicationHandlers
from dray.scheduler.features.volumes.handlers.snapshots import SnapshotHandlers
from dray.scheduler.features.volumes.uploads import restore_from_client
from dray.scheduler.state.environment import HandlerResult
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.views import CopyOptions, TaskTarget, VolumeTarget
from tests.support.builders import PROJECT, CountingIds


class _Writes:
    """The part of `Writer` that the handlers use, on the real `Committer`."""

    def __init__(self, environment) -> None:
        self._environment = environment
        self._committer = Committer(
            environment.store, environment.mirror, clock=environment.clock, ids=CountingIds()
        )

    async def find_result(self, intent):
        """Return the outcome of an earlier call."""
        return await self._committer.find_earlier_outcome(intent)

    async def commit_or_dry_run(self, request, draft, **_):
        """Commit a draft, and wait for the mirror."""
        call = WriteContext(request_id_of(request.write), self._environment.clock.unix_s())
        if request.write.dry_run:
            return HandlerResult(draft(self._environment.mirror.snapshot, call).reply, None)
        intent = WriteIntent.from_request(call.request_id, request)
        outcome = await self._committer.write(intent, lambda snapshot: draft(snapshot, call))
        await self._environment.mirror.wait_revision(outcome.revision)
        return HandlerResult(outcome.reply, None)


class SimApi:
    """The calls on the volume `data`; each returns its responses."""

    def __init__(self, environment, leader, jobs, world) -> None:
        """Build the handlers."""
        self._world, self._mirror = world, environment.mirror
        app = SimpleNamespace(
            environment=environment,
            writer=_Writes(environment),
            states=SimpleNamespace(current=lambda: self._mirror),
        )
        self._calls = OperationCalls(app)
        app.get = {
            OperationCalls: self._calls,
            InventoryHandlers: InventoryHandlers(app),
        }.__getitem__
        self._calls.last_leader, self._calls.backups = leader, jobs
        self._backups, self._snapshots = VolumeBackupHandlers(app), SnapshotHandlers(app)
        self._moves, self._replication = MoveHandlers(app), ReplicationHandlers(app)

    def new_write(self):
        """Return the options of a new call."""
        return types_pb2.WriteOptions(request_id=self._world.rng.randbytes(ID_BYTES))

    async def _collect(self, handler, *arguments):
        responses = []
        await handler(*arguments, responses.append)
        return responses

    async def promote(self, write, *, node="", is_recovery=False):
        """Move the replicated volumes, or recover them."""
        request = rpc.PromoteReplicaRequest(
            write=write, project=PROJECT, volume="data", node=node, is_recovery=is_recovery
        )
        return await self._collect(self._replication.promote_replica, request)

    async def describe(self):
        """Return the first replicated volume, as it is listed."""
        leader = self._calls.environment.leadership.leader_state()
        state = SimpleNamespace(snapshot=self._mirror.snapshot, leader_state=leader)
        self._replication._states = SimpleNamespace(current=lambda: state)
        request = rpc.ListReplicatedVolumesRequest()
        return (await self._replication.list_replicated(request)).reply.volumes[0]

    async def transfer(self, write, *, node):
        """Move the plain volume."""
        request = rpc.TransferVolumeRequest(
            write=write, project=PROJECT, volume=f"{PROJECT}_data", node=node
        )
        return await self._collect(self._moves.transfer_volume, request)

    async def revert(self, write):
        """Revert the project with its data."""
        request = rpc.RevertProjectDataRequest(write=write, project=PROJECT)
        return await self._collect(self._snapshots.revert, request)

    async def fork(self, write):
        """Fork the volume into `copy`."""
        request = rpc.ForkVolumeRequest(
            write=write,
            project=PROJECT,
            volume="copy",
            source_project=PROJECT,
            source_volume="data",
        )
        return await self._collect(self._snapshots.fork, request)

    async def restore(self, write, *, node=""):
        """Restore the newest backup."""
        request = rpc.RestoreVolumeRequest(
            write=write,
            project=PROJECT,
            volume="data",
            node=node,
            selection=backup_pb2.BackupSelection(),
        )
        return await self._collect(self._backups.restore, request)

    async def upload(self):
        """Save the present data as the CLI does, and restore the first backup as a file."""
        runner, name = self._calls.leader.runner, f"{PROJECT}_data"
        pin = self._mirror.snapshot.volume_pins[VolumeKey(PROJECT, name)]
        options = CopyOptions(TaskTarget(), "/.", volume=VolumeTarget("", name, PROJECT))
        relays = runner.term.environment.relays

        async def send():
            node = self._world.nodes[pin.node_id]
            node.flush()
            saved = StoredSnapshot(f"file-{len(self._world.backups)}", 0.0, "", ())
            self._world.backups[saved] = node.pool.volumes[name].writes
            async with relays.open(pin.node_id, OpenRelay(copy_to=options)) as relay:
                await relay.send(json.dumps(next(iter(self._world.backups.values()))).encode())
                await relay.end_input()
                return len([message async for message in relay.output()])

        return await restore_from_client(runner, pin, "", send)

    async def back_up(self, _write):
        """Back up the volume."""
        request = rpc.BackUpVolumeRequest(project=PROJECT, volume="data")
        return await self._collect(self._backups.back_up, request)

    async def verify(self, _write):
        """Verify the newest backup."""
        request = rpc.VerifyBackupRequest(project=PROJECT, volume="data")
        return await self._collect(self._backups.verify, request)

    async def cancel(self, volume):
        """End the operation on a volume."""
        request = rpc.CancelVolumeOperationRequest(project=PROJECT, volume=volume)
        return await self._collect(self._moves.cancel_operation, request)
