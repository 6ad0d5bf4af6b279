"""Registers each RPC of `ClusterService` with its handler on the gRPC server."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

import grpc
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from dray.api.v1 import cluster_pb2
from dray.scheduler.api.calls import ChannelFactory, RpcMiddleware, UnaryRpc, send_response_headers
from dray.scheduler.commands.commit import Committer
from dray.scheduler.commands.preview import DryRunPlanner
from dray.scheduler.commands.writer import WriteHandlers
from dray.scheduler.features.alerts.feature import AlertService
from dray.scheduler.features.cluster.node_queries import (
    FORWARDED_QUERY_TIMEOUT_S,
    NodeQueryHandlers,
)
from dray.scheduler.features.cluster.watch import WatchHandler
from dray.scheduler.features.containers.relayed import StreamHandlers
from dray.scheduler.features.credentials.deploy_keys import DeployKeyHandlers
from dray.scheduler.features.credentials.membership import MembershipHandlers
from dray.scheduler.features.credentials.rotation import CaHandlers, SecretsKeyHandlers
from dray.scheduler.features.ingress.feature import IngressHandler, renew_ingress_certificates
from dray.scheduler.features.projects.compose.deployer import ComposeDeployer
from dray.scheduler.features.projects.compose.handler import apply_compose
from dray.scheduler.features.projects.explain import ExplainHandler
from dray.scheduler.features.projects.jobs import list_jobs
from dray.scheduler.features.projects.large_projects import LargeProjectHandlers
from dray.scheduler.features.projects.reads import ReadHandlers
from dray.scheduler.features.rebalancing.feature import RebalancingHandlers
from dray.scheduler.features.sync.handlers import SyncHandlers
from dray.scheduler.features.upgrades.feature import UpgradeService
from dray.scheduler.features.volumes.feature import VolumeService
from dray.scheduler.state.environment import ApiEnvironment, StateProvider

__all__ = ["SERVICE_NAME", "ClusterService"]

SERVICE_NAME: Final = "dray.api.v1.ClusterService"
# By whether the requests, and the responses, are a stream.
_HANDLER_FACTORIES: Final[Mapping[tuple[bool, bool], Callable[..., Any]]] = {
    (False, False): grpc.unary_unary_rpc_method_handler,
    (False, True): grpc.unary_stream_rpc_method_handler,
    (True, False): grpc.stream_unary_rpc_method_handler,
    (True, True): grpc.stream_stream_rpc_method_handler,
}


class ClusterService:
    """One scheduler's client API: add it to a server, and close it after the server stops."""

    def __init__(self, environment: ApiEnvironment, channel_to: ChannelFactory) -> None:
        """Build the handlers; `channel_to` opens channels to other schedulers."""
        states = self.states = StateProvider(environment)
        commits = Committer(
            environment.store, environment.mirror, clock=environment.clock, ids=environment.ids
        )
        self._middleware = RpcMiddleware(environment, states, channel_to)
        reads = ReadHandlers(environment, states)
        previews = DryRunPlanner(environment)
        writes = WriteHandlers(environment, states, commits, previews, self._middleware)
        self._large_projects = LargeProjectHandlers(
            environment, states, self._middleware, reads, writes
        )
        admission = MembershipHandlers(environment, states, writes)
        self._stream_handlers = StreamHandlers(environment, states, self._middleware)
        deployer = ComposeDeployer(
            environment, states, self._middleware, reads, writes, self._stream_handlers
        )
        self.syncs = SyncHandlers(environment, states, writes, deployer)
        self.volumes = VolumeService(
            environment, states, self._middleware, writes, self._stream_handlers
        )
        self.alerts = AlertService(environment, states, writes)
        self.upgrades = UpgradeService(environment, states, self._middleware, writes)
        self._unary_rpcs = (
            UnaryRpc("ApplyCompose", partial(apply_compose, deployer), authorizes_project=True),
            UnaryRpc("GetProject", self._large_projects.get_project, prefers_leader=True),
            UnaryRpc("GetIngress", IngressHandler(states).get_ingress, prefers_leader=True),
            *_state_rpcs(reads, writes),
            *_sync_rpcs(self.syncs),
            *self.volumes.unary_rpcs,
            *self.alerts.unary_rpcs,
            *self.upgrades.unary_rpcs,
            *_diagnostic_rpcs(environment, states, previews),
            *_membership_rpcs(admission),
            *DeployKeyHandlers(environment, states, writes).list_rpcs(),
            *_rebalancing_rpcs(RebalancingHandlers(states, writes, previews)),
            *_key_rotation_rpcs(
                CaHandlers(environment, states, writes),
                SecretsKeyHandlers(environment, states, writes),
            ),
        )
        self._watch_handler = WatchHandler(environment, states, self._middleware)

    def add_to(self, server: grpc.aio.Server) -> None:
        """Register all calls with a server that is not started yet."""
        streams, large_projects = self._stream_handlers, self._large_projects
        behaviours: dict[str, Callable[..., Any]] = {
            **{rpc.method: partial(self._middleware.handle_unary, rpc) for rpc in self._unary_rpcs},
            "Watch": self._watch_handler.watch,
            "GetLargeProject": large_projects.get_large_project,
            "ApplyLargeProject": large_projects.apply_large_project,
            "StreamLogs": streams.stream_logs,
            "Exec": streams.exec,
            "ForwardPort": streams.forward_port,
            "CopyToTask": streams.copy_to_task,
            "CopyFromTask": streams.copy_from_task,
            "LoadImage": streams.load_image,
            "FetchImage": streams.fetch_image,
            "InspectImages": streams.inspect_images,
            "ListStorage": streams.list_storage,
            "RemoveStorage": streams.remove_storage,
            **self.volumes.stream_handlers,
            **self.upgrades.stream_handlers,
        }
        handlers = {name: self._build_handler(name, serve) for name, serve in behaviours.items()}
        generic = grpc.method_handlers_generic_handler(SERVICE_NAME, handlers)
        server.add_generic_rpc_handlers((generic,))

    async def close(self) -> None:
        """Close the channels to other schedulers."""
        await self._middleware.close()

    def _build_handler(self, method: str, serve: Callable[..., Any]) -> Any:
        """Return gRPC's handler of a method; each response is filtered for its caller."""
        filter_for_caller = self._middleware.filter_for_caller

        async def respond(request: Any, context: Any) -> Message:
            return await filter_for_caller(await serve(request, context), context)

        async def stream(request: Any, context: Any) -> None:
            is_first = True
            async with contextlib.aclosing(serve(request, context)) as responses:
                async for response in responses:
                    if is_first:  # a write that includes them could not be interrupted safely
                        await send_response_headers(context)
                        is_first = False
                    await context.write(await filter_for_caller(response, context))

        rpc = cluster_pb2.DESCRIPTOR.services_by_name["ClusterService"].methods_by_name[method]

        async def guard(request: Any, context: Any) -> Message | None:
            return await self._middleware.handle_stream(
                stream if rpc.server_streaming else respond,
                request,
                context,
                is_upload=not rpc.server_streaming,
            )

        return _HANDLER_FACTORIES[rpc.client_streaming, rpc.server_streaming](
            guard if rpc.client_streaming or rpc.server_streaming else respond,
            request_deserializer=GetMessageClass(rpc.input_type).FromString,
            response_serializer=_serialize,
        )


