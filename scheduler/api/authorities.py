"""Answers the calls about the cluster's own authority: which are trusted, and its replacement."""

from __future__ import annotations

from collections.abc import Mapping

from dray.access.authority import Authority
from dray.access.identity import Identity
from dray.api.v1 import cluster_pb2
from dray.names import NodeId
from dray.scheduler.access.certificates import sealed
from dray.scheduler.access.core.authorities import outdated, shown
from dray.scheduler.access.core.store_authority import behind
from dray.scheduler.api.context import Answer, Environment, States
from dray.scheduler.api.writes.core.cluster import authorities
from dray.scheduler.api.writes.core.draft import Call, Draft
from dray.scheduler.api.writes.handlers import Writes
from dray.scheduler.planning.reconcile import NodeObservation
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import GetAuthorityResponse

__all__ = ["Authorities"]


class Authorities:
    """The calls of one scheduler about the authorities that sign the cluster's certificates."""

    def __init__(self, environment: Environment, states: States, writes: Writes) -> None:
        """Write by `writes`."""
        self._environment = environment
        self._states = states
        self._writes = writes

    async def get(self, _: cluster_pb2.GetAuthorityRequest) -> Answer:
        """Return which authorities are trusted, and who needs one that no longer signs."""
        self._environment.issuer()
        state = self._states.current()
        record = state.snapshot.authority
        assert record is not None, "certificates without an authority"
        left = outdated(state.snapshot, self._observed(), state.now_unix_s)
        reply = GetAuthorityResponse(
            authorities=shown(record, state.now_unix_s),
            nodes=left.nodes,
            users=left.users,
            tokens=left.tokens,
            managers=behind(state.snapshot),
        )
        return Answer(reply, state)

    async def replace(self, request: cluster_pb2.ReplaceAuthorityRequest) -> Answer:
        """Make a new authority, which signs from now on, and one for etcd's servers."""
        self._environment.issuer()
        now_unix_s = self._environment.clock.unix_s()
        new, of_store = (
            sealed(Authority.new(now_unix_s), self._environment.sealer, now_unix_s)
            for _ in range(2)
        )

        def draft(snapshot: Snapshot, call: Call) -> Draft:
            return authorities.replace(snapshot, new, of_store, call)

        return await self._writes.carry_out(request, draft)

    async def retire(self, request: cluster_pb2.RetireAuthoritiesRequest) -> Answer:
        """End the trust in all authorities but the one that signs."""
        self._environment.issuer()
        observed = self._observed()
        caller = Identity.parse(request.header.caller)
        name = caller.name if caller else ""
        members = (await self._environment.store_status()).members
        away = tuple(each.address for each in members if not each.healthy)

        def draft(snapshot: Snapshot, call: Call) -> Draft:
            return authorities.retire(
                snapshot, observed, call, caller=name, away=away, force=request.force
            )

        return await self._writes.carry_out(request, draft)

    def _observed(self) -> Mapping[NodeId, NodeObservation]:
        """Return what the leader knows of nodes: only the leader is asked."""
        memory = self._states.current().memory
        return memory.observed.nodes if memory else {}
