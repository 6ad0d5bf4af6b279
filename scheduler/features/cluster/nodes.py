"""Handles the RPCs that list, change and remove nodes, and that change the cluster's settings."""

from __future__ import annotations

import contextlib
import dataclasses

from dray.access.identity import Identity, IdentityKind
from dray.api.v1 import cluster_pb2
from dray.convert import from_proto
from dray.errors import InvalidRequest, NotFound, NotLeader, PermissionDenied
from dray.model import Availability, NodeCondition, Taint
from dray.names import ID_BYTES, NodeId, TaskId, id_text
from dray.scheduler.access.core.permissions import Right, Rule
from dray.scheduler.application.feature import Handlers
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.commands.writer import DraftMaker, request_id_of
from dray.scheduler.features.cluster.core import nodes
from dray.scheduler.features.cluster.core.cluster_settings import (
    set_network_encryption,
    update_cluster,
)
from dray.scheduler.features.cluster.core.node_data import (
    find_data_loss,
    list_drain_warnings,
    list_layer_warnings,
)
from dray.scheduler.features.volumes.core.host_paths import list_return_notes
from dray.scheduler.planning.rebalance.shortages import predict_drain_shortages
from dray.scheduler.planning.replication.drains import list_movable_volumes
from dray.scheduler.planning.round.withdrawals import describe_withdrawal
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.entry import list_new_address_warnings
from dray.scheduler.state.core.lookup import find_node
from dray.scheduler.state.environment import HandlerResult
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import GetNodeResponse, ListNodesResponse, Orphan, RemoveOrphansResponse


class NodeHandlers(Handlers):
    """The RPCs of nodes."""

    @Rpc(
        "GetNode",
        Right.READ,
        Routing.PREFER_LEADER,
        rules=Rule.OWN_NODE,
        operator_fields=("replicated_volumes", "withdrawal_wait"),
    )
    async def get_node(self, request: cluster_pb2.GetNodeRequest) -> HandlerResult:
        """Return one node."""
        state = self._states.current()
        record = find_node(state.snapshot, request.node)
        memory = state.leader_state
        evidence = memory.probe_evidence if memory else ()
        reply = GetNodeResponse(
            node=state.node_view(record),
            orphans=memory.orphans.get(record.node_id, ()) if memory else (),
            evidence=tuple(finding for finding in evidence if finding.target == record.node_id),
            withdrawal_wait=describe_withdrawal(state.snapshot, record.node_id),
            replicated_volumes=list_movable_volumes(
                state.snapshot, record.node_id, is_leaving=True
            ),
        )
        return HandlerResult(reply, state)

    @Rpc("ListNodes", Right.READ, Routing.PREFER_LEADER)
    async def list_nodes(self, request: cluster_pb2.ListNodesRequest) -> HandlerResult:
        """Return nodes by name."""

        def ids(state: ClusterState) -> list[NodeId]:
            nodes = state.snapshot.nodes
            return sorted(nodes, key=lambda node_id: (nodes[node_id].name, node_id))

        page = self._app.paginator.paginate(request, ids)
        nodes = page.state.snapshot.nodes
        views = tuple(page.state.node_view(nodes[node_id]) for node_id in page.items)
        return HandlerResult(
            ListNodesResponse(nodes=views, next_page_token=page.next_token), page.state
        )

    @Rpc("UpdateNode", Right.OPERATE, Routing.PREFER_LEADER, rules=Rule.TASK_WRITE | Rule.OWN_NODE)
    async def update_node(self, request: cluster_pb2.UpdateNodeRequest) -> HandlerResult:
        """Change a node's labels, taints or availability."""
        change = _parse_node_change(request)
        caller = Identity.parse(request.header.caller)
        is_from_node = caller is not None and caller.kind is IdentityKind.NODE
        drain = nodes.NodeChange(availability=Availability.DRAIN, is_forced=request.force)
        if is_from_node and change != drain:
            raise PermissionDenied(  # any other change could attract tasks, and their secrets
                "a node may only drain itself", hint="log in as an admin or operator: `dray login`"
            )

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            observed = before.leader_state.observed if before.leader_state else None
            return nodes.update_node(snapshot, request.node, change, call, observed)

        before = self._states.current()  # afterwards, the tasks may have moved already
        result = await self._writer.commit_or_dry_run(request, draft)
        state = result.state
        node = state.node_view(find_node(state.snapshot, request.node))
        reply = dataclasses.replace(result.reply, node=node)
        if change.availability is Availability.DRAIN and before.leader_state:
            observed, node_id = before.leader_state.observed, node.record.node_id
            shortages = await self._states.run_in_thread_if_large(
                before, lambda state: predict_drain_shortages(state.snapshot, observed, node_id)
            )
            warnings = list(list_drain_warnings(before.snapshot, observed.nodes, node_id))
            reply = dataclasses.replace(reply, leaves_anonymous_data=bool(warnings))
            databases = list_layer_warnings(before.snapshot, observed.nodes, node_id)
            result = result.with_warnings([*databases, *warnings, *shortages])
        if change.availability is Availability.ACTIVE:
            result = result.with_warnings(list_return_notes(state.snapshot, node.record))
        result = result.with_warnings(list_new_address_warnings(before.snapshot, node.record))
        return dataclasses.replace(result, reply=reply)

    @Rpc(
        "RemoveNode",
        Right.OPERATE,
        Routing.PREFER_LEADER,
        rules=Rule.TASK_WRITE | Rule.OWN_NODE,
        forward_timeout_s=9.0,  # it waits for etcd members that are down
    )
    async def remove_node(self, request: cluster_pb2.RemoveNodeRequest) -> HandlerResult:
        """Remove a node permanently."""
        if request.assume_drain and not request.write.dry_run:
            raise InvalidRequest("assume_drain needs a dry run", context={"field": "assume_drain"})
        memory = self._states.current().leader_state
        observed = memory.observed.nodes if memory else {}
        warnings: list[str] = []

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            node_id = find_node(snapshot, request.node).node_id
            observation = observed.get(node_id)
            condition = observation.condition if observation else NodeCondition.UNKNOWN
            loss = find_data_loss(snapshot, observed, node_id, assumes_drain=request.assume_drain)
            if loss and condition is NodeCondition.DOWN and not request.force:
                raise loss  # first: the refusal because of its tasks only suggests --force
            removal = nodes.remove_node(
                snapshot,
                request.node,
                condition,
                call,
                force=request.force,
                random_bytes=self._environment.random_bytes,
            )
            if loss and (request.keep_data or not request.force):
                raise loss
            warnings[:] = [f"{loss.message}, which the cluster loses"] if loss else []
            return removal

        await self._remove_etcd_member(request, draft)
        return (await self._writer.commit_or_dry_run(request, draft)).with_warnings(warnings)

    async def _remove_etcd_member(
        self, request: cluster_pb2.RemoveNodeRequest, draft_of: DraftMaker
    ) -> None:
        """Remove a manager's etcd member before its node, since etcd may refuse that."""
        remove = self._environment.remove_etcd_member
        if remove is None:
            return
        snapshot = self._environment.mirror.snapshot
        with contextlib.suppress(NotFound):  # a retry: the node is already gone
            name = find_node(snapshot, request.node).name
            draft_of(
                snapshot, self._writer.build_context(request, self._states.current())
            )  # raises if the removal is refused for another reason
            await remove(name, request.write.dry_run)

    @Rpc("RemoveOrphans", Right.OPERATE, Routing.LEADER)
    async def remove_orphans(self, request: cluster_pb2.RemoveOrphansRequest) -> HandlerResult:
        """Remove containers that have no assignment. Only the leader can."""
        request_id_of(request.write)
        state = self._states.current()
        if state.leader_state is None:
            raise NotLeader(
                "only the leader knows orphans, and there is none", hint="try again in a moment"
            )
        only = find_node(state.snapshot, request.node).node_id if request.node else None
        wanted = {_parse_task_id(raw) for raw in request.task_ids}
        removed: list[Orphan] = []
        for node_id, orphans in sorted(state.leader_state.orphans.items()):
            chosen = [orphan for orphan in orphans if not wanted or orphan.task_id in wanted]
            if not chosen or (only is not None and node_id != only):
                continue
            removed += chosen
            if not request.write.dry_run:
                ids = tuple(orphan.task_id for orphan in chosen)
                await self._environment.leadership.remove_orphans(node_id, ids)
        return HandlerResult(RemoveOrphansResponse(orphans=tuple(removed)), state)