def _serialize(message: Message) -> bytes:
    return message.SerializeToString()


def _state_rpcs(reads: ReadHandlers, writes: WriteHandlers) -> tuple[UnaryRpc, ...]:
    """Return the unary calls that read and write the cluster's state."""
    return (
        UnaryRpc("GetClusterInfo", reads.get_cluster_info),
        UnaryRpc("GetStatus", reads.get_status, prefers_leader=True),
        UnaryRpc("RotateGossipKey", writes.rotate_gossip_key),
        UnaryRpc("SetNetworkEncryption", writes.set_network_encryption),
        UnaryRpc("UpdateCluster", writes.update_cluster),
        UnaryRpc("ApplyProject", writes.apply_project),
        UnaryRpc("GetConfig", reads.get_config),
        UnaryRpc("ListProjects", reads.list_projects, prefers_leader=True),
        UnaryRpc("RemoveProject", writes.remove_project),
        UnaryRpc("GetService", reads.get_service, prefers_leader=True),
        UnaryRpc("ListServices", reads.list_services, prefers_leader=True),
        UnaryRpc("ScaleServices", writes.scale_services),
        UnaryRpc("RestartServices", writes.restart_services),
        UnaryRpc("RunService", writes.run_service),
        UnaryRpc("StopRun", writes.stop_run),
        UnaryRpc("ListJobs", lambda request: list_jobs(reads, request), prefers_leader=True),
        UnaryRpc("ListRevisions", reads.list_revisions, prefers_leader=True),
        UnaryRpc("DiffRevisions", reads.diff_revisions),
        UnaryRpc("RevertService", writes.revert_service),
        UnaryRpc("RevertProject", writes.revert_project),
        UnaryRpc("PromoteService", writes.promote_service),
        UnaryRpc("GetTask", reads.get_task, prefers_leader=True),
        UnaryRpc("ListTasks", reads.list_tasks, prefers_leader=True),
        UnaryRpc("GetNode", reads.get_node, prefers_leader=True),
        UnaryRpc("ListNodes", reads.list_nodes, prefers_leader=True),
        UnaryRpc("UpdateNode", writes.update_node),
        UnaryRpc("MoveVolume", writes.move_volume),
        UnaryRpc("RecoverVolume", writes.recover_volume, prefers_leader=True, needs_leader=True),
        UnaryRpc("RemoveNode", writes.remove_node, prefers_leader=True),
        UnaryRpc("RemoveOrphans", writes.remove_orphans, prefers_leader=True, needs_leader=True),
        UnaryRpc(
            "RenewIngressCertificates", lambda request: renew_ingress_certificates(writes, request)
        ),
        UnaryRpc("ListEvents", reads.list_events),
    )


