"""Checks the names and ports of a changed project, and stores the owners of those that it borrows.

A whole apply is checked completely. Partial applies and reverts are checked for what they begin to
use, so a project that has lost an owner's consent can still be scaled, restarted and rolled back.

A tenant's published ports are its alone. Other users may publish one port number twice: on
different nodes (`mode: host`) or addresses.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace
from typing import NamedTuple

from dray.cluster.ingress import PROXY_PORTS, with_ports_of_proxy
from dray.cluster.ports import DAEMON_PORTS
from dray.errors import AlreadyExists, PermissionDenied
from dray.model import MountKind, PortProtocol, ProjectSpec, PublishedPort, PublishMode, ServiceSpec
from dray.scheduler.commands.core.ownership.auth_services import check_auth_services
from dray.scheduler.commands.core.ownership.claims import (
    Claim,
    ClaimKind,
    WriterRights,
    list_host_claims,
    list_resource_claims,
)
from dray.scheduler.commands.core.ownership.names import NameOwnership
from dray.scheduler.commands.core.ownership.routes import identify_route
from dray.scheduler.state.core.lookup import services_of
from dray.scheduler.store.core.preview_records import PREVIEW_LABEL
from dray.scheduler.store.core.records import ProjectRecord
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import RolloutState


class CheckedProject(NamedTuple):
    """The record to store, and whether its write must exclude other projects' new claims."""

    record: ProjectRecord
    has_new_claims: bool


def check_ownership(
    snapshot: Snapshot,
    user: str,
    record: ProjectRecord,
    services: Collection[ServiceSpec],
    whole: ProjectSpec | None = None,
) -> CheckedProject:
    """Refuse a change that uses what another project owns.

    Args:
        record: The project afterwards.
        services: All of its services afterwards.
        whole: The requested project, if this is a whole apply.

    Raises:
        DrayError: With the path of the entry in `context["field"]`.
    """
    project = record.spec.name
    if snapshot.is_preview(project) and PREVIEW_LABEL not in record.spec.labels:
        raise AlreadyExists(
            f"project {project} is a preview, which is deleted with its branch",
            hint="push to that branch, or use another project name",
        )
    stored = snapshot.projects.get(project) or ProjectRecord(ProjectSpec(project))
    before = [service.spec for service in services_of(snapshot, project).values()]
    old_claims, claims = _list_claims(stored.spec, before), _list_claims(record.spec, services)
    declared = set(map(_identify_claim, old_claims))
    used = {_identify_claim(claim) for claim in _select_used(old_claims, before)}
    added = [claim for claim in claims if _identify_claim(claim) not in declared]
    added += [c for c in _select_used(claims, services) if _identify_claim(c) not in used]
    ownership = NameOwnership(snapshot, project, user)
    requested = _list_claims(whole, whole.services) if whole else []
    ownership.check_claims(dict.fromkeys([*added, *requested]))
    old_ports = {port for spec in before for port in spec.ports}
    ports = [(spec.name, port) for spec in services for port in spec.ports if port not in old_ports]
    rights = WriterRights(snapshot, project, user)
    check_auth_services(snapshot, rights, before, services, is_whole=whole is not None)
    if ports and rights.is_tenant:
        check_tenant_ports(snapshot, ports, rights)
    has_new_claims = bool(ports) or any(claim.route or ownership.can_race(claim) for claim in added)
    return CheckedProject(replace(record, borrowed=ownership.list_borrowed(claims)), has_new_claims)


def _list_claims(spec: ProjectSpec, services: Iterable[ServiceSpec]) -> list[Claim]:
    return [*list_resource_claims(spec), *list_host_claims(spec.name, services)]


def _identify_claim(claim: Claim) -> tuple[object, ...]:
    return identify_route(claim) if claim.route else (claim.kind, claim.name, claim.is_external)


def _select_used(claims: Iterable[Claim], services: Iterable[ServiceSpec]) -> list[Claim]:
    """Return the resources that services use; a record also keeps those of stopping tasks."""
    keys: set[tuple[ClaimKind, str]] = set()
    for service in services:
        container = service.task.container
        volumes = (mount for mount in container.mounts if mount.kind is MountKind.VOLUME)
        keys.update((ClaimKind.NETWORK, nic.network) for nic in service.task.networks)
        keys.update((ClaimKind.VOLUME, mount.source) for mount in volumes)
        keys.update((ClaimKind.CONFIG, mount.source) for mount in container.configs)
        keys.update((ClaimKind.SECRET, mount.source) for mount in container.secrets)
    return [claim for claim in claims if (claim.kind, claim.key) in keys]


def check_tenant_ports(
    snapshot: Snapshot, ports: Iterable[tuple[str, PublishedPort]], rights: WriterRights
) -> None:
    """Refuse new ports, each with its service, that could get connections meant for others.

    Raises:
        PermissionDenied: The message names the port.
    """
    # Bit masks of port numbers, since ranges can be long.
    taken = dict.fromkeys(PortProtocol, sum(1 << number for number in DAEMON_PORTS))
    if snapshot.entry and snapshot.entry.health_port:
        taken[PortProtocol.TCP] |= 1 << snapshot.entry.health_port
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
    first, last = port.published, min(port.last_published, 65_535)
    return (2 << last) - (1 << first) if 0 < first <= last else 0
