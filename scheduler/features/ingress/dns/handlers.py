"""Handles the RPCs that hand DNS names over to dray, list them and take them back."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from dray.api.v1 import cluster_pb2
from dray.cluster.mesh import parse_address_label
from dray.convert import from_proto
from dray.errors import FailedPrecondition, InvalidRequest
from dray.scheduler.access.core.permissions import Right
from dray.scheduler.application.feature import Handlers
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.features.ingress.dns.core import zones
from dray.scheduler.features.ingress.dns.core.jobs import build_job
from dray.scheduler.features.ingress.dns.core.tracking import list_statuses
from dray.scheduler.features.ingress.dns.runner import JOB_TIMEOUT_S, run_jobs
from dray.scheduler.features.ingress.entry.address_probe import find_reached_addresses
from dray.scheduler.features.ingress.entry.core.decision import preview_decision
from dray.scheduler.features.ingress.entry.core.public_addresses import (
    describe_unchecked_address,
    list_probes,
)
from dray.scheduler.state.core.entry import select_addresses
from dray.scheduler.state.environment import HandlerResult
from dray.scheduler.store.core.dns_records import DnsZoneRecord
from dray.views import DnsName, DnsNamePlan, EntryDecision, ListDnsNamesResponse

_FORWARD_TIMEOUT_S: Final = 2 * JOB_TIMEOUT_S
_WARNINGS_MAX: Final = 10
_ADDRESS_HINT: Final = "run `dray node label NODE public-address=ADDRESS` for each node"


class DnsHandlers(Handlers):
    """The RPCs of public DNS names."""

    @Rpc("AddDnsNames", Right.ADMINISTER, Routing.LEADER, forward_timeout_s=_FORWARD_TIMEOUT_S)
    async def add_names(self, request: cluster_pb2.AddDnsNamesRequest) -> HandlerResult:
        """Plan the names' records and store the names; the leader's keeper then changes them."""
        if len(request.names) > zones.NAMES_MAX:
            raise InvalidRequest(f"dray keeps at most {zones.NAMES_MAX} DNS names")
        sealer = self._environment.sealer
        names = tuple(
            replace(from_proto(item, DnsName), name=zones.normalize_name(item.name))
            for item in request.names
        )
        given = DnsZoneRecord(
            request.zone, request.provider, request.server, names, request.credentials.encode()
        )
        zone = zones.merge_zone(self._environment.mirror.snapshot, given, sealer)
        plans = await self._plan(zone, names)
        has_addresses = any(plan.addresses for plan in plans)
        warnings = await self._list_address_warnings(zone) if has_addresses else []
        result = await self._writer.commit_or_dry_run(
            request,
            lambda snapshot, call: zones.draft_addition(
                snapshot, zones.merge_zone(snapshot, given, sealer), plans, call
            ),
        )
        return result.with_warnings(warnings)

    @Rpc("RemoveDnsNames", Right.ADMINISTER)
    async def remove_names(self, request: cluster_pb2.RemoveDnsNamesRequest) -> HandlerResult:
        """Stop keeping names; their records stay as they are."""
        return await self._writer.commit_or_dry_run(
            request, lambda snapshot, call: zones.draft_removal(snapshot, request.names, call)
        )

    @Rpc("ListDnsNames", Right.INSPECT, Routing.PREFER_LEADER)
    async def list_names(self, _: cluster_pb2.ListDnsNamesRequest) -> HandlerResult:
        """Return what the providers last reported."""
        state = self._states.current()
        return HandlerResult(
            ListDnsNamesResponse(names=tuple(list_statuses(state.snapshot))), state
        )

    async def _list_address_warnings(self, zone: DnsZoneRecord) -> list[str]:
        """Name the labelled addresses whose change the leader would not notice."""
        state = self._states.current()
        snapshot = replace(state.snapshot, dns_zones={**state.snapshot.dns_zones, zone.zone: zone})
        known = set((snapshot.entry_decision or EntryDecision()).checked_addresses)
        # The cluster itself depends on the address that a node advertises.
        nodes = state.leader_state.observed.nodes.values() if state.leader_state else ()
        known.update(node.info.advertise_address for node in nodes if node.info)
        probes = {ip: probe for ip, probe in list_probes(snapshot).items() if ip not in known}
        known |= await find_reached_addresses(self._environment, probes)
        return [
            describe_unchecked_address(record.name, address)
            for record in snapshot.nodes.values()
            for address in parse_address_label(record)
            if address not in known
        ][:_WARNINGS_MAX]

    async def _plan(self, zone: DnsZoneRecord, names: Sequence[DnsName]) -> list[DnsNamePlan]:
        state = self._states.current()
        snapshot = replace(state.snapshot, dns_zones={**state.snapshot.dns_zones, zone.zone: zone})
        decision = preview_decision(replace(state, snapshot=snapshot))
        snapshot = replace(snapshot, entry_decision=decision)
        jobs = []
        for item in names:
            if (job := build_job(item, select_addresses(snapshot, item.name))) is None:
                raise FailedPrecondition("no node can receive visitors", hint="see `dray status`")
            jobs.append(replace(job, is_dry_run=True))
        plans = []
        outcomes = await run_jobs(zone, self._environment.sealer, jobs)
        for item, job, outcome in zip(names, jobs, outcomes, strict=True):
            if outcome.error:
                raise FailedPrecondition(f"{job.name} at {zone.provider}: {outcome.error}")
            if outcome.problem:
                raise FailedPrecondition(f"{job.name}: {outcome.problem}", hint=_ADDRESS_HINT)
            old, new = tuple(outcome.old_addresses), tuple(outcome.addresses)
            plans.append(DnsNamePlan(item.name, old, outcome.old_ttl_s, new, outcome.ttl_s))
        return plans