def _membership_rpcs(admission: MembershipHandlers) -> tuple[UnaryRpc, ...]:
    """Return the RPCs for joining, tokens and users."""
    return (
        UnaryRpc("Join", admission.join),
        UnaryRpc("RenewCertificate", admission.renew_certificate),
        UnaryRpc("CreateToken", admission.create_token),
        UnaryRpc("ListTokens", admission.list_tokens),
        UnaryRpc("RemoveToken", admission.remove_token),
        UnaryRpc("SetUser", admission.set_user),
        UnaryRpc("ListUsers", admission.list_users),
        UnaryRpc("RemoveUser", admission.remove_user),
    )


def _sync_rpcs(syncs: SyncHandlers) -> tuple[UnaryRpc, ...]:
    """Return the RPCs of syncs. The leader accepts a new one, since it must be able to run it."""
    return (
        UnaryRpc("SetSync", syncs.set_sync, needs_leader=True),
        UnaryRpc("ListSyncs", syncs.list_syncs, prefers_leader=True),
        UnaryRpc("PauseSync", syncs.pause_sync),
        UnaryRpc("RunSync", syncs.run_sync),
        UnaryRpc("RemoveSync", syncs.remove_sync),
    )


def _rebalancing_rpcs(calls: RebalancingHandlers) -> tuple[UnaryRpc, ...]:
    """Return the rebalancing RPCs."""
    return (
        UnaryRpc("PlanRebalance", calls.plan_rebalance, prefers_leader=True, needs_leader=True),
        UnaryRpc("GetRebalancing", calls.get_rebalancing),
        UnaryRpc("UpdateRebalancing", calls.update_rebalancing),
    )


def _key_rotation_rpcs(
    authorities: CaHandlers, secrets_keys: SecretsKeyHandlers
) -> tuple[UnaryRpc, ...]:
    """Return the key rotation RPCs. Only the leader knows which nodes depend on which CA."""
    return (
        UnaryRpc("GetAuthority", authorities.get_authority, needs_leader=True),
        UnaryRpc("ReplaceAuthority", authorities.replace_authority),
        UnaryRpc("RetireAuthorities", authorities.retire_authorities, needs_leader=True),
        UnaryRpc("GetSecretsKeys", secrets_keys.get_secrets_keys),
        UnaryRpc("RotateSecretsKey", secrets_keys.rotate_secrets_key),
        UnaryRpc("RetireSecretsKeys", secrets_keys.retire_secrets_keys),
    )


def _diagnostic_rpcs(
    environment: ApiEnvironment, states: StateProvider, previews: DryRunPlanner
) -> tuple[UnaryRpc, ...]:
    """Return the unary RPCs that need a plan from the leader, or a response from a node."""
    explanations = ExplainHandler(environment, states, previews)
    queries = NodeQueryHandlers(environment, states)
    return (
        UnaryRpc("ExplainService", explanations.explain_service, prefers_leader=True),
        UnaryRpc(
            "ListMembers",
            queries.list_members,
            prefers_leader=True,
            needs_leader=True,
            forward_timeout_s=FORWARDED_QUERY_TIMEOUT_S,
        ),
        UnaryRpc(
            "GetUsageHistory",
            queries.get_usage_history,
            prefers_leader=True,
            needs_leader=True,
            forward_timeout_s=FORWARDED_QUERY_TIMEOUT_S,
        ),
        UnaryRpc(
            "ExplainDns",
            queries.explain_dns,
            prefers_leader=True,
            needs_leader=True,
            forward_timeout_s=FORWARDED_QUERY_TIMEOUT_S,
        ),
    )
