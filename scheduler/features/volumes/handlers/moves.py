"""Handles the RPCs that copy or move a plain volume, and that cancel an operation."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from dray.access.identity import parse_user_name
from dray.api.v1 import cluster_pb2, stream_pb2
from dray.convert import to_proto
from dray.errors import FailedPrecondition, NotFound
from dray.names import check_project_name
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.commands.writer import request_id_of
from dray.scheduler.features.containers.relayed import StreamHandlers
from dray.scheduler.features.volumes.core.intents import find_transfer_source
from dray.scheduler.features.volumes.core.moves import check_move
from dray.scheduler.features.volumes.core.operations import Kind, find_pins, name_kind
from dray.scheduler.features.volumes.handlers.backups import find_permitted_volume
from dray.scheduler.features.volumes.handlers.calls import OperationCalls, draft_operation
from dray.scheduler.features.volumes.handlers.streaming import Emit
from dray.scheduler.features.volumes.steps.transfers import CONTENT_PATH, relay_archive
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.state.core.lookup import find_node
from dray.scheduler.state.environment import ApiEnvironment
from dray.scheduler.store.core.operation_records import VolumeOperation
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.views import (
    CancelVolumeOperationResponse,
    CopyOptions,
    CopyVolumeResponse,
    ResponseHeader,
    TaskTarget,
    TransferProgress,
    TransferVolumeResponse,
    VolumeTarget,
)

__all__ = ["cancel_operation", "copy_volume", "transfer_volume"]

PROGRESS_INTERVAL_S: Final = 1.0


async def transfer_volume(
    calls: OperationCalls, request: cluster_pb2.TransferVolumeRequest, emit: Emit
) -> None:
    """Move a plain volume that no task uses."""
    key = VolumeKey(check_project_name(request.project), request.volume)

    def draft(view: ReplicationView, call: WriteContext) -> Draft:
        snapshot, node_id = view.snapshot, find_node(view.snapshot, request.node).node_id
        check_move(snapshot, view.observed.nodes, key, node_id, call.user)
        pin = find_transfer_source(view, key, request.source_node, node_id)
        pinned = replace(snapshot, volume_pins={**snapshot.volume_pins, key: pin})
        intent = VolumeOperation(kind=Kind.TRANSFER, node_id=node_id)
        return draft_operation(pinned, [key], intent, TransferVolumeResponse(), call)

    if await calls.find_earlier_reply(request) is None:
        await calls.store(request, draft)
    leftover = ""
    if not request.write.dry_run:
        ended = await calls.watch(
            key,
            request_id_of(request.write),
            lambda progress: emit(TransferVolumeResponse(progress=progress)),
        )
        leftover = ended.problem
    emit(TransferVolumeResponse(ResponseHeader(warnings=(leftover,) if leftover else ())))


async def cancel_operation(
    calls: OperationCalls, request: cluster_pb2.CancelVolumeOperationRequest, emit: Emit
) -> None:
    """End the operation that runs on a volume."""
    runner, user = calls.leader.runner, parse_user_name(request.header.caller)
    snapshot = runner.term.view().snapshot
    volume = find_permitted_volume(snapshot, user, request.project, request.volume)
    pin = snapshot.volume_pins.get(volume.key)
    if pin is None or (operation := pin.running_operation) is None:
        raise NotFound(f"no operation runs on {volume.display_name}", hint="see `dray volume ls`")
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


async def copy_volume(
    environment: ApiEnvironment,
    streams: StreamHandlers,
    request: cluster_pb2.CopyVolumeRequest,
    emit: Emit,
) -> None:
    """Copy a volume with the checks of `CopyFromTask` and `CopyToTask`.

    Raises:
        DrayError: It was refused or broke off; the source is not changed.
    """

    def open_copy(options: CopyOptions) -> cluster_pb2.CopyOpen:
        message = to_proto(options, stream_pb2.CopyOptions)
        return cluster_pb2.CopyOpen(header=request.header, options=message)

    old = VolumeTarget(request.source_node, request.volume, request.project)
    new = VolumeTarget(request.node, request.volume, request.project, is_emptied=True, is_new=True)
    reading = streams.resolve_copy_source(
        open_copy(CopyOptions(TaskTarget(), CONTENT_PATH, volume=old, is_exact=True))
    )
    writing = streams.resolve_copy_destination(
        open_copy(CopyOptions(TaskTarget(), CONTENT_PATH, keep_owner=True, volume=new))
    )
    done_bytes, due_at_s = 0, 0.0

    def count(size_bytes: int) -> None:
        nonlocal done_bytes, due_at_s
        done_bytes += size_bytes
        if (now_s := environment.clock.monotonic_s()) >= due_at_s:
            due_at_s = now_s + PROGRESS_INTERVAL_S
            emit(CopyVolumeResponse(progress=TransferProgress("copying", done_bytes)))

    count(0)
    await relay_archive(environment.relays, reading, writing, count)
