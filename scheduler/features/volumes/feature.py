"""Lists the RPCs for volumes and backup targets, and the loops that the leader runs for them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any

from dray.model import Epoch
from dray.scheduler.api.calls import RpcMiddleware, UnaryRpc
from dray.scheduler.commands.contents import ProjectContentStore
from dray.scheduler.commands.writer import WriteHandlers
from dray.scheduler.features.containers.relayed import StreamHandlers
from dray.scheduler.features.volumes.backups.cluster_state import ClusterStateBackups
from dray.scheduler.features.volumes.backups.operations import BackupOperations
from dray.scheduler.features.volumes.handlers import moves, replication
from dray.scheduler.features.volumes.handlers.backups import VolumeBackupHandlers
from dray.scheduler.features.volumes.handlers.calls import OperationCalls
from dray.scheduler.features.volumes.handlers.snapshots import (
    SNAPSHOT_CALL_TIMEOUT_S,
    SnapshotHandlers,
)
from dray.scheduler.features.volumes.handlers.streaming import (
    StreamedOperation,
    build_stream_handler,
)
from dray.scheduler.features.volumes.handlers.targets import TargetHandlers
from dray.scheduler.features.volumes.leadership import VolumeLeader
from dray.scheduler.features.volumes.term import Term
from dray.scheduler.nodes.image_pulls import ImagePuller
from dray.scheduler.state.environment import ApiEnvironment, StateProvider
from dray.scheduler.store.interface import Compare

__all__ = ["VolumeService"]


class VolumeService:
    """The volumes of one scheduler.

    Attributes:
        unary_rpcs: Its unary calls.
        stream_handlers: Its streaming calls, by method.
    """

    def __init__(
        self,
        environment: ApiEnvironment,
        states: StateProvider,
        middleware: RpcMiddleware,
        writes: WriteHandlers,
        streams: StreamHandlers,
    ) -> None:
        """Build the handlers."""
        self._calls = calls = OperationCalls(environment, writes)
        self._jobs = BackupOperations(environment)
        self._cluster = ClusterStateBackups(self._jobs)
        targets = TargetHandlers(self._jobs, self._cluster, states, writes)
        backups = VolumeBackupHandlers(self._jobs, states, calls)
        snapshots = SnapshotHandlers(states, middleware, calls)
        writes.request_snapshot = snapshots.request_snapshot
        list_replicated = partial(replication.list_replicated, states, calls)
        self.unary_rpcs = (
            UnaryRpc("ListBackupTargets", targets.list_targets),
            UnaryRpc("RemoveBackupTarget", targets.remove_target),
            UnaryRpc("ListProtectedVolumes", backups.list_protected, prefers_leader=True),
            UnaryRpc("ListReplicatedVolumes", list_replicated, prefers_leader=True),
            UnaryRpc(
                "SnapshotProject",
                snapshots.snapshot,
                needs_leader=True,
                forward_timeout_s=SNAPSHOT_CALL_TIMEOUT_S,
            ),
        )
        operations: dict[str, StreamedOperation] = {
            "SetBackupTarget": targets.set_target,
            "BackUpCluster": targets.back_up_cluster,
            "ListBackups": backups.list_backups,
            "BackUpVolume": backups.back_up,
            "RestoreVolume": backups.restore,
            "VerifyBackup": backups.verify,
            "CopyVolume": partial(moves.copy_volume, environment, streams),
            "TransferVolume": partial(moves.transfer_volume, calls),
            "CancelVolumeOperation": partial(moves.cancel_operation, calls),
            "PromoteReplica": partial(replication.promote_replica, calls),
            "ForkVolume": snapshots.fork,
            "RevertProjectData": snapshots.revert,
        }
        self.stream_handlers: dict[str, Callable[..., Any]] = {
            method: build_stream_handler(environment, streams, method, operation)
            for method, operation in operations.items()
        }

    def begin_term(
        self, fence: Compare, epoch: Epoch
    ) -> Mapping[str, Callable[[], Awaitable[None]]]:
        """Return the leader's loops by name; `fence` holds while this scheduler leads."""
        environment = self._calls.environment
        images = ImagePuller(environment.relays, ProjectContentStore(environment).read_credentials)
        leader = VolumeLeader(Term(environment, fence, epoch, images), self._jobs, self._cluster)
        self._calls.last_leader = leader
        return leader.loops
