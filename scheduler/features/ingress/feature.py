"""Handles `GetIngress`: reports the ingress routes with their certificates and traffic."""

from __future__ import annotations

from dataclasses import replace

from dray.api.v1 import cluster_pb2
from dray.scheduler.commands.writer import WriteHandlers
from dray.scheduler.features.ingress.core.renewal_requests import request_renewal
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.ingress.routes import acme_settings, route_statuses
from dray.scheduler.state.core.ingress.status import certificate_statuses
from dray.scheduler.state.environment import HandlerResult, StateProvider
from dray.scheduler.store.core.records import IngressKey
from dray.views import GetIngressResponse, RouteStatus, RouteTraffic


class IngressHandler:
    """One scheduler's handler of `GetIngress`."""

    def __init__(self, states: StateProvider) -> None:
        """Store the dependencies."""
        self._states = states

    async def get_ingress(self, _: cluster_pb2.GetIngressRequest) -> HandlerResult:
        """Return the routes, and the status of their certificates."""
        state = self._states.current()
        snapshot = state.snapshot
        authority = snapshot.ingress_keys.get(IngressKey.AUTHORITY)
        reply = GetIngressResponse(
            is_enabled=acme_settings(snapshot) is not None,
            routes=tuple(self._with_traffic(status, state) for status in route_statuses(snapshot)),
            authority=authority.public if authority else b"",
            certificates=certificate_statuses(snapshot, state.now_unix_s),
        )
        return HandlerResult(reply, state)

    def _with_traffic(self, status: RouteStatus, state: ClusterState) -> RouteStatus:
        """Return a route's status with its traffic, if this is the leader.

        Caddy 2.6 does not say which route a request with a password took.
        """
        if state.leader_state is None or status.route.users:
            return status
        rates = state.leader_state.traffic
        tally = rates.routes.get((status.service, status.route.url))
        if tally is None:
            return replace(status, traffic=RouteTraffic())
        per_s = (rates.per_second(tally.requests), rates.per_second(tally.errors))
        return replace(status, traffic=RouteTraffic(*per_s, tally.percentile_s(95)))


async def renew_ingress_certificates(
    writes: WriteHandlers, request: cluster_pb2.RenewIngressCertificatesRequest
) -> HandlerResult:
    """Store the request; the leader's certificate loop carries it out."""
    return await writes.commit_or_dry_run(
        request, lambda snapshot, call: request_renewal(snapshot, call, tuple(request.hosts))
    )
