"""Registers each RPC of `ClusterService` with its handler on the gRPC server."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import grpc
from google.protobuf.message import Message

from dray.api.v1 import cluster_pb2
from dray.scheduler.api.admission import Admission
from dray.scheduler.api.authorities import Authorities
from dray.scheduler.api.calls import Calls, ChannelMaker, Unary
from dray.scheduler.api.context import Environment, States
from dray.scheduler.api.large_projects import LargeProjects
from dray.scheduler.api.reads.explain import Explanations
from dray.scheduler.api.reads.handlers import Reads
from dray.scheduler.api.reads.ingress import IngressCalls
from dray.scheduler.api.reads.jobs import list_jobs
from dray.scheduler.api.reads.node_queries import PASSED_ON_S, NodeQueries
from dray.scheduler.api.reads.preview import Previews
from dray.scheduler.api.rebalancing import RebalancingCalls
from dray.scheduler.api.secrets_keys import SecretsKeyCalls
from dray.scheduler.api.streams.relayed import Streams
from dray.scheduler.api.streams.watch import Watches
from dray.scheduler.api.writes.commit import Commits
from dray.scheduler.api.writes.handlers import Writes

__all__ = ["SERVICE_NAME", "ClusterService"]

SERVICE_NAME: Final = "dray.api.v1.ClusterService"


class ClusterService:
    """One scheduler's client API: add it to a server, and close it after the server stops."""

    def __init__(self, environment: Environment, channel_to: ChannelMaker) -> None:
        """Serve in `environment`; open channels to other schedulers by `channel_to`."""
        states = States(environment)
        commits = Commits(
            environment.store, environment.mirror, clock=environment.clock, ids=environment.ids
        )
        self._calls = Calls(environment, states, channel_to)
        reads = Reads(environment, states)
        previews = Previews(environment)
        writes = Writes(environment, states, commits, previews, self._calls)
        self._large = LargeProjects(environment, states, self._calls, reads, writes)
        admission = Admission(environment, states, writes)
        self._unary = (
            Unary("GetProject", self._large.get_small, is_observed=True),
            Unary("GetIngress", IngressCalls(states).get, is_observed=True),
            *_state_rpcs(reads, writes),
            *_diagnostic_rpcs(environment, states, previews),
            *_membership_rpcs(admission),
            *_rebalancing_rpcs(RebalancingCalls(states, writes, previews)),
            *_key_rotation_rpcs(
                Authorities(environment, states, writes),
                SecretsKeyCalls(environment, states, writes),
            ),
        )
        self._streams = Streams(environment, states, self._calls)
        self._watches = Watches(environment, states, self._calls)

    def add_to(self, server: grpc.aio.Server) -> None:
        """Register all calls with a server that is not started yet."""
        handlers = {call.method: self._unary_handler(call) for call in self._unary}
        handlers["Watch"] = _handler(
            grpc.unary_stream_rpc_method_handler, self._watches.watch, "Watch"
        )
        handlers["GetLargeProject"] = _handler(
            grpc.unary_stream_rpc_method_handler, self._large.get, "GetLargeProject"
        )
        handlers["ApplyLargeProject"] = _handler(
            grpc.stream_stream_rpc_method_handler, self._large.apply, "ApplyLargeProject"
        )
        handlers["StreamLogs"] = _handler(
            grpc.unary_stream_rpc_method_handler, self._streams.stream_logs, "StreamLogs"
        )
        handlers["Exec"] = _handler(
            grpc.stream_stream_rpc_method_handler, self._streams.exec, "Exec"
        )
        handlers["ForwardPort"] = _handler(
            grpc.stream_stream_rpc_method_handler, self._streams.forward_port, "ForwardPort"
        )
        handlers["CopyToTask"] = _handler(
            grpc.stream_unary_rpc_method_handler, self._streams.copy_to_task, "CopyToTask"
        )
        handlers["LoadImage"] = _handler(
            grpc.stream_unary_rpc_method_handler, self._streams.load_image, "LoadImage"
        )
        handlers["CopyFromTask"] = _handler(
            grpc.unary_stream_rpc_method_handler, self._streams.copy_from_task, "CopyFromTask"
        )
        handlers["FetchImage"] = _handler(
            grpc.unary_stream_rpc_method_handler, self._streams.fetch_image, "FetchImage"
        )
        handlers["InspectImages"] = _handler(
            grpc.unary_stream_rpc_method_handler, self._streams.inspect_images, "InspectImages"
        )
        handlers["ListStorage"] = _handler(
            grpc.unary_stream_rpc_method_handler, self._streams.list_storage, "ListStorage"
        )
        handlers["RemoveStorage"] = _handler(
            grpc.unary_stream_rpc_method_handler, self._streams.remove_storage, "RemoveStorage"
        )
        generic = grpc.method_handlers_generic_handler(SERVICE_NAME, handlers)
        server.add_generic_rpc_handlers((generic,))

    async def close(self) -> None:
        """Close the channels to other schedulers."""
        await self._calls.close()

    def _unary_handler(self, call: Unary) -> Any:
        async def answer(request: Message, context: Any) -> Message:
            return await self._calls.unary(call, request, context)

        return _handler(grpc.unary_unary_rpc_method_handler, answer, call.method)


