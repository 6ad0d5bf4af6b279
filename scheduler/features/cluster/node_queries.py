"""Handles the RPCs that query one node for its gossip members or DNS answers."""

from __future__ import annotations

import asyncio
from typing import Final

from dray.api.v1 import cluster_pb2
from dray.cluster.relay_messages import MembersQuery, OpenRelay
from dray.convert import from_proto
from dray.errors import (
    DeadlineExceeded,
    InvalidRequest,
    PeerMisbehaved,
    PermissionDenied,
    Unavailable,
)
from dray.model import NodeRecord
from dray.scheduler.access.core.permissions import Right
from dray.scheduler.access.core.visibility import find_tenant_scope
from dray.scheduler.application.feature import Handlers
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.lookup import find_node
from dray.scheduler.state.environment import HandlerResult
from dray.views import (
    DnsAnswer,
    DnsQuery,
    ExplainDnsResponse,
    GossipMember,
    ListMembersResponse,
    MembersAnswer,
)

RESPONSE_TIMEOUT_S: Final = 8.0  # 5 s to open the relay, plus time to read the response
FORWARDED_QUERY_TIMEOUT_S: Final = RESPONSE_TIMEOUT_S + 1.0  # clients wait for 10 s
MEMBERS_MAX: Final = 10_000


class NodeQueryHandlers(Handlers):
    """One scheduler's handlers of the RPCs that query a node."""

    @Rpc("ListMembers", Right.INSPECT, Routing.LEADER, forward_timeout_s=FORWARDED_QUERY_TIMEOUT_S)
    async def list_members(self, request: cluster_pb2.ListMembersRequest) -> HandlerResult:
        """Return the members of gossip as one node sees them, by name."""
        state = self._states.current()
        record = find_node(state.snapshot, request.node)
        answers = await self._query_node(record, OpenRelay(members=MembersQuery()), MembersAnswer)
        members: list[GossipMember] = [member for answer in answers for member in answer.members]
        members.sort(key=lambda member: (member.name, member.node_id))
        return HandlerResult(ListMembersResponse(members=tuple(members[:MEMBERS_MAX])), state)

    @Rpc("ExplainDns", Right.READ, Routing.LEADER, forward_timeout_s=FORWARDED_QUERY_TIMEOUT_S)
    async def explain_dns(self, request: cluster_pb2.ExplainDnsRequest) -> HandlerResult:
        """Return what a node's DNS answers for a name, and why."""
        query = from_proto(request.query, DnsQuery, name="query")
        if not query.name:
            raise InvalidRequest("the query has no name", context={"field": "query.name"})
        state = self._states.current()
        tenant = find_tenant_scope(state.snapshot, request.header.caller)
        if tenant and not (query.project and query.service):  # it would be on every network
            raise PermissionDenied(
                "a tenant can resolve names only as one of its services",
                hint="add `-p PROJECT --service SERVICE`",
            )
        record = find_node(state.snapshot, request.node) if request.node else _any_ready_node(state)
        answers = await self._query_node(record, OpenRelay(dns=query), DnsAnswer)
        return HandlerResult(ExplainDnsResponse(node=record.name, answer=answers[-1]), state)

    async def _query_node[T](
        self, record: NodeRecord, request: OpenRelay, kind: type[T]
    ) -> list[T]:
        """Query a node through a relay, and return its responses; at least one."""
        responses: list[T] = []
        try:
            async with (
                asyncio.timeout(RESPONSE_TIMEOUT_S),
                self._environment.relays.open(record.node_id, request) as relay,
            ):
                async for message in relay.output():
                    if not isinstance(message, kind):
                        raise PeerMisbehaved(f"node {record.name} sent an unexpected response")
                    responses.append(message)
        except TimeoutError as error:
            raise DeadlineExceeded(
                f"node {record.name} did not respond within {RESPONSE_TIMEOUT_S:g} s",
                retryable=False,
            ) from error
        except Unavailable as error:  # only the leader can ask it: a retry elsewhere does not help
            raise Unavailable(
                f"cannot query node {record.name}: {error.message}",
                retryable=False,
                hint="see `dray node ls`",
            ) from error
        if not responses:
            raise PeerMisbehaved(f"node {record.name} sent no response")
        return responses


def _any_ready_node(state: ClusterState) -> NodeRecord:
    record = next(state.ready_nodes(), None)
    if record is None:
        raise Unavailable("no node is ready", hint="see `dray node ls`")
    return record
