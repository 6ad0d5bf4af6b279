"""Asks the nodes which files in containers a drain, a move or a conversion would discard."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from dray.api.v1 import cluster_pb2
from dray.cluster.changed_files import PREVIEW_TIMEOUT_S
from dray.cluster.ingress import PROXY
from dray.cluster.node_messages import TaskLayer
from dray.cluster.relay_messages import LayerQuery, OpenRelay
from dray.errors import DrayError, InvalidRequest, ResourceExhausted
from dray.model import JOB_KINDS, NodeCondition, ServiceKey, SlotKey
from dray.names import ID_BYTES, NodeId, TaskId, id_text
from dray.scheduler.access.core.permissions import Right
from dray.scheduler.application.feature import Application, Handlers
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.features.volumes.core.backups.volumes import find_policy_volume
from dray.scheduler.planning.reconcile.data.users import list_mounts
from dray.scheduler.planning.replication.groups import list_groups
from dray.scheduler.planning.replication.layers import list_paused_tasks
from dray.scheduler.state.core.lookup import find_node
from dray.scheduler.state.environment import HandlerResult
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views.changed_files import (
    ChangedFiles,
    PreviewDrainFilesResponse,
    PreviewVolumeFilesResponse,
    ReplicaFiles,
)

VOLUMES_MAX: Final = 1_000
REPLICAS_MAX: Final = 1_000  # more than a node can have
_CONCURRENT_TASKS_MAX: Final = 16  # of all calls; other calls need relays too
_CALL_TIMEOUT_S: Final = PREVIEW_TIMEOUT_S + 2.0
_CONNECTED: Final = (NodeCondition.READY, NodeCondition.ISOLATED)
_NO_TASK: Final = TaskId(id_text(bytes(ID_BYTES)))  # no node knows it


class _Replica(NamedTuple):
    slot: SlotKey
    node_id: NodeId
    task_id: TaskId = _NO_TASK


class ChangedFileHandlers(Handlers):
    """The RPCs that list changed files. Their results only inform users, and decide nothing."""

    def __init__(self, app: Application) -> None:
        super().__init__(app)
        self._semaphore = asyncio.Semaphore(_CONCURRENT_TASKS_MAX)

    @Rpc("PreviewVolumeFiles", Right.DEPLOY, Routing.LEADER, forward_timeout_s=_CALL_TIMEOUT_S)
    async def preview_volumes(
        self, request: cluster_pb2.PreviewVolumeFilesRequest
    ) -> HandlerResult:
        """List the changed files of the containers that stop with some volumes."""
        if len(request.volumes) > VOLUMES_MAX:
            raise InvalidRequest(f"the limit is {VOLUMES_MAX} volumes")
        state, project = self._states.current(), request.project
        snapshot = state.snapshot
        keys = {find_policy_volume(snapshot, project, name).key for name in request.volumes}
        for group in list_groups(snapshot):
            if not keys.isdisjoint(group.keys):
                keys.update(group.keys)
        replicas = {
            _Replica(task.slot, node_id, task.task_id)
            for node_id, task in list_paused_tasks(snapshot, keys)
        }
        for key in keys & snapshot.volume_pins.keys():
            users = {mount.service for mount in list_mounts(snapshot, key)}
            replicas.update(_list_stopped(snapshot, users, snapshot.volume_pins[key].node_id))
        found = await self._ask_nodes(r for r in replicas if r.slot.project == project)
        return HandlerResult(PreviewVolumeFilesResponse(replicas=found), state)

    @Rpc("PreviewDrainFiles", Right.OPERATE, Routing.LEADER, forward_timeout_s=_CALL_TIMEOUT_S)
    async def preview_drain(self, request: cluster_pb2.PreviewDrainFilesRequest) -> HandlerResult:
        """List the changed files of a node's containers, also of those that cannot move yet."""
        state = self._states.current()
        snapshot = state.snapshot
        node_id = find_node(snapshot, request.node).node_id
        assigned = snapshot.assignments[node_id].tasks if node_id in snapshot.assignments else ()
        replicas = [
            _Replica(task.slot, node_id, task.task_id) for task in assigned if not task.stop
        ]
        replicas += _list_stopped(snapshot, snapshot.services, node_id)
        slots = {SlotKey(slot.project, slot.service, slot.slot) for slot in request.slots}
        found = await self._ask_nodes(r for r in replicas if not slots or r.slot in slots)
        return HandlerResult(PreviewDrainFilesResponse(replicas=found), state)

    async def _ask_nodes(self, replicas: Iterable[_Replica]) -> tuple[ReplicaFiles, ...]:
        snapshot = self._states.current().snapshot
        asked = sorted(r for r in replicas if _keeps_files(snapshot, r.slot.service_key))
        if len(asked) > REPLICAS_MAX:
            raise ResourceExhausted(f"more than {REPLICAS_MAX} containers would have to be read")
        found = await asyncio.gather(*map(self._ask_node, asked))
        return tuple(
            ReplicaFiles(replica.slot, files)
            for replica, files in zip(asked, found, strict=True)
            if files.count or files.problem
        )

    async def _ask_node(self, replica: _Replica) -> ChangedFiles:
        leader_state = self._states.current().leader_state
        node = leader_state.observed.nodes.get(replica.node_id) if leader_state else None
        if node is None or node.condition not in _CONNECTED:
            return ChangedFiles(problem="its node is not connected")
        request = OpenRelay(inspect_layer=LayerQuery(replica.task_id, replica.slot))
        try:
            async with (
                asyncio.timeout(PREVIEW_TIMEOUT_S),
                self._semaphore,
                self._environment.relays.open(replica.node_id, request) as relay,
            ):
                layers = [item async for item in relay.output() if isinstance(item, TaskLayer)]
        except DrayError as error:
            return ChangedFiles(problem=error.message)
        except TimeoutError:
            return ChangedFiles(problem=f"its node did not respond within {PREVIEW_TIMEOUT_S:g} s")
        if not layers or layers[0].changed_files is None:
            return ChangedFiles(problem="its node has not responded")
        return layers[0].changed_files


def _list_stopped(
    snapshot: Snapshot, services: Iterable[ServiceKey], node_id: NodeId
) -> Iterator[_Replica]:
    """Yield the replicas that `dray stop` has stopped; a node may have their containers."""
    for key in services:
        count = snapshot.services[key].stopped_replicas if key in snapshot.services else 0
        for number in range(1, count + 1):
            yield _Replica(SlotKey(key.project, key.service, number), node_id)


def _keeps_files(snapshot: Snapshot, key: ServiceKey) -> bool:
    """Return whether a service is a user's, and its containers are meant to last."""
    record = snapshot.services.get(key)
    return record is not None and record.spec.mode.kind not in JOB_KINDS and key != PROXY
