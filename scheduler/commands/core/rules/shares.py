"""Keeps a tenant from using up the routes, service addresses and ports of the cluster.

A tenant's projects together may hold half of what all other projects leave. So some is always left,
and no admin has to size a share.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Collection, Iterable
from typing import Final

from dray.errors import ResourceExhausted
from dray.model import ServiceKey
from dray.scheduler.access.core.permissions import may_change
from dray.scheduler.commands.core.rules.published_ports import DYNAMIC_PORT_RANGE
from dray.scheduler.commands.core.rules.route_limits import (
    INGRESS_LIMITS,
    INGRESS_UNITS,
    measure_ingress_usage,
)
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import User

__all__ = ["check_tenant_shares"]

_PORTS_MAX: Final = 65_535
_DYNAMIC_PORTS_MASK: Final = (1 << DYNAMIC_PORT_RANGE.stop) - (1 << DYNAMIC_PORT_RANGE.start)
_UNITS: Final = (
    *INGRESS_UNITS,
    "service addresses",
    "published ports",
    f"published ports from {DYNAMIC_PORT_RANGE[0]} to {DYNAMIC_PORT_RANGE[-1]}",
)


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
        last = min(max(port.published, port.published_end), _PORTS_MAX)
        if 0 < port.published <= last:
            ports |= (2 << last) - (1 << port.published)
    return (
        *measure_ingress_usage(snapshot, routes),
        sum(bool(record.vip) for record in records.values()),
        ports.bit_count(),
        (ports & _DYNAMIC_PORTS_MASK).bit_count(),
    )
