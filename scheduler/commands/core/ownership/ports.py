"""Keeps a tenant's published ports away from those of the cluster and of other projects.

Other users may publish one port number twice: on different nodes (`mode: host`) or addresses.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from dray.cluster.ingress import PROXY_PORTS, with_ports_of_proxy
from dray.cluster.ports import DAEMON_PORTS
from dray.errors import PermissionDenied
from dray.model import PortProtocol, PublishedPort, PublishMode, ServiceSpec
from dray.scheduler.commands.core.ownership.rights import WriterRights
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import RolloutState

__all__ = ["check_tenant_ports"]


def check_tenant_ports(
    snapshot: Snapshot, ports: Iterable[tuple[str, PublishedPort]], rights: WriterRights
) -> None:
    """Refuse new ports, each with its service, that could get connections meant for others.

    Raises:
        PermissionDenied: The message names the port.
    """
    # Bit masks of port numbers, since ranges can be long.
    taken = dict.fromkeys(PortProtocol, sum(1 << number for number in DAEMON_PORTS))
    for spec in _list_foreign_services(snapshot, rights):
        for port in spec.ports:
            taken[port.protocol] |= _build_mask(port)
    # Ingress may be enabled later, which only a port in ingress mode would prevent.
    proxy_mask = sum({_build_mask(port) for port in PROXY_PORTS})
    for service, port in ports:
        reserved = taken[port.protocol] | (proxy_mask if port.mode is PublishMode.HOST else 0)
        if common := reserved & _build_mask(port):
            field = f"services.{service}.ports"
            raise PermissionDenied(
                f"{field}: port {common.bit_length() - 1}/{port.protocol.name.lower()} belongs to "
                "the cluster or to another project",
                hint="publish another port, or use a route of `x-dray.ingress`",
                context={"field": field},
            )


def _list_foreign_services(snapshot: Snapshot, rights: WriterRights) -> Iterator[ServiceSpec]:
    """Yield other teams' services, and the revisions that they may roll back to."""
    for key, record in snapshot.services.items():
        if rights.may_use(key.project):
            continue
        yield with_ports_of_proxy(key, record.spec)
        rollout = snapshot.rollouts.get(key)
        if rollout is not None and rollout.state is not RolloutState.COMPLETED:
            older = snapshot.service_revision(key, rollout.from_revision)
            yield from (older.spec,) if older else ()


def _build_mask(port: PublishedPort) -> int:
    first, last = port.published, min(max(port.published, port.published_end), 65_535)
    return (2 << last) - (1 << first) if 0 < first <= last else 0