def _handler(make: Callable[..., Any], behaviour: Callable[..., Any], method: str) -> Any:
    request_type: type[Message] = getattr(cluster_pb2, f"{method}Request")
    return make(
        behaviour,
        request_deserializer=request_type.FromString,
        response_serializer=_serialize,
    )


def _serialize(message: Message) -> bytes:
    return message.SerializeToString()


def _state_rpcs(reads: Reads, writes: Writes) -> tuple[Unary, ...]:
    """Return the unary calls that read and write the cluster's state."""
    return (
        Unary("GetClusterInfo", reads.get_cluster_info),
        Unary("GetStatus", reads.get_status, is_observed=True),
        Unary("RotateGossipKey", writes.rotate_gossip_key),
        Unary("UpdateCluster", writes.update_cluster),
        Unary("ApplyProject", writes.apply_project),
        Unary("GetConfig", reads.get_config),
        Unary("ListProjects", reads.list_projects, is_observed=True),
        Unary("RemoveProject", writes.remove_project),
        Unary("GetService", reads.get_service, is_observed=True),
        Unary("ListServices", reads.list_services, is_observed=True),
        Unary("ScaleServices", writes.scale_services),
        Unary("RestartServices", writes.restart_services),
        Unary("RunService", writes.run_service),
        Unary("StopRun", writes.stop_run),
        Unary("ListJobs", lambda request: list_jobs(reads, request), is_observed=True),
        Unary("ListRevisions", reads.list_revisions, is_observed=True),
        Unary("DiffRevisions", reads.diff_revisions),
        Unary("RevertService", writes.revert_service),
        Unary("RevertProject", writes.revert_project),
        Unary("PromoteService", writes.promote_service),
        Unary("GetTask", reads.get_task, is_observed=True),
        Unary("ListTasks", reads.list_tasks, is_observed=True),
        Unary("GetNode", reads.get_node, is_observed=True),
        Unary("ListNodes", reads.list_nodes, is_observed=True),
        Unary("UpdateNode", writes.update_node),
        Unary("MoveVolume", writes.move_volume),
        Unary("RecoverVolume", writes.recover_volume, is_observed=True, needs_leader=True),
        Unary("RemoveNode", writes.remove_node, is_observed=True),
        Unary("RemoveOrphans", writes.remove_orphans, is_observed=True, needs_leader=True),
        Unary("ListEvents", reads.list_events),
    )


def _membership_rpcs(admission: Admission) -> tuple[Unary, ...]:
    """Return the RPCs for joining, tokens and users."""
    return (
        Unary("Join", admission.join),
        Unary("RenewCertificate", admission.renew_certificate),
        Unary("CreateToken", admission.create_token),
        Unary("ListTokens", admission.list_tokens),
        Unary("RemoveToken", admission.remove_token),
        Unary("SetUser", admission.set_user),
        Unary("ListUsers", admission.list_users),
        Unary("RemoveUser", admission.remove_user),
    )


def _rebalancing_rpcs(calls: RebalancingCalls) -> tuple[Unary, ...]:
    """Return the rebalancing RPCs."""
    return (
        Unary("PlanRebalance", calls.plan, is_observed=True, needs_leader=True),
        Unary("GetRebalancing", calls.get),
        Unary("UpdateRebalancing", calls.update),
    )


def _key_rotation_rpcs(
    authorities: Authorities, secrets_keys: SecretsKeyCalls
) -> tuple[Unary, ...]:
    """Return the key rotation RPCs. Only the leader knows which nodes depend on which CA."""
    return (
        Unary("GetAuthority", authorities.get, needs_leader=True),
        Unary("ReplaceAuthority", authorities.replace),
        Unary("RetireAuthorities", authorities.retire, needs_leader=True),
        Unary("GetSecretsKeys", secrets_keys.get),
        Unary("RotateSecretsKey", secrets_keys.rotate),
        Unary("RetireSecretsKeys", secrets_keys.retire),
    )


def _diagnostic_rpcs(
    environment: Environment, states: States, previews: Previews
) -> tuple[Unary, ...]:
    """Return the unary RPCs that need a plan from the leader, or a response from a node."""
    explanations = Explanations(environment, states, previews)
    queries = NodeQueries(environment, states)
    return (
        Unary("ExplainService", explanations.explain_service, is_observed=True),
        Unary(
            "ListMembers",
            queries.list_members,
            is_observed=True,
            needs_leader=True,
            forward_s=PASSED_ON_S,
        ),
        Unary(
            "GetUsageHistory",
            queries.get_usage_history,
            is_observed=True,
            needs_leader=True,
            forward_s=PASSED_ON_S,
        ),
        Unary(
            "ExplainDns",
            queries.explain_dns,
            is_observed=True,
            needs_leader=True,
            forward_s=PASSED_ON_S,
        ),
    )
