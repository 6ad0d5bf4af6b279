"""Handles the RPCs that list replicated volumes, move them, and recover them from a replica."""

from __future__ import annotations

from dataclasses import replace
from itertools import islice
from typing import Final

from dray.api.v1 import cluster_pb2
from dray.cluster.replication import REVOCATION_SILENCE_S
from dray.convert.fields import LIST_ITEMS_MAX
from dray.errors import NotFound, Unavailable
from dray.names import ID_BYTES, NodeId, check_project_name
from dray.scheduler.access.core.permissions import Right
from dray.scheduler.application.rpc import Emit, Routing, Rpc
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.commands.core.ownership.names import NameOwnership
from dray.scheduler.commands.writer import request_id_of
from dray.scheduler.features.volumes.core.health import describe_volumes
from dray.scheduler.features.volumes.core.intents import check_lost, choose_destination
from dray.scheduler.features.volumes.core.operations import READING_KINDS, Kind, describe
from dray.scheduler.features.volumes.core.promotion import Takeover
from dray.scheduler.features.volumes.handlers.calls import (
    OperationCalls,
    VolumeHandlers,
    draft_operation,
)
from dray.scheduler.planning.reconcile import ObservedState
from dray.scheduler.planning.reconcile.data.copies import pinned_node_name
from dray.scheduler.planning.replication.groups import VolumeGroup, list_groups
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.state.core.lookup import find_node
from dray.scheduler.state.environment import HandlerResult
from dray.scheduler.store.core.operation_records import VolumeOperation
from dray.views import ListReplicatedVolumesResponse, PromoteReplicaResponse, TransferProgress

LEASE_WAIT_S: Final = REVOCATION_SILENCE_S + 3.0
_POLL_INTERVAL_S: Final = 0.5


class ReplicationHandlers(VolumeHandlers):
    """The RPCs of replicated volumes."""

    @Rpc("ListReplicatedVolumes", Right.READ, Routing.PREFER_LEADER)
    async def list_replicated(
        self, request: cluster_pb2.ListReplicatedVolumesRequest
    ) -> HandlerResult:
        """List the replicated volumes; only the leader knows the ages of their replicas."""
        state, clock = self._states.current(), self._environment.clock
        leader = self._calls.last_leader if state.leader_state else None
        observed = state.leader_state.observed if state.leader_state else ObservedState()
        view = ReplicationView(state.snapshot, observed, clock.unix_s())
        volumes = []
        for group in list_groups(state.snapshot):
            holders = leader.term.health_of(group).holders if leader else {}
            ages_s = {
                node_id: clock.monotonic_s() - holder.taken_at_s
                for node_id, holder in holders.items()
                if holder.taken_at_s is not None
            }
            running = filter(None, (volume.pin.running_operation for volume in group.volumes))
            activity = next(
                (describe(item) for item in running if item.kind not in READING_KINDS), ""
            )
            checks = leader.term.health_of(group).image_checks if leader else {}
            volumes += [
                volume
                for volume in describe_volumes(view, group, ages_s, activity, checks)
                if request.project in ("", volume.project)
            ]
        volumes.sort(key=lambda volume: (volume.project, volume.name))
        listed = tuple(islice(volumes, LIST_ITEMS_MAX))
        return HandlerResult(ListReplicatedVolumesResponse(volumes=listed), state)

    @Rpc("PromoteReplica", Right.DEPLOY, Routing.LEADER)
    async def promote_replica(self, request: cluster_pb2.PromoteReplicaRequest, emit: Emit) -> None:
        """Move a group without loss, or recover it from a replica, however old."""
        term = self._calls.leader.term
        if len(request.write.request_id) != ID_BYTES:  # it was optional in 8a848b55
            request.write.request_id = self._environment.random_bytes(ID_BYTES)
        view = term.view()
        first = _find_group(view, request)
        synced = term.health_of(first).synced
        requested = find_node(view.snapshot, request.node).node_id if request.node else None

        def draft(view: ReplicationView, call: WriteContext) -> Draft:
            group, ownership = (
                _find_group(view, request),
                NameOwnership(view.snapshot, request.project, call.user),
            )
            for volume in group.volumes:
                ownership.check_volume_write(volume.pin.volume)
            if request.is_recovery:
                check_lost(view, group)
                intent = VolumeOperation(kind=Kind.RECOVER, node_id=requested)
            else:
                node_id = choose_destination(view, group, requested, synced)
                intent = VolumeOperation(kind=Kind.MOVE, node_id=node_id)
            reply = PromoteReplicaResponse(
                volumes=tuple(volume.display_name for volume in group.volumes),
                previous_node=pinned_node_name(view.snapshot, group.volumes[0].pin),
                node=view.name_of(intent.node_id) if intent.node_id else "",
                services=tuple(key.service for key in group.running_services),
            )
            return draft_operation(
                view.snapshot, [v.key for v in group.volumes], intent, reply, call
            )

        result = await self._calls.find_earlier_reply(request) or await self._calls.store(
            request, draft
        )
        if not request.write.dry_run:
            ended = await self._calls.watch(
                first.key,
                request_id_of(request.write),
                lambda progress: emit(PromoteReplicaResponse(progress=progress)),
            )
            node_id, age_s, loss_max_s = ended.node_id, ended.age_s, ended.loss_max_s
        elif request.is_recovery:
            takeover = await _preview_recovery(self._calls, first, requested, emit)
            node_id, age_s, loss_max_s = (
                takeover.node_id,
                takeover.snapshot.age_s,
                takeover.loss_max_s,
            )
        if request.is_recovery:
            assert node_id is not None
            result = replace(result, node=view.name_of(node_id), age_s=age_s, loss_max_s=loss_max_s)
        emit(result)


def _find_group(view: ReplicationView, request: cluster_pb2.PromoteReplicaRequest) -> VolumeGroup:
    project, name = check_project_name(request.project), request.volume
    for group in list_groups(view.snapshot):
        for volume in group.volumes:
            if volume.pin.project == project and name in (volume.spec.key, volume.pin.volume):
                return group
    raise NotFound(
        f"project {project} has no replicated volume {name[:200]}", hint="see `dray volume ls`"
    )


async def _preview_recovery(
    calls: OperationCalls, group: VolumeGroup, node_id: NodeId | None, emit: Emit
) -> Takeover:
    """Return the replica that would be promoted, once the old node's lease has expired."""
    term = calls.leader.term
    deadline_s = term.clock.monotonic_s() + LEASE_WAIT_S
    while True:
        group = term.refresh(view := term.view(), group)
        check_lost(view, group)
        try:
            return await calls.leader.failover.preview(group, node_id)
        except Unavailable:
            if term.clock.monotonic_s() > deadline_s:
                raise
        emit(PromoteReplicaResponse(progress=TransferProgress("checking the replicas")))
        await term.clock.sleep(_POLL_INTERVAL_S)
