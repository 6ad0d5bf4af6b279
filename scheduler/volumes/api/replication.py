"""Serves the RPCs for replicated volumes, and runs the leader's loop that they share."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from itertools import islice
from typing import Any, Final

from dray.access.identity import parse_user_name
from dray.api.v1 import cluster_pb2
from dray.cluster.replication import REVOCATION_SILENCE_S
from dray.convert.fields import LIST_ITEMS_MAX
from dray.errors import FailedPrecondition, NotFound, NotLeader, Unavailable
from dray.model import Epoch
from dray.names import NodeId, check_project_name
from dray.scheduler.api.calls import UnaryRpc
from dray.scheduler.api.contents import ProjectContentStore
from dray.scheduler.api.context import ApiEnvironment, HandlerResult, StateProvider
from dray.scheduler.api.core.lookup import find_node
from dray.scheduler.api.streams.relayed import StreamHandlers
from dray.scheduler.api.writes.core.ownership.names import NameOwnership
from dray.scheduler.planning.reconcile import ObservedState
from dray.scheduler.planning.reconcile.data.copies import pinned_node_name
from dray.scheduler.store.interface import Compare
from dray.scheduler.volumes.api.streaming import Emit, build_stream_handler
from dray.scheduler.volumes.core.groups import VolumeGroup, list_groups
from dray.scheduler.volumes.core.health import describe_volumes
from dray.scheduler.volumes.core.nodes import ClusterView
from dray.scheduler.volumes.core.promotion import Takeover, is_copy_lost
from dray.scheduler.volumes.images import ImagePuller
from dray.scheduler.volumes.loop import ReplicationLoop
from dray.scheduler.volumes.operations import OnProgress, Operations
from dray.scheduler.volumes.term import Term
from dray.views import ListReplicatedVolumesResponse, PromoteReplicaResponse, TransferProgress

__all__ = ["ReplicationService"]

PROGRESS_INTERVAL_S: Final = 1.0
LEASE_WAIT_S: Final = REVOCATION_SILENCE_S + 3.0


class ReplicationService:
    """The replication of one scheduler.

    Attributes:
        unary_rpcs: Its unary calls.
        stream_handlers: Its streaming calls, by method.
    """

    def __init__(
        self, environment: ApiEnvironment, states: StateProvider, streams: StreamHandlers
    ) -> None:
        """Build the handlers."""
        self._environment = environment
        self._states = states
        self._operations: Operations | None = None
        self.unary_rpcs = (UnaryRpc("ListReplicatedVolumes", self._list, prefers_leader=True),)
        self.stream_handlers: dict[str, Callable[..., Any]] = {
            "PromoteReplica": build_stream_handler(
                environment, streams, "PromoteReplica", self._promote
            )
        }

    @property
    def operations(self) -> Operations | None:
        """Return those of this term; None: this scheduler does not lead."""
        return self._operations

    async def run(self, fence: Compare, epoch: Epoch) -> None:
        """Replicate until cancelled; `fence` holds while this scheduler leads."""
        environment = self._environment
        images = ImagePuller(environment.relays, ProjectContentStore(environment).read_credentials)
        loop = ReplicationLoop(Term(environment, fence, epoch, images))
        self._operations = loop.operations
        try:
            await loop.run()
        finally:
            self._operations = None

    async def _list(self, request: cluster_pb2.ListReplicatedVolumesRequest) -> HandlerResult:
        state, operations, clock = self._states.current(), self._operations, self._environment.clock
        observed = state.leader_state.observed if state.leader_state else ObservedState()
        view = ClusterView(state.snapshot, observed, clock.unix_s())
        volumes = []
        for group in list_groups(state.snapshot):
            holders = operations.health_of(group).holders if operations else {}
            ages_s = {
                node_id: clock.monotonic_s() - holder.taken_at_s
                for node_id, holder in holders.items()
                if holder.taken_at_s is not None
            }
            activity = operations.activity_of(group) if operations else ""
            volumes += [
                volume
                for volume in describe_volumes(view, group, ages_s, activity)
                if request.project in ("", volume.project)
            ]
        volumes.sort(key=lambda volume: (volume.project, volume.name))
        listed = tuple(islice(volumes, LIST_ITEMS_MAX))
        return HandlerResult(ListReplicatedVolumesResponse(volumes=listed), state)

    async def _promote(self, request: cluster_pb2.PromoteReplicaRequest, emit: Emit) -> None:
        operations = self._operations
        if operations is None:
            raise NotLeader("this scheduler is no longer the leader", hint="try again")
        view, user = operations.term.view(), parse_user_name(request.header.caller)
        group = _find_group(view, check_project_name(request.project), request.volume)
        for volume in group.volumes:
            NameOwnership(view.snapshot, request.project, user).check_volume_write(
                volume.pin.volume
            )
        node_id = find_node(view.snapshot, request.node).node_id if request.node else None
        result = PromoteReplicaResponse(
            volumes=tuple(volume.display_name for volume in group.volumes),
            previous_node=pinned_node_name(view.snapshot, group.volumes[0].pin),
            services=tuple(key.service for key in group.running_services),
        )
        is_dry_run = request.write.dry_run
        async with self._report_progress(emit) as on_progress:
            if request.is_recovery:
                on_progress(TransferProgress("checking the replicas"))
                takeover = await _recover(operations, group, node_id, user, is_dry_run=is_dry_run)
                node_id = takeover.node_id
                result = replace(
                    result, age_s=takeover.snapshot.age_s, loss_max_s=takeover.loss_max_s
                )
            else:
                with operations.claim(group, "moving"):
                    node_id = operations.choose_destination(group, node_id)
                    if not is_dry_run:
                        await operations.move(group, node_id, on_progress, user)
        emit(replace(result, node=view.name_of(node_id)))

    @contextlib.asynccontextmanager
    async def _report_progress(self, emit: Emit) -> AsyncIterator[OnProgress]:
        """Give a callback; the newest progress is sent every second."""
        newest: list[TransferProgress] = []

        def note(progress: TransferProgress) -> None:
            newest[:] = [progress]

        async def send() -> None:
            while True:
                await self._environment.clock.sleep(PROGRESS_INTERVAL_S)
                for progress in newest:
                    emit(PromoteReplicaResponse(progress=progress))

        sending = asyncio.create_task(send(), name="progress")
        try:
            yield note
        finally:
            sending.cancel()
            await asyncio.wait({sending})


def _find_group(view: ClusterView, project: str, name: str) -> VolumeGroup:
    for group in list_groups(view.snapshot):
        for volume in group.volumes:
            if volume.pin.project == project and name in (volume.spec.key, volume.pin.volume):
                return group
    raise NotFound(
        f"project {project} has no replicated volume {name[:200]}", hint="see `dray volume ls`"
    )


async def _recover(
    operations: Operations,
    group: VolumeGroup,
    node_id: NodeId | None,
    user: str,
    *,
    is_dry_run: bool,
) -> Takeover:
    """Promote a replica, however old; the user answers for a node that no lease can stop."""
    term = operations.term
    deadline_s = term.clock.monotonic_s() + LEASE_WAIT_S
    while True:
        view = term.view()
        group = term.refresh(view, group)
        if not is_copy_lost(view, group):
            raise FailedPrecondition(
                f"volume {group.display_name} is not lost: it is on "
                f"{view.name_of(group.node_id)}, which is not down",
                hint=f"to move it: `dray volume move {group.volumes[0].display_name} NODE`",
            )
        try:
            if operations.activity_of(group) and not is_dry_run:
                raise Unavailable(f"{group.display_name} is busy: {operations.activity_of(group)}")
            with contextlib.nullcontext() if is_dry_run else operations.claim(group, "recovering"):
                stopped_s: float | str = "its node is up, and has no such volume"
                if view.is_lost(group.node_id):
                    stopped_s = await operations.stop_writers(group, is_dry_run=is_dry_run)
                takeover = await operations.find_takeover(
                    group,
                    (node_id,) if node_id else group.holders,
                    None if isinstance(stopped_s, str) else stopped_s,
                )
                if isinstance(takeover, str):
                    raise NotFound(f"no replica of {group.display_name} can be used: {takeover}")
                if not is_dry_run:
                    await operations.fail_over(group, takeover, user)
                return takeover
        except Unavailable:
            if term.clock.monotonic_s() > deadline_s:
                raise
        await term.clock.sleep(PROGRESS_INTERVAL_S / 3)
