"""Enforces a user's quota, and a tenant's share of the cluster's routes, addresses and ports.

Usage is reservations times replicas. Limits do not count, and a service without reservations uses
only replicas. A global service counts once for each node that it may run on; a job counts the tasks
that may run at once, even after they finish; an autoscaled service counts its maximum, so that
scaling never exceeds a quota.

A tenant's projects together may hold half of what all other projects leave. So some is always left,
and no admin has to size a share.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping
from dataclasses import dataclass
from typing import Final, TypeAlias

from dray.errors import ResourceExhausted
from dray.model import GLOBAL_KINDS, NodeRecord, ServiceKey, ServiceSpec
from dray.scheduler.access.core.permissions import matches_project_patterns, may_change
from dray.scheduler.commands.core.rules.published_ports import (
    DYNAMIC_PORT_RANGE,
    INGRESS_LIMITS,
    INGRESS_UNITS,
    measure_ingress_usage,
)
from dray.scheduler.planning.placement.eligibility import may_be_eligible
from dray.scheduler.state.core.lookup import services_of
from dray.scheduler.store.core.snapshot import Snapshot
from dray.units import format_bytes, format_cpus
from dray.views import User

_ResourceAmounts: TypeAlias = tuple[int, int, int]
"""Reserved thousandths of a CPU, reserved bytes of memory, replicas."""

_PORTS_MAX: Final = 65_535
_DYNAMIC_PORTS_MASK: Final = (1 << DYNAMIC_PORT_RANGE.stop) - (1 << DYNAMIC_PORT_RANGE.start)
_UNITS: Final = (
    *INGRESS_UNITS,
    "service addresses",
    "published ports",
    f"published ports from {DYNAMIC_PORT_RANGE[0]} to {DYNAMIC_PORT_RANGE[-1]}",
)


@dataclass(frozen=True, slots=True)
class _QuotaResource:
    """A resource that a quota limits.

    Attributes:
        cli_flag: Its flag of `dray user set`.
        name: Its display name.
        format_amount: Formats an amount as that flag accepts it.
    """

    quota_field: str
    cli_flag: str
    name: str
    format_amount: Callable[[int], str]


_QUOTA_RESOURCES: Final = (
    _QuotaResource("cpu_millis", "--cpus", "CPUs", format_cpus),
    _QuotaResource("memory_bytes", "--memory", "memory", format_bytes),
    _QuotaResource("replicas", "--replicas", "replicas", str),
)


def check_quota(before: Snapshot, after: Snapshot, project: str, user: User | None) -> bool:
    """Check a change against its user's quota; return whether it increases their usage.

    If it does, the caller must exclude concurrent changes by that user. A change that uses no more
    than before is always allowed.

    Args:
        before: The stored state.
        after: The state with the change.
        project: The only project that changes.
        user: The calling user; None: unknown, and no quota applies.

    Raises:
        ResourceExhausted: It needs more than is left. The message has the numbers.
    """
    if user is None or user.quota is None:
        return False
    calculator = _UsageCalculator(before.nodes.values())
    old, new = (
        calculator.total_usage(
            record.spec for record in services_of(store, project, with_runs=True).values()
        )
        for store in (before, after)
    )
    bounds = [getattr(user.quota, kind.quota_field) for kind in _QUOTA_RESOURCES]
    increases = [
        0 if bound is None else max(0, more - less)
        for bound, more, less in zip(bounds, new, old, strict=True)
    ]
    if not any(increases):
        return False
    in_use = _usage_by_project(before, user, calculator)
    excesses, flags = [], []
    for index, resource in enumerate(_QUOTA_RESOURCES):
        used = sum(amounts[index] for amounts in in_use.values())
        if not increases[index] or used + increases[index] <= bounds[index]:
            continue
        largest = max(in_use, key=lambda name: (in_use[name][index], name), default="")
        text = resource.format_amount
        by = f" ({text(in_use[largest][index])} by project {largest})" if used else ""
        excesses.append(
            f"{resource.name}: {text(used)} of {text(bounds[index])} in use{by}, "
            f"{text(increases[index])} more needed"
        )
        flags.append(f"{resource.cli_flag} {text(used + increases[index])}")
    if excesses:
        raise ResourceExhausted(
            f"this exceeds the quota of {user.name}. {'; '.join(excesses)}",
            hint=f"use less, or ask an admin for: `dray user set {user.name} {' '.join(flags)}`",
        )
    return True


def _usage_by_project(
    snapshot: Snapshot, user: User, calculator: _UsageCalculator
) -> Mapping[str, _ResourceAmounts]:
    """Return what each project uses that a user may change."""
    specs: dict[str, list[ServiceSpec]] = {}
    for key, record in snapshot.services.items():
        specs.setdefault(key.project, []).append(record.spec)
    return {
        project: calculator.total_usage(project_specs)
        for project, project_specs in specs.items()
        if not user.role.is_project_scoped or matches_project_patterns(project, user.projects)
    }


class _UsageCalculator:
    """Adds up what services use on some nodes."""

    def __init__(self, nodes: Iterable[NodeRecord]) -> None:
        self._nodes = tuple(nodes)
        self._eligible_node_counts: dict[Hashable, int] = {}  # by constraints and tolerations

    def total_usage(self, services: Iterable[ServiceSpec]) -> _ResourceAmounts:
        """Return what services use together."""
        cpu_millis = memory_bytes = replicas = 0
        for spec in services:
            count, reserved = self._concurrent_task_count(spec), spec.task.reservations
            cpu_millis += count * reserved.cpu_millis
            memory_bytes += count * reserved.memory_bytes
            replicas += count
        return cpu_millis, memory_bytes, replicas

    def _concurrent_task_count(self, spec: ServiceSpec) -> int:
        """Return how many tasks of a service run at once; a scheduled job counts as one run."""
        if spec.dray.run is not None and spec.dray.run.due_unix_s:
            return 0
        mode = spec.mode
        if mode.kind not in GLOBAL_KINDS:
            return min(spec.replicas_most, mode.parallel_max or spec.replicas_most)
        requirements = (spec.placement.constraints, spec.dray.tolerations)
        if requirements not in self._eligible_node_counts:
            self._eligible_node_counts[requirements] = sum(
                may_be_eligible(spec, node) for node in self._nodes
            )
        return self._eligible_node_counts[requirements]


def check_tenant_shares(
    before: Snapshot, after: Snapshot, changed: Collection[ServiceKey], tenant: User
) -> None:
    """Refuse a change that takes a tenant beyond its share; one that takes no more always passes.

    Raises:
        ResourceExhausted: The message names the resource.
    """
    grown = [
        new > old
        for old, new in zip(_measure(before, changed), _measure(after, changed), strict=True)
    ]
    if not any(grown):
        return
    own = {project for project in after.projects if may_change(tenant, project)}
    held = _measure(after, (key for key in after.services if key.project in own))
    foreign = _measure(after, (key for key in after.services if key.project not in own))
    addresses = ipaddress.ip_network(after.cluster.vip_range_cidr).num_addresses - 2
    totals = (*INGRESS_LIMITS, addresses, _PORTS_MAX, len(DYNAMIC_PORT_RANGE))
    for has_grown, amount, taken, total, unit in zip(
        grown, held, foreign, totals, _UNITS, strict=True
    ):
        share = max(0, total - taken + 1) // 2
        if has_grown and amount > share:
            raise ResourceExhausted(
                f"the tenant {tenant.name} would have {amount} {unit}; its share is {share}",
                hint="remove some; a tenant may take half of what the other projects leave",
            )


def _measure(snapshot: Snapshot, keys: Iterable[ServiceKey]) -> tuple[int, ...]:
    """Return what these services hold, in `_UNITS`."""
    records = {key: record for key in keys if (record := snapshot.services.get(key))}
    routes = {key: record.spec.dray.ingress for key, record in records.items()}
    ports = 0  # a bit mask, since ranges can be long
    for port in (port for record in records.values() for port in record.spec.ports):
        last = min(port.last_published, _PORTS_MAX)
        if 0 < port.published <= last:
            ports |= (2 << last) - (1 << port.published)
    return (
        *measure_ingress_usage(snapshot, routes),
        sum(bool(record.vip) for record in records.values()),
        ports.bit_count(),
        (ports & _DYNAMIC_PORTS_MASK).bit_count(),
    )
