"""Handles the RPCs that move or recover a plain volume, and that cancel an operation."""

from __future__ import annotations

from dataclasses import replace

from dray.access.identity import parse_user_name
from dray.api.v1 import cluster_pb2
from dray.errors import FailedPrecondition, NotFound, NotLeader
from dray.names import check_project_name
from dray.scheduler.access.core.permissions import Right
from dray.scheduler.application.rpc import Emit, Routing, Rpc
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.commands.writer import request_id_of
from dray.scheduler.features.volumes.core.intents import find_transfer_source
from dray.scheduler.features.volumes.core.moves import check_move, move_volume
from dray.scheduler.features.volumes.core.operations import Kind, find_pins, name_kind
from dray.scheduler.features.volumes.core.recovery import lost_volume_warnings, recover_volume
from dray.scheduler.features.volumes.handlers.backups import find_permitted_volume
from dray.scheduler.features.volumes.handlers.calls import (
    VolumeHandlers,
    draft_operation,
)
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.state.core.lookup import find_node
from dray.scheduler.state.environment import HandlerResult
from dray.scheduler.store.core.operation_records import VolumeOperation
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.views import (
    CancelVolumeOperationResponse,
    ResponseHeader,
    TransferVolumeResponse,
)


class MoveHandlers(VolumeHandlers):
    """The RPCs that change which node has a volume."""

    @Rpc("TransferVolume", Right.DEPLOY, Routing.LEADER)
    async def transfer_volume(self, request: cluster_pb2.TransferVolumeRequest, emit: Emit) -> None:
        """Move a plain volume that no task uses."""
        key = VolumeKey(check_project_name(request.project), request.volume)

        def draft(view: ReplicationView, call: WriteContext) -> Draft:
            snapshot, node_id = view.snapshot, find_node(view.snapshot, request.node).node_id
            check_move(snapshot, view.observed.nodes, key, node_id, call.user)
            pin = find_transfer_source(view, key, request.source_node, node_id)
            pinned = replace(snapshot, volume_pins={**snapshot.volume_pins, key: pin})
            intent = VolumeOperation(kind=Kind.TRANSFER, node_id=node_id)
            return draft_operation(pinned, [key], intent, TransferVolumeResponse(), call)

        if await self._calls.find_earlier_reply(request) is None:
            await self._calls.store(request, draft)
        leftover = ""
        if not request.write.dry_run:
            ended = await self._calls.watch(
                key,
                request_id_of(request.write),
                lambda progress: emit(TransferVolumeResponse(progress=progress)),
            )
            leftover = ended.problem
        emit(TransferVolumeResponse(ResponseHeader(warnings=(leftover,) if leftover else ())))

    @Rpc("CancelVolumeOperation", Right.DEPLOY, Routing.LEADER)
    async def cancel_operation(
        self, request: cluster_pb2.CancelVolumeOperationRequest, emit: Emit
    ) -> None:
        """End the operation that runs on a volume."""
        runner, user = self._calls.leader.runner, parse_user_name(request.header.caller)
        snapshot = runner.term.view().snapshot
        volume = find_permitted_volume(snapshot, user, request.project, request.volume)
        pin = snapshot.volume_pins.get(volume.key)
        if pin is None or (operation := pin.running_operation) is None:
            raise NotFound(
                f"no operation runs on {volume.display_name}", hint="see `dray volume ls`"
            )
        if operation.kind == Kind.FAILOVER:
            raise FailedPrecondition(
                f"the failover of {volume.display_name} would begin again at once",
                hint="remove `volume_loss` from its services, and run `dray up`",
            )
        await runner.cancel(find_pins(snapshot, operation.operation_id))
        ended = await runner.follow(volume.key, operation.operation_id)
        warnings = tuple(filter(None, (ended.error.hint if ended.error else "", ended.problem)))
        header = ResponseHeader(warnings=warnings)
        emit(CancelVolumeOperationResponse(header, name_kind(ended), ended.error is None))

    @Rpc("MoveVolume", Right.DEPLOY)
    async def move_volume(self, request: cluster_pb2.MoveVolumeRequest) -> HandlerResult:
        """Record that a volume's data is now on another node."""
        leader_state = self._states.current().leader_state  # a dry run is forwarded to the leader
        observed = leader_state.observed.nodes if leader_state else None

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            return move_volume(
                snapshot, request.project, request.volume, request.node, call, observed
            )

        return await self._writer.commit_or_dry_run(
            request, draft, is_large=True
        )  # it looks at all tasks

    @Rpc("RecoverVolume", Right.DEPLOY, Routing.LEADER)
    async def recover_volume(self, request: cluster_pb2.RecoverVolumeRequest) -> HandlerResult:
        """Give up the lost copy of a volume, or choose the current one."""
        memory = self._states.current().leader_state
        if memory is None:
            raise NotLeader(
                "only the leader knows which nodes are down, and there is none",
                hint="try again in a moment",
            )
        project = request.project

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            nodes = memory.observed.nodes
            return recover_volume(snapshot, nodes, project, request.volume, request.node, call)

        result = await self._writer.commit_or_dry_run(
            request, draft, is_large=True
        )  # it looks at all tasks
        notes = lost_volume_warnings(result.state.snapshot, memory.observed.nodes, project)
        return result.with_warnings(notes)
