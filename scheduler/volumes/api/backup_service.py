"""Builds the handlers of the backup RPCs, and the leader's loop that shares their state."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from dray.scheduler.api.calls import UnaryRpc
from dray.scheduler.api.context import ApiEnvironment, StateProvider
from dray.scheduler.api.streams.relayed import StreamHandlers
from dray.scheduler.api.writes.handlers import WriteHandlers
from dray.scheduler.store.interface import Compare
from dray.scheduler.volumes.api.backups import VolumeBackupHandlers
from dray.scheduler.volumes.api.streaming import StreamedOperation, build_stream_handler
from dray.scheduler.volumes.api.targets import TargetHandlers
from dray.scheduler.volumes.api.volume_copy import copy_volume
from dray.scheduler.volumes.backups.cluster_state import ClusterStateBackups
from dray.scheduler.volumes.backups.loop import BackupLoop
from dray.scheduler.volumes.backups.operations import BackupOperations

__all__ = ["BackupService"]


class BackupService:
    """The backups of one scheduler.

    Attributes:
        unary_rpcs: Its unary calls.
        stream_handlers: Its streaming calls, by method.
    """

    def __init__(
        self,
        environment: ApiEnvironment,
        states: StateProvider,
        writes: WriteHandlers,
        streams: StreamHandlers,
    ) -> None:
        """Build the handlers."""
        self._operations = BackupOperations(environment)
        self._cluster = ClusterStateBackups(self._operations)
        targets = TargetHandlers(self._operations, self._cluster, states, writes)
        volumes = VolumeBackupHandlers(self._operations, states, writes)
        self.unary_rpcs = (
            UnaryRpc("ListBackupTargets", targets.list_targets),
            UnaryRpc("RemoveBackupTarget", targets.remove_target),
            UnaryRpc("ListProtectedVolumes", volumes.list_protected, prefers_leader=True),
        )
        operations: dict[str, StreamedOperation] = {
            "SetBackupTarget": targets.set_target,
            "BackUpCluster": targets.back_up_cluster,
            "ListBackups": volumes.list_backups,
            "BackUpVolume": volumes.back_up,
            "RestoreVolume": volumes.restore,
            "VerifyBackup": volumes.verify,
            "CopyVolume": partial(copy_volume, environment, streams),
        }
        self.stream_handlers: dict[str, Callable[..., Any]] = {
            method: build_stream_handler(environment, streams, method, operation)
            for method, operation in operations.items()
        }

    async def run_schedule(self, fence: Compare) -> None:
        """Run what is due until cancelled; `fence` holds while this scheduler leads."""
        await BackupLoop(self._operations, self._cluster, fence).run()
