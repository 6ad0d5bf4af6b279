"""Declares the RPCs, loops and checks of the ingress."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from dray.api.v1 import cluster_pb2
from dray.scheduler.access.core.permissions import Right
from dray.scheduler.application.feature import Feature, Handlers, LeadingDaemon, Loops
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.commands.contents import build_content_reader
from dray.scheduler.features.ingress.certificates import CertificateLoop, IssuerDependencies
from dray.scheduler.features.ingress.config_push import proxy_nodes, push_proxy_configs
from dray.scheduler.features.ingress.core.attempts import list_certificate_symptoms
from dray.scheduler.features.ingress.core.renewal_requests import request_renewal
from dray.scheduler.features.ingress.dns.core.tracking import list_dns_symptoms
from dray.scheduler.features.ingress.dns.handlers import DnsHandlers
from dray.scheduler.features.ingress.dns.keeper import DnsKeeper
from dray.scheduler.features.ingress.dns_records import DnsRecords
from dray.scheduler.features.ingress.entry.core.floating import (
    list_floating_statuses,
    list_floating_symptoms,
)
from dray.scheduler.features.ingress.entry.core.public_addresses import list_address_symptoms
from dray.scheduler.features.ingress.entry.core.status import (
    list_entry_statuses,
    list_entry_symptoms,
)
from dray.scheduler.features.ingress.entry.handlers import EntryHandlers
from dray.scheduler.features.ingress.entry.loop import EntryLoop
from dray.scheduler.planning.reconcile import ObservedState
from dray.scheduler.planning.reconcile.inputs.task_index import TaskIndex
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.ingress.routes import acme_settings, route_statuses
from dray.scheduler.state.core.ingress.status import certificate_statuses
from dray.scheduler.state.core.route_failures import judge_routes, list_route_symptoms
from dray.scheduler.state.core.symptoms import Checks
from dray.scheduler.state.environment import HandlerResult
from dray.scheduler.store.core.records import IngressKey
from dray.views import EtcdStatus, GetIngressResponse, RouteStatus, RouteTraffic


class IngressHandlers(Handlers):
    """The RPCs of routes and their certificates."""

    @Rpc(
        "GetIngress",
        Right.READ,
        Routing.PREFER_LEADER,
        operator_fields=("entry_nodes", "floating_addresses"),
    )
    async def get_ingress(self, _: cluster_pb2.GetIngressRequest) -> HandlerResult:
        """Return the routes, and the status of their certificates."""
        state = self._states.current()
        snapshot = state.snapshot
        authority = snapshot.ingress_keys.get(IngressKey.AUTHORITY)
        routes = await asyncio.to_thread(tuple, judge_routes(state, route_statuses(snapshot)))
        reply = GetIngressResponse(
            is_enabled=acme_settings(snapshot) is not None,
            routes=tuple(self._with_traffic(status, state) for status in routes),
            entry_nodes=tuple(list_entry_statuses(state)),
            health_port=snapshot.entry.health_port if snapshot.entry else 0,
            authority=authority.public if authority else b"",
            certificates=certificate_statuses(snapshot, state.now_unix_s),
            floating_addresses=list_floating_statuses(snapshot, _get_observed(state)),
        )
        return HandlerResult(reply, state)

    @Rpc("RenewIngressCertificates", Right.OPERATE)
    async def renew_ingress_certificates(
        self, request: cluster_pb2.RenewIngressCertificatesRequest
    ) -> HandlerResult:
        """Store the request; the leader's certificate loop carries it out."""
        return await self._writer.commit_or_dry_run(
            request, lambda snapshot, call: request_renewal(snapshot, call, tuple(request.hosts))
        )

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


def _get_observed(state: ClusterState) -> ObservedState:
    return state.leader_state.observed if state.leader_state else ObservedState()


def _list_leader_loops(daemon: LeadingDaemon) -> Loops:
    environment, streams = daemon.app.environment, daemon.streams

    def tasks() -> TaskIndex | None:
        memory = daemon.leadership.leader_state()
        return None if memory is None else memory.tasks

    def proxies() -> tuple[str, ...]:
        infos = (
            streams.observations.node_info(node_id) for node_id in sorted(proxy_nodes(tasks()))
        )
        return tuple(info.advertise_address for info in infos if info is not None)

    dependencies = IssuerDependencies(
        environment.store,
        environment.mirror,
        environment.sealer,
        daemon.term.fence,
        build_content_reader(environment.store, environment.sealer),
        proxies,
        DnsRecords(
            daemon.settings.acme_dns,
            environment.mirror,
            environment.sealer,
            environment.clock,
            environment.log,
        ),
        environment.clock,
        environment.log,
        daemon.metrics.observe_certificates,
    )
    return {
        "DNS records": partial(daemon.app.get(DnsKeeper).run, daemon.term.fence),
        "ingress certificates": lambda: CertificateLoop(dependencies).run(),
        "entry nodes": lambda: EntryLoop(daemon, daemon.app.get(DnsKeeper).describe_wait).run(),
        "ingress": lambda: push_proxy_configs(
            environment.mirror,
            streams,
            tasks,
            environment.sealer,
            environment.clock,
            environment.log,
        ),
    }


def _list_checks(state: ClusterState, _: Sequence[EtcdStatus]) -> Checks:
    routes = {
        f"routes of {key.project}/{key.service}": partial(list_route_symptoms, state, key)
        for key, record in state.snapshot.services.items()
        if record.spec.dray.ingress
    }
    certificates = partial(list_certificate_symptoms, state.snapshot, state.now_unix_s)
    return {
        "certificates": certificates,
        "floating addresses": partial(list_floating_symptoms, state.snapshot, _get_observed(state)),
        "entry nodes": partial(list_entry_symptoms, state),
        "public addresses": partial(list_address_symptoms, state.snapshot),
        "DNS records": partial(list_dns_symptoms, state.snapshot),
        **routes,
    }


INGRESS: Final = Feature(
    handlers=(
        DnsHandlers,
        IngressHandlers,
        EntryHandlers,
    ),
    leader_loops=_list_leader_loops,
    checks=_list_checks,
)