class SettingsHandlers(Handlers):
    """The RPCs that change the whole cluster."""

    @Rpc("RotateGossipKey", Right.OPERATE)
    async def rotate_gossip_key(self, request: cluster_pb2.RotateGossipKeyRequest) -> HandlerResult:
        """Replace the primary key of gossip by a new one."""

        def draft(snapshot: Snapshot, _: WriteContext) -> Draft:
            return nodes.rotate_gossip_key(snapshot, self._environment.random_bytes)

        return await self._writer.commit_or_dry_run(request, draft)

    @Rpc("SetNetworkEncryption", Right.OPERATE)
    async def set_network_encryption(
        self, request: cluster_pb2.SetNetworkEncryptionRequest
    ) -> HandlerResult:
        """Start a change of the encryption of container traffic."""

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            return set_network_encryption(
                snapshot,
                call,
                encrypt=not request.is_off,
                rotate_key=request.rotate_key,
                force=request.force,
                plain_zones=request.plain_zones,
            )

        return await self._writer.commit_or_dry_run(request, draft)

    @Rpc("UpdateCluster", Right.OPERATE)
    async def update_cluster(self, request: cluster_pb2.UpdateClusterRequest) -> HandlerResult:
        """Change settings of the whole cluster."""
        delay_s = request.failover_delay_s if request.HasField("failover_delay_s") else None
        has_zone_delay = request.HasField("zone_failover_delay_s")

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            return update_cluster(
                snapshot,
                call,
                failover_delay_s=delay_s,
                zone_failover_delay_s=request.zone_failover_delay_s if has_zone_delay else None,
                protected=request.protect_labels,
                unprotected=request.unprotect_labels,
                ipv6=request.ipv6 if request.HasField("ipv6") else None,
            )

        return await self._writer.commit_or_dry_run(request, draft)


def _parse_node_change(request: cluster_pb2.UpdateNodeRequest) -> nodes.NodeChange:
    availability = None
    if request.HasField("availability"):
        try:
            availability = Availability(request.availability)
        except ValueError as error:
            raise InvalidRequest(
                f"availability {request.availability} is not known to this version of dray",
                context={"field": "availability"},
            ) from error
    labels = {pair.key: pair.value for pair in request.labels}
    return nodes.NodeChange(
        tuple(sorted(labels.items())),
        tuple(request.labels_removed),
        tuple(from_proto(taint, Taint, name="taints") for taint in request.taints),
        tuple(request.taints_removed),
        availability,
        request.force,
    )


def _parse_task_id(raw: bytes) -> TaskId:
    if len(raw) != ID_BYTES:
        raise InvalidRequest("a task id must have 16 bytes", context={"field": "task_ids"})
    return TaskId(id_text(raw))
