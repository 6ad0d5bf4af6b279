"""Allocates published ports, and refuses ports and routes that are taken or too many.

Two services of one file that want the same are refused before: `dray/compose/checks/acceptance.py`.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from dray.cluster.default_addresses import keep_imported_addresses
from dray.cluster.ingress import PROXY_PORTS, is_public, with_ports_of_proxy
from dray.cluster.node_messages import IngressTarget
from dray.cluster.port_ranges import expand_ports, expand_short_ranges, normalize_ports
from dray.compose.checks.exposure import PortListeners, find_route_conflicts
from dray.compose.checks.network_limits import NODE_PORT_LIMITS, PORTS_HINT, count_node_ports
from dray.errors import AlreadyExists, ResourceExhausted
from dray.model import (
    IngressRoute,
    IngressScheme,
    PortProtocol,
    PublishedPort,
    PublishMode,
    ServiceKey,
    ServiceSpec,
)
from dray.scheduler.access.core.web_sessions import find_enabled_web
from dray.scheduler.state.core.ingress.routes import (
    CERTIFICATES_BYTES_MAX,
    ROUTES_BYTES_MAX,
    ROUTES_PER_MESSAGE_MAX,
    target_size_bytes,
)
from dray.scheduler.store.core.snapshot import Snapshot

DYNAMIC_PORT_RANGE: Final = range(
    30_000, 32_768
)  # below Linux's ephemeral ports, as in Docker Swarm
_Port = tuple[int, PortProtocol]
_PortOwners = dict[_Port, PortListeners[str]]  # services that have a port, "shop/web"

_LONGEST_VIP: Final = "255.255.255.255"
# Estimates for a certificate with its key that is not issued yet.
_PUBLIC_CERTIFICATE_BYTES: Final = 3_200  # from an ACME server or a secret, with an intermediate
_CLUSTER_CERTIFICATE_BYTES: Final = (
    900  # from the cluster's CA, without the name, which it has twice
)


def assign_published_ports(
    snapshot: Snapshot, project: str, services: Iterable[ServiceSpec]
) -> list[ServiceSpec]:
    """Return the services with a port assigned wherever the file leaves the published port open.

    A service keeps the ports that were assigned to it before, and their imported addresses.

    Args:
        services: All of the project's requested services.

    Raises:
        AlreadyExists: Another service has one of the ports or routes, or a host-mode port conflicts
            with an ingress-mode one.
        ResourceExhausted: No port is left in the range, or there are too many ports or routes.
    """
    requested = [_with_ports(service, normalize_ports(service.ports)) for service in services]
    names = {service.name for service in requested}
    others = {
        f"{key.project}/{key.service}": record.spec
        for key, record in snapshot.services.items()
        if key.project != project or key.service not in names
    }
    others = {owner: _with_reserved_ports(owner, spec) for owner, spec in others.items()}
    numbers = _list_contested_numbers(others.values(), requested)
    _check_host_port_conflicts(
        others,
        project,
        [_with_reserved_ports(f"{project}/{service.name}", service) for service in requested],
        numbers,
    )
    _check_route_conflicts(snapshot, others, project, requested)
    _check_web_host_is_unused(snapshot, requested)
    check_route_limits(snapshot, project, requested)
    taken: _PortOwners = {}
    for owner, spec in others.items():
        _reserve_ports(taken, owner, expand_ports(spec.ports, numbers))
    for service in requested:
        fixed = [port for port in service.ports if not _is_dynamic_port(port)]
        _reserve_ports(taken, f"{project}/{service.name}", expand_ports(fixed, numbers))
    for spec in (*others.values(), *requested):
        for port in expand_ports(spec.ports, numbers):
            if port.mode is PublishMode.HOST and port.published:
                for number in range(port.published, (port.published_end or port.published) + 1):
                    taken.setdefault((number, port.protocol), PortListeners())
    assigned = [
        _assign_dynamic_ports(snapshot, ServiceKey(project, service.name), service, taken)
        for service in requested
    ]
    assigned = [_with_imported_addresses(snapshot, project, service) for service in assigned]
    _check_node_port_limits(snapshot, project, assigned)
    return assigned


def _with_ports(service: ServiceSpec, ports: tuple[PublishedPort, ...]) -> ServiceSpec:
    return service if ports == service.ports else dataclasses.replace(service, ports=ports)


def _with_imported_addresses(snapshot: Snapshot, project: str, service: ServiceSpec) -> ServiceSpec:
    takeover = snapshot.takeovers.get(project)
    containers = takeover.containers if takeover else ()
    bound = [port for old in containers if old.service == service.name for port in old.bound_ports]
    if not bound:
        return service
    has_ipv6 = bool(snapshot.cluster.range6_cidr)
    ports = keep_imported_addresses(service.ports, bound, has_ipv6=has_ipv6)
    return _with_ports(service, normalize_ports(ports))


def _list_contested_numbers(
    others: Iterable[ServiceSpec], requested: Sequence[ServiceSpec]
) -> set[int]:
    """Return the ports of ranges that must be compared: first ports, and those to choose from."""
    numbers = {port.published for spec in (*others, *requested) for port in spec.ports}
    dynamic = (port for spec in requested for port in spec.ports if _is_dynamic_port(port))
    proxy = (port.published for port in PROXY_PORTS)
    return numbers.union(proxy, *set(map(_get_choices, dynamic)))


def _get_choices(port: PublishedPort) -> range:
    return (
        range(port.published, port.published_end + 1) if port.published_end else DYNAMIC_PORT_RANGE
    )


def _check_node_port_limits(
    snapshot: Snapshot, project: str, services: Sequence[ServiceSpec]
) -> None:
    """Refuse more ports than a node can publish; a cluster that has more may still shrink."""
    if not any(service.ports for service in services):
        return
    stored = {key: record.spec for key, record in snapshot.services.items() if record.spec.ports}
    requested = {ServiceKey(project, service.name): service for service in services}
    before, after = (_measure_node_ports(specs.values()) for specs in (stored, stored | requested))
    for old, new, (limit, unit) in zip(before, after, NODE_PORT_LIMITS, strict=True):
        if new > max(old, limit):
            name = max(services, key=lambda service: len(service.ports)).name
            raise ResourceExhausted(
                f"with project {project} a node would have {new} {unit}; the limit is {limit}",
                hint=PORTS_HINT,
                context={"field": f"services.{name}.ports"},
            )


def _measure_node_ports(specs: Iterable[ServiceSpec]) -> list[int]:
    """Count all ports in ingress mode, plus those in host mode of the service with the most."""
    everywhere: list[PublishedPort] = []
    on_host = [(0, 0)]
    for spec in specs:
        ports = normalize_ports(spec.ports)
        everywhere += (port for port in ports if port.mode is PublishMode.INGRESS)
        on_host.append(count_node_ports(port for port in ports if port.mode is PublishMode.HOST))
    columns = zip(count_node_ports(everywhere), *on_host, strict=True)
    return [shared + max(own) for shared, *own in columns]


def _with_reserved_ports(owner: str, spec: ServiceSpec) -> ServiceSpec:
    """Return a service with the ports that it takes from others."""
    return with_ports_of_proxy(ServiceKey(*owner.split("/", 1)), spec)


def _check_route_conflicts(
    snapshot: Snapshot,
    others: Mapping[str, ServiceSpec],
    project: str,
    requested: list[ServiceSpec],
) -> None:
    """Refuse a host name and path that another service has; a preview's yields to production.

    Raises:
        AlreadyExists: The message says which.
    """
    names = {f"{project}/{service.name}": service for service in requested if service.dray.ingress}
    if not names:
        return
    if not snapshot.is_preview(project):
        others = {k: v for k, v in others.items() if not snapshot.is_preview(k.partition("/")[0])}
    for owner, _, message in find_route_conflicts((*others.items(), *names.items())):
        if owner in names:
            raise AlreadyExists(
                message,
                hint="use another host or path",
                context={"field": f"services.{names[owner].name}.x-dray.ingress"},
            )


def _check_web_host_is_unused(snapshot: Snapshot, requested: list[ServiceSpec]) -> None:
    """Refuse every path on the dashboard's host name: its pages could read the session's token."""
    web = find_enabled_web(snapshot)
    for service in requested:
        if web is not None and any(web.host in route.hosts for route in service.dray.ingress):
            raise AlreadyExists(
                f"{web.host} is the host name of the cluster's dashboard",
                hint="use another host",
                context={"field": f"services.{service.name}.x-dray.ingress"},
            )


def _is_dynamic_port(port: PublishedPort) -> bool:
    """Return whether dray chooses the port, of all or of a range. With `mode: host` Docker does."""
    return port.mode is PublishMode.INGRESS and (not port.published or bool(port.published_end))


def _reserve_ports(taken: _PortOwners, owner: str, ports: Iterable[PublishedPort]) -> None:
    for port in ports:
        if port.mode is not PublishMode.INGRESS or not port.published:
            continue
        listeners = taken.setdefault((port.published, port.protocol), PortListeners())
        other = next(
            (name for name in listeners.find_conflicts(port.listens_on) if name != owner), ""
        )
        listeners.add(port.listens_on, owner)
        if other:
            label = f"{port.published}/{port.protocol.name.lower()}"
            raise AlreadyExists(
                f"port {label} of {owner} is published by {other} already",
                hint="publish another port",
                context={"field": f"services.{owner.partition('/')[2]}.ports"},
            )


def _check_host_port_conflicts(
    others: Mapping[str, ServiceSpec],
    project: str,
    requested: list[ServiceSpec],
    numbers: Collection[int],
) -> None:
    """Refuse a port of single nodes that is published on all of them, and the reverse.

    Raises:
        AlreadyExists: No node could give both.
    """
    all_services = {**others, **{f"{project}/{service.name}": service for service in requested}}
    owners_by_mode: dict[PublishMode, _PortOwners] = {PublishMode.HOST: {}, PublishMode.INGRESS: {}}
    for owner, spec in all_services.items():
        for port in expand_ports(spec.ports, numbers):
            if port.published and not port.published_end:
                key = (port.published, port.protocol)
                owners_by_mode[port.mode].setdefault(key, PortListeners()).add(
                    port.listens_on, owner
                )
    for service in requested:
        for port in expand_ports(service.ports, numbers):
            is_host = port.mode is PublishMode.HOST
            mode = PublishMode.INGRESS if is_host else PublishMode.HOST
            listeners = owners_by_mode[mode].get((port.published, port.protocol))
            other = next(listeners.find_conflicts(port.listens_on), "") if listeners else ""
            if other and not _is_dynamic_port(port):
                label = f"{port.published}/{port.protocol.name.lower()}"
                where = "on nodes (`mode: host`)" if not is_host else "on every node"
                raise AlreadyExists(
                    f"port {label} of {project}/{service.name} is published {where} by {other}",
                    hint="publish another port",
                    context={"field": f"services.{service.name}.ports"},
                )


def _assign_dynamic_ports(
    snapshot: Snapshot, key: ServiceKey, service: ServiceSpec, taken: _PortOwners
) -> ServiceSpec:
    if not any(map(_is_dynamic_port, service.ports)):
        return service
    old = snapshot.services.get(key)
    kept = list(expand_short_ranges(old.spec.ports)) if old else []
    owner = f"{key.project}/{key.service}"
    ports = []
    for port in service.ports:
        if not _is_dynamic_port(port):
            ports.append(port)
            continue
        number = next(_free_port_candidates(port, kept, taken), 0)
        if not number:
            raise ResourceExhausted(
                f"there is no free port to publish port {port.target} of {owner} on",
                hint="choose a port yourself",
            )
        taken[number, port.protocol] = PortListeners()
        ports.append(dataclasses.replace(port, published=number, published_end=0))
    return dataclasses.replace(service, ports=normalize_ports(ports))


def _free_port_candidates(
    port: PublishedPort, kept: list[PublishedPort], taken: Collection[_Port]
) -> Iterator[int]:
    """Yield free ports for one that was left open: first the one that it had."""
    numbers = _get_choices(port)
    for old in kept:
        is_same = (old.target, old.protocol, old.mode) == (port.target, port.protocol, port.mode)
        if is_same and old.published in numbers and (old.published, old.protocol) not in taken:
            yield old.published
    for number in numbers:
        if (number, port.protocol) not in taken:
            yield number


class _IngressUsage(NamedTuple):
    routes: int
    route_bytes: int
    certificate_bytes: int


INGRESS_LIMITS: Final = _IngressUsage(
    ROUTES_PER_MESSAGE_MAX, ROUTES_BYTES_MAX, CERTIFICATES_BYTES_MAX
)
INGRESS_UNITS: Final = ("routes", "bytes of routes", "bytes of certificates")
_LIMIT_HINTS: Final = (
    "remove routes, or replace many host names by one with *.",
    "remove routes, or shorten their headers and users",
    "remove https routes, or replace many host names by one with *.",
)


def check_route_limits(snapshot: Snapshot, project: str, services: Sequence[ServiceSpec]) -> None:
    """Refuse services that take the cluster past a limit; one that is past it may still shrink.

    Raises:
        ResourceExhausted: The message names the limit.
    """
    name = next((service.name for service in services if service.dray.ingress), None)
    if name is None:
        return
    stored = {
        key: record.spec.dray.ingress
        for key, record in snapshot.services.items()
        if record.spec.dray.ingress
    }
    requested = {ServiceKey(project, service.name): service.dray.ingress for service in services}
    before = measure_ingress_usage(snapshot, stored)
    after = measure_ingress_usage(snapshot, stored | requested)
    for old, new, limit, unit, hint in zip(
        before, after, INGRESS_LIMITS, INGRESS_UNITS, _LIMIT_HINTS, strict=True
    ):
        if new > max(old, limit):
            raise ResourceExhausted(
                f"with project {project} the cluster would have {new} {unit}; the limit is {limit}",
                hint=hint,
                context={"field": f"services.{name}.x-dray.ingress"},
            )


def measure_ingress_usage(
    snapshot: Snapshot, routes: Mapping[ServiceKey, Sequence[IngressRoute]]
) -> _IngressUsage:
    """Return what these routes take of each of `INGRESS_LIMITS`."""
    targets = [IngressTarget(key, _LONGEST_VIP, route) for key in routes for route in routes[key]]
    certificates = {
        host: len(host) + _certificate_bytes(snapshot, host, target.route)
        for target in targets
        if target.route.scheme is IngressScheme.HTTPS
        for host in target.route.hosts
    }
    return _IngressUsage(
        len(targets), sum(map(target_size_bytes, targets)), sum(certificates.values())
    )


def _certificate_bytes(snapshot: Snapshot, host: str, route: IngressRoute) -> int:
    key = snapshot.ingress_keys.get(host)
    if key is not None and key.public:
        return len(key.public) + len(key.private_key)
    return (
        _PUBLIC_CERTIFICATE_BYTES
        if route.certificate or is_public(host)
        else _CLUSTER_CERTIFICATE_BYTES + 3 * len(host)
    )
